//! Answers at the port of a server that does not run yet: every request gets the same error.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use bytes::BytesMut;
use rustls::ServerConnection;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    error::ErrorCode,
    message::{
        ResponseBody,
        frame::{self, Decoder, Frame, FrameError, FrameKind},
        json, to_postcard,
    },
    network::Stream,
    security::{Certificates, Session, tls::HANDSHAKE_BYTE},
};

const CONNECTIONS_MAX: usize = 256;
const CONNECTION_LIFETIME: Duration = Duration::from_secs(5);
/// Longer frames are skipped, since only their id matters.
const FRAME_BYTES_MAX: u64 = 1 << 20;
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);

/// Answers each request with `NOT_SERVING` and the current `reason`. It authenticates nobody, so the reason must be no secret.
pub async fn stand_by(
    listener: TcpListener,
    certificates: Option<Certificates>,
    reason: watch::Receiver<String>,
) -> Infallible {
    let certificates = certificates.map(Arc::new);
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((socket, _)) if connections.len() < CONNECTIONS_MAX => {
                let refusal = ResponseBody::error(ErrorCode::NotServing, reason.borrow().clone());
                connections.spawn(timeout(CONNECTION_LIFETIME, refuse(socket, certificates.clone(), refusal)));
            }
            Ok(_) => {}
            Err(_) => sleep(PAUSE_AFTER_ERROR).await,
        }
    }
}

/// Refuses a connection's first request, and closes it.
async fn refuse(socket: TcpStream, certificates: Option<Arc<Certificates>>, refusal: ResponseBody) -> io::Result<()> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    let (mut session, mut input) = (None, BytesMut::new());
    if let Some(certificates) = certificates.filter(|_| first == [HANDSHAKE_BYTE]) {
        let connection = ServerConnection::new(certificates.server_config.clone()).map_err(io::Error::other)?;
        let session = session.insert(Session::handshake(connection.into(), &socket).await?);
        // The request may have come with the end of the handshake.
        session.decrypt(&[], &mut input)?;
    }
    let mut stream = Stream::new(socket, session);
    let (mut reader, mut writer) = stream.split();
    let (mut decoder, mut output) = (Decoder::new(FRAME_BYTES_MAX), Vec::new());
    while output.is_empty() {
        match decoder.decode(&mut input) {
            Ok(None) => {
                if reader.read_buf(&mut input).await? == 0 {
                    return Ok(());
                }
            }
            Ok(Some(Frame::Compact { id, .. } | Frame::TooLarge { id: Some(id), .. })) => {
                frame::encode_with(FrameKind::Response, id, 0, &mut output, |out| to_postcard(&refusal, out));
            }
            Err(FrameError::Protocol(mismatch)) => mismatch.refuse(&mut output),
            Ok(Some(_)) | Err(_) => json::response(&refusal, &[], &mut output),
        }
    }
    writer.write_all(&output).await?;
    writer.shutdown().await?;
    // Closing a socket with unread bytes would reset it before the client has read the refusal.
    while reader.read_buf(&mut input).await? > 0 {
        input.clear();
    }
    Ok(())
}
