//! Runs Triton on private Unix sockets, and forwards the connections of trusted local users to them.
//!
//! Triton has no authentication, and a model can contain code. The proxy stands for Triton in the service's record.

use std::{
    convert::Infallible,
    env,
    ffi::OsString,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    sync::Arc,
    time::Duration,
};

use star_core::{security::Trust, signals::Signals};
use tokio::{
    io::{AsyncWriteExt, copy, copy_bidirectional_with_sizes, sink},
    net::{TcpListener, TcpStream, UnixStream},
    process::Command,
    time::{sleep, timeout},
};

use crate::{
    error::ServiceError,
    process::{exit_code, spawn_child, stop_child},
    settings::Settings,
    triton,
};

/// The options that make Triton listen on [`HTTP_SOCKET`] and [`GRPC_SOCKET`] in its working directory.
/// A socket's absolute path could be too long.
pub(crate) const SOCKET_OPTIONS: [&str; 3] =
    ["--http-address=unix:http", "--grpc-address=unix:grpc", "--grpc-port=8001"];
const HTTP_SOCKET: &str = "http";
const GRPC_SOCKET: &str = "grpc:8001";

const BUFFER_BYTES: usize = 256 << 10;
const ACCEPT_RETRY_AFTER: Duration = Duration::from_millis(50);
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs Triton until it exits or a signal arrives, and returns its exit code.
pub(crate) async fn run(settings: &Settings, program: &OsString, args: &[OsString]) -> Result<u8, ServiceError> {
    let mut signals = Signals::new().map_err(ServiceError::io("listen for", "signals"))?;
    let config = &settings.config.triton;
    let bind =
        async |addr: &str| TcpListener::bind(triton::resolve(addr)?).await.map_err(ServiceError::io("listen at", addr));
    let http = bind(&config.http).await?;
    let grpc = bind(&config.grpc).await?;
    let directory = settings.config.service.directory.join("triton-sockets");
    let enter = || {
        // A killed Triton leaves its sockets.
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        DirBuilder::new().mode(0o700).create(&directory)?;
        env::set_current_dir(&directory)
    };
    enter().map_err(ServiceError::io("create the directory", &directory))?;
    let mut child = spawn_child(Command::new(program).args(args)).map_err(ServiceError::io("start", program))?;
    let trust = Arc::new(settings.config.trust());
    // These tasks keep serving while Triton finishes its requests.
    tokio::spawn(accept(http, HTTP_SOCKET, Arc::clone(&trust)));
    tokio::spawn(accept(grpc, GRPC_SOCKET, trust));
    tokio::select! {
        status = child.wait() => status.map(exit_code),
        () = signals.next() => stop_child(child).await,
    }
    .map_err(ServiceError::io("wait for", program))
}

async fn accept(listener: TcpListener, socket: &'static str, trust: Arc<Trust>) -> Infallible {
    loop {
        match listener.accept().await {
            // An error ends only that connection, and its client sees that.
            Ok((client, _)) => drop(tokio::spawn(forward(client, socket, Arc::clone(&trust)))),
            Err(_) => sleep(ACCEPT_RETRY_AFTER).await,
        }
    }
}

async fn forward(mut client: TcpStream, socket: &str, trust: Arc<Trust>) -> io::Result<()> {
    if let Err(stranger) = trust.check_client(&client).await {
        let why =
            format!("Triton admits only its own Unix user and root, and this client {stranger}. See [cluster] open");
        let body = serde_json::json!({ "error": why }).to_string();
        let head = format!("HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: {}", body.len());
        client.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
        client.shutdown().await?;
        // Closing a socket with unread bytes would reset it before the client has read the refusal.
        return timeout(REFUSAL_TIMEOUT, copy(&mut client, &mut sink())).await?.map(drop);
    }
    client.set_nodelay(true)?;
    let mut triton = UnixStream::connect(socket).await?;
    copy_bidirectional_with_sizes(&mut client, &mut triton, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
}
