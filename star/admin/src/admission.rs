//! Decides who may read the status and the metrics at the admin port. The health checks are open to all.

use hyper::StatusCode;

use super::{
    Login, State,
    console::access,
    http::{Error, Request},
};

/// How much of the metrics a client gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// All of them.
    Complete,
    /// No series that names a bucket.
    WithoutNames,
}

/// Fails unless the client needs no key, or has a valid one.
pub(super) async fn check_status(state: &State, request: &Request) -> Result<(), Error> {
    let has_keys = state.options.config.key_folder().exists() || state.options.s3_key.is_some();
    match access::presented_key(request.header("x-star-key")) {
        _ if request.stranger.is_none() || state.trust.is_open() => Ok(()),
        _ if !has_keys => Err(refusal(request)),
        Some(login) => verify(state, &login).await.map(drop),
        None => Err(Error::sign_in()),
    }
}

/// Opening the port to the network, with `[admin] listen`, lets anyone read the metrics that name no bucket.
pub(super) async fn check_metrics(state: &State, request: &Request) -> Result<Detail, Error> {
    if request.stranger.is_none() || state.trust.is_open() {
        return Ok(Detail::Complete);
    }
    let basic = request.header("authorization").and_then(|value| value.strip_prefix("Basic "));
    // A reverse proxy may pass on its own login, and a cluster that is down cannot verify a key. Neither may end the monitoring.
    let may_read_all = match access::presented_key(basic) {
        Some(login) => verify(state, &login).await.ok(),
        None => None,
    };
    match may_read_all {
        Some(true) => Ok(Detail::Complete),
        Some(false) => Ok(Detail::WithoutNames),
        None if !request.is_port_local => Ok(Detail::WithoutNames),
        None => Err(refusal(request)),
    }
}

/// Returns whether the key may read all objects. Fails if it is not valid.
async fn verify(state: &State, login: &Login) -> Result<bool, Error> {
    if access::gateway_key(state) == Some(login) {
        return Ok(true);
    }
    let keyring = Box::pin(state.console.gateway.keyring(state)).await?;
    login.find_in(&keyring).map(|key| key.rights.may_read("")).ok_or_else(Error::wrong_key)
}

pub(super) fn refusal(request: &Request) -> Error {
    let client = request.stranger.as_ref().map_or_default(ToString::to_string);
    let text = format!(
        "without a key, this port admits only its own Unix user and root, over loopback, and this client {client}. \
         Use an SSH tunnel as that user, or see `star keys`. For Prometheus, set [admin] listen = \"0.0.0.0\""
    );
    Error::new(StatusCode::FORBIDDEN, text)
}
