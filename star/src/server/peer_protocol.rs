//! Keeps a server away from its data while other servers of its cluster have another protocol.
//!
//! A start migrates the data, and there is no way back. So a restart of one server after another, across a change of the protocol, changes
//! no file until the last server of the other protocol has stopped.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::TcpListener,
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use star_core::{
    VERSION,
    message::{PEER_PROTOCOL, frame::FrameKind},
    network::{Cause, ClientOptions, TcpClient},
    security::{Certificates, Credentials},
    server::stand_by,
    status::list,
};
use star_host::{ControlOptions, HostError};
use star_raft::store::stored_members;
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tracing::{debug, info, warn};

use super::{ServerOptions, StartError};

/// A server that is loading its journal answers no probe, so the first probe may delay a start by this much.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Once a peer with another protocol is known, a slow response must not end the wait.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Fails if this server's data is of a newer protocol. Unless it is known to be of this one, also fails if a peer has another.
pub(super) fn check(options: &ServerOptions) -> Result<(), StartError> {
    let Some(file) = &options.protocol_file else { return Ok(()) };
    let (has_data, uses_redis) = (has_data(options), matches!(options.control, ControlOptions::Redis(_)));
    match recorded(file) {
        Some(PEER_PROTOCOL) => return Ok(()),
        // Raft would append to its log before any document is decoded.
        Some(protocol) if protocol > PEER_PROTOCOL && has_data => {
            return Err(StartError::NewerData { file: file.clone(), protocol });
        }
        // Even a server without data would migrate the cluster's documents in Redis.
        _ if !has_data && !uses_redis => return Ok(()),
        _ => {}
    }
    // The caller's thread may already run a runtime.
    let probe = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        io::Result::Ok(runtime.block_on(find_mismatch(options, &peers(options), FIRST_PROBE_TIMEOUT)))
    };
    let found = std::thread::scope(|scope| scope.spawn(probe).join()).expect("the probes do not panic");
    found.map_err(HostError::from)?.map_or(Ok(()), |reason| Err(StartError::OtherProtocol(reason)))
}

fn has_data(options: &ServerOptions) -> bool {
    let control = match &options.control {
        ControlOptions::Embedded { directory, .. } => Some(directory),
        ControlOptions::Redis(_) => None,
    };
    [control, options.journal.as_ref(), Some(&options.store_path)].into_iter().flatten().any(|path| path.exists())
}

fn recorded(file: &Path) -> Option<u16> {
    fs::read_to_string(file).ok()?.strip_suffix('\n')?.parse().ok()
}

/// Records that the server's data belongs to this protocol. Without the record, the next start only probes again.
pub(super) fn record(file: &Path) {
    if recorded(file) != Some(PEER_PROTOCOL)
        && let Err(error) = fs::create_dir_all(file.parent().unwrap_or(file))
            .and_then(|()| fs::write(file, format!("{PEER_PROTOCOL}\n")))
    {
        debug!(%error, file = %file.display(), "cannot record the protocol");
    }
}

/// Waits after [`StartError::OtherProtocol`] until no peer has another protocol. Meanwhile, every request at `listener`
/// gets the reason. No file changes.
pub async fn wait_for_peers(listener: &TcpListener, options: &ServerOptions) -> Result<(), StartError> {
    let peers = peers(options);
    let Some(reason) = find_mismatch(options, &peers, PROBE_TIMEOUT).await else { return Ok(()) };
    warn!("{reason}");
    let folder = &options.key_folder;
    let certificates = folder.exists().then(|| Certificates::new(&folder.read()?, &super::security::hosts(options)));
    let certificates = certificates.transpose().map_err(|error| StartError::Keys(error.to_string()))?;
    let listener = listener.try_clone().and_then(|listener| {
        listener.set_nonblocking(true)?;
        tokio::net::TcpListener::from_std(listener)
    });
    let (current, reason) = watch::channel(reason);
    let poll = async {
        while let Some(reason) = find_mismatch(options, &peers, PROBE_TIMEOUT).await {
            if current.send_replace(reason.clone()) != reason {
                warn!("{reason}");
            }
            sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        never = stand_by(listener.map_err(HostError::from)?, certificates, reason) => match never {},
        () = poll => info!("no server with another protocol runs any more"),
    }
    Ok(())
}

/// Returns the other configured servers, and the control plane's members, which may have joined since the configuration was written.
fn peers(options: &ServerOptions) -> BTreeMap<String, String> {
    let members = match &options.control {
        // The start reports a store that cannot be read.
        ControlOptions::Embedded { directory, .. } => stored_members(directory).unwrap_or_default(),
        ControlOptions::Redis(_) => Vec::new(),
    };
    let configured = options.seeds.iter().map(|seed| (seed.name.clone(), seed.addr.clone()));
    // A configured address replaces the stored one, which may be out of date.
    let all = members.into_iter().map(|member| (member.name, member.addr)).chain(configured);
    all.filter(|(name, addr)| *name != options.name && *addr != options.addr).collect()
}

/// Probes these names and addresses. If some have another protocol, returns a message that says what to do.
async fn find_mismatch(options: &ServerOptions, peers: &BTreeMap<String, String>, timeout: Duration) -> Option<String> {
    let mut probes = JoinSet::new();
    for (name, addr) in peers.clone() {
        // A frame's number is checked before its sender, so a probe needs no key.
        let credentials = Credentials::none();
        let settings =
            ClientOptions { pool_size: 1, request_timeout: timeout, credentials, ..ClientOptions::default() };
        let client = TcpClient::new(addr, settings);
        probes.spawn(async move {
            let error = client.exchange(FrameKind::Peer, &[], Bytes::new()).await.err();
            (name, error.map(|error| error.cause()))
        });
    }
    let causes = probes.join_all().await;
    let with = |wanted| {
        let names: BTreeSet<_> =
            causes.iter().filter(|(_, cause)| *cause == Some(wanted)).map(|(name, _)| name).collect();
        (!names.is_empty()).then(|| list(names))
    };
    let start = format!("server {} runs Star {VERSION}, and waits without changing a file", options.name);
    if let Some(newer) = with(Cause::NewerRelease) {
        return Some(format!("{start}. A newer release with another protocol runs on {newer}: upgrade this server"));
    }
    let older = with(Cause::OlderRelease)?;
    Some(format!(
        "{start}. An older release with another protocol runs on {older}: upgrade and restart all of them now"
    ))
}
