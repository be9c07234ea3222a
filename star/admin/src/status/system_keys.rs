//! Reads system keys for the status, without delaying it in a cluster that has a problem.

use std::time::Duration;

use star_client::{Options, StarClient};

use super::{ClusterStatus, UP, buckets::Unknown};
use crate::health::{Level, judge};

/// Connects and calls `request` within `timeout`. In a degraded cluster it waits only a quarter of that.
pub(crate) async fn read<T>(
    cluster: &ClusterStatus,
    options: Options,
    timeout: Duration,
    request: impl AsyncFnOnce(StarClient) -> Result<T, String>,
) -> Result<T, Unknown> {
    let timeout = match judge(cluster).level {
        Level::Ok => timeout,
        Level::Degraded => timeout / 4,
        Level::Unavailable => return Err(Unknown::Unavailable),
    };
    // The servers would count a refusal, which would alarm an operator.
    let mut securities = cluster.statuses().filter_map(|own| own.security.as_ref());
    if securities.any(|security| security.is_caller_restricted) || cluster.needs_key(&options.network.credentials) {
        return Err(Unknown::NoRights);
    }
    let addrs: Vec<_> = cluster.servers.iter().filter(|line| line.state == UP).map(|line| line.addr.clone()).collect();
    if addrs.is_empty() {
        return Err(Unknown::Failed("no server is ready yet".to_owned()));
    }
    let call = async {
        let client = StarClient::connect(&addrs, options).await.map_err(|error| error.to_string())?;
        request(client).await
    };
    let result = tokio::time::timeout(timeout, Box::pin(call)).await.map_err(|_| Unknown::TimedOut(timeout))?;
    result.map_err(Unknown::Failed)
}
