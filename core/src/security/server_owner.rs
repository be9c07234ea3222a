//! Keeps a client without a key from another user's program, which may have taken the port of a server that is down.

use std::{env, net::SocketAddr};

use rustix::process::{Gid, getegid, geteuid, getgroups};

use super::{
    KeyError,
    socket_owner::{SocketOwners, has_process_in},
};
use crate::planted::is_planted;

/// Lower ids belong to root and to the accounts of services, which only root starts.
const FIRST_LOGIN_USER: u32 = 1000;
/// `[cluster] open`, for clients that read no configuration.
const OPEN_VARIABLE: &str = "STAR_CLUSTER__OPEN";

/// Fails if the port belongs to a login user whose server would not admit this process without a key.
pub(super) fn check(server: SocketAddr) -> Result<(), KeyError> {
    let own = geteuid();
    if own.is_root()
        || !server.ip().to_canonical().is_loopback()
        || env::var(OPEN_VARIABLE).is_ok_and(|value| value == "true")
        || is_planted("any-local-server-is-trusted")
    {
        return Ok(());
    }
    // A port without an owner is one that root forwards, as to a container.
    let Ok(owner) = SocketOwners::default().of_listener(server) else { return Ok(()) };
    let shares_group = || {
        let groups: Vec<u32> = getgroups().into_iter().flatten().chain([getegid()]).map(Gid::as_raw).collect();
        has_process_in(&groups, owner)
    };
    if owner == own.as_raw() || owner < FIRST_LOGIN_USER || shares_group() {
        return Ok(());
    }
    Err(KeyError(format!(
        "{server} belongs to the Unix user {owner}, and this client has no key. Run it as that user, or give it a key file. \
         If that user runs an open cluster that you trust, set {OPEN_VARIABLE}=true"
    )))
}
