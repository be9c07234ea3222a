//! Faults on demand: asking one server to cut a link, to mend it, or to end like a crash.

use std::time::Duration;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use star::ClientError;
use star_core::{
    message::{Fault, Response, ResponseBody, Wire, frame::FrameKind},
    network::NetworkError,
    security::Credentials,
};

use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult},
    output, status,
};

/// What a server says of its links.
#[derive(Debug, Default, Deserialize)]
struct Links {
    failed_links: Vec<String>,
}

/// Asks the server at `addr` for a fault. Returns the names of the servers whose links it has cut from then on; none
/// where its process has ended.
pub async fn ask(
    addr: &str,
    fault: &Fault,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<Vec<String>, CliError> {
    let client = status::single_client(addr, timeout, credentials);
    let mut header = Vec::new();
    fault.encode_header(&mut header);
    let (kind, header, tail) = match client.exchange(FrameKind::Fault, &header, Bytes::new()).await {
        // A process that has ended gives no answer.
        Err(NetworkError::Broken { .. }) if *fault == Fault::FailProcess => return Ok(Vec::new()),
        answer => answer?,
    };
    let unexpected = |reason: String| NetworkError::Unexpected { addr: addr.to_owned(), reason };
    if kind != FrameKind::Response {
        return Err(unexpected(format!("a frame of kind {kind:?}")).into());
    }
    match Response::decode(&header, tail).map_err(unexpected)?.body {
        ResponseBody::Status(text) => {
            let links: Links = serde_json::from_str(&text).map_err(|error| unexpected(error.to_string()))?;
            Ok(links.failed_links)
        }
        ResponseBody::Error(failure) => Err(ClientError::Refused(failure).into()),
        other => Err(unexpected(format!("{other:?}")).into()),
    }
}

/// Where the server of this name listens, by what is known, or by what the others say.
pub async fn addr_of(
    known: &[(String, String)],
    name: &str,
    timeout: Duration,
    credentials: &Credentials,
) -> Result<String, CliError> {
    if let Some((_, addr)) = known.iter().find(|(known, _)| known == name) {
        return Ok(addr.clone());
    }
    let cluster = status::gather_with(known, timeout, credentials).await;
    let names: Vec<&str> = cluster.servers.iter().map(|server| server.name.as_str()).collect();
    let unknown = || CliError::unknown_server(name, &names.join(", "));
    cluster.servers.iter().find(|server| server.name == name).map(|server| server.addr.clone()).ok_or_else(unknown)
}

/// Has the fault, and says what came of it.
pub async fn have(
    global: &GlobalArgs,
    name: &str,
    addr: &str,
    fault: &Fault,
    timeout: Duration,
    credentials: &Credentials,
) -> CliResult {
    let failed_links = ask(addr, fault, timeout, credentials).await?;
    let has_ended = *fault == Fault::FailProcess;
    let state = if has_ended { json!({"ended": true}) } else { json!({"failed_links": failed_links}) };
    let what = match &failed_links[..] {
        _ if has_ended => "has exited".to_owned(),
        [] => "has no cut links".to_owned(),
        links => format!("has cut its links to {}", links.join(", ")),
    };
    output::result(global, &json!({"status": "OK", "at": name, "server": state}), format!("server {name} {what}"))
}
