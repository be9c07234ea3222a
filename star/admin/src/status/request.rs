//! Requests the status of single servers.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use star_core::{
    message::{RequestBody, Response, ResponseBody},
    network::{Cause, ClientOptions, NetworkError, TcpClient},
    security::Credentials,
    status::ServerStatus,
};

use super::ClusterStatus;

/// Asks one server for its status.
pub async fn ask(addr: &str, timeout: Duration) -> Result<ServerStatus, NetworkError> {
    ask_through(&single_client(addr, timeout, &Credentials::none())).await
}

/// Returns a client with one connection, and one timeout for everything.
pub fn single_client(addr: &str, timeout: Duration, credentials: &Credentials) -> TcpClient {
    client_with_timeouts(addr, timeout, timeout, credentials)
}

pub(super) fn client_with_timeouts(
    addr: &str,
    connect_timeout: Duration,
    request_timeout: Duration,
    credentials: &Credentials,
) -> TcpClient {
    let credentials = credentials.clone();
    TcpClient::new(
        addr.to_owned(),
        ClientOptions { pool_size: 1, connect_timeout, request_timeout, credentials, ..ClientOptions::default() },
    )
}

/// Asks the server of this client for its status.
pub async fn ask_through(client: &TcpClient) -> Result<ServerStatus, NetworkError> {
    Ok(status_and_text(client).await?.0)
}

/// Requests a server's status, and returns it with its JSON, which has further fields.
pub async fn status_and_text(client: &TcpClient) -> Result<(ServerStatus, String), NetworkError> {
    let unexpected = |reason: String| NetworkError::Unexpected { addr: client.addr().to_owned(), reason };
    match client.call(&RequestBody::Status.into()).await? {
        Response { body: ResponseBody::Status(text), .. } => {
            let status = serde_json::from_str(&text).map_err(|error| unexpected(error.to_string()))?;
            Ok((status, text))
        }
        Response { body: ResponseBody::Error(failure), .. } => Err(match failure.cause() {
            Cause::Other => unexpected(failure.message),
            cause => NetworkError::Unreachable {
                addr: client.addr().to_owned(),
                reason: failure.message,
                cause,
                retry_in_ms: 0,
            },
        }),
        other => Err(unexpected(format!("{:?}", other.body))),
    }
}

/// Asks the servers that have responded again, and returns the JSON of their statuses by name.
pub async fn status_texts(
    cluster: &ClusterStatus,
    timeout: Duration,
    credentials: &Credentials,
) -> BTreeMap<String, String> {
    let answers = cluster.servers.iter().filter(|server| server.version.is_some()).map(async |server| {
        let response = single_client(&server.addr, timeout, credentials).call(&RequestBody::Status.into()).await;
        let ResponseBody::Status(text) = response.ok()?.body else { return None };
        Some((server.name.clone(), text))
    });
    join_all(answers).await.into_iter().flatten().collect()
}
