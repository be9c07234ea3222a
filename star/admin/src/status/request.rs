//! The requests of the status to single servers.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use star_core::{
    ErrorCode, StarId,
    message::{ObjectRequest, RequestBody, Response, ResponseBody},
    network::{Cause, ClientOptions, NetworkError, TcpClient},
    security::Credentials,
    status::ServerStatus,
};

use super::{ClusterStatus, StarLine};

/// Returns a client with one connection, and one timeout for everything.
pub fn single_client(addr: &str, timeout: Duration, credentials: &Credentials) -> TcpClient {
    TcpClient::new(addr.to_owned(), client_options(timeout, credentials))
}

pub(super) fn client_options(timeout: Duration, credentials: &Credentials) -> ClientOptions {
    let (connect_timeout, request_timeout, credentials) = (timeout, timeout, credentials.clone());
    ClientOptions { pool_size: 1, connect_timeout, request_timeout, credentials, ..ClientOptions::default() }
}

/// Asks the server of this client for its status.
pub async fn ask_through(client: &TcpClient) -> Result<ServerStatus, NetworkError> {
    let unexpected = |reason: String| NetworkError::Unexpected { addr: client.addr().to_owned(), reason };
    match client.call(&RequestBody::Status.into()).await? {
        Response { body: ResponseBody::Status(text), .. } => {
            serde_json::from_str(&text).map_err(|error| unexpected(error.to_string()))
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

/// Has each server commit a write that changes nothing, once for each leader and set of members. Returns how those of a server failed.
///
/// It sends none while views change or a member has failed, because other problems then say more.
pub async fn test_writes(
    cluster: &ClusterStatus,
    timeout: Duration,
    credentials: &Credentials,
) -> BTreeMap<String, String> {
    let has_lease = |name: &String| cluster.statuses().any(|own| own.name == *name && own.lease_ms > 0);
    let is_steady =
        |star: &StarLine| star.leader.is_some() && star.on_the_way() == 0 && star.members.iter().all(has_lease);
    if !cluster.stars.iter().all(is_steady) || cluster.needs_key(credentials) {
        return BTreeMap::new();
    }
    let groups: BTreeMap<_, _> = cluster.stars.iter().map(|star| ((&star.leader, &star.members), star)).collect();
    let mut writes = Vec::new();
    for line in &cluster.servers {
        let client = single_client(&line.addr, timeout, credentials);
        for star in groups.values().filter(|star| star.members.contains(&line.name)) {
            let write = test_write(client.clone(), StarId(star.id), timeout);
            writes.push(async move { write.await.map(|failure| (line.name.clone(), failure)) });
        }
    }
    join_all(writes).await.into_iter().flatten().collect()
}

/// Returns how a test write has failed. A view change or a server's stop is no evidence, and the next status shows either.
async fn test_write(client: TcpClient, star: StarId, timeout: Duration) -> Option<String> {
    match client.call(&ObjectRequest::TestWrite { star }.into()).await {
        Ok(Response { body: ResponseBody::Error(failure), .. }) => {
            let is_view_change = matches!(
                failure.code,
                ErrorCode::NotServing | ErrorCode::NoLease | ErrorCode::Unfinished | ErrorCode::Stopping
            );
            (!is_view_change).then(|| format!("was refused ({failure})"))
        }
        Err(NetworkError::TimedOut { .. }) => Some(format!("has not committed within {timeout:?}")),
        _ => None,
    }
}
