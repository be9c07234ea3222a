//! The cluster document, and the status of a server.

use star_admin::{
    health::judge,
    status::{ClusterStatus, ServerLine, UP},
};
use star_core::{
    ClusterState, Epoch, Incarnation, ServerId, ServerRecord, StarId, View,
    note::Note,
    status::{PlaneStatus, ServerStatus, StarStatus},
    store::{JournalUsage, ReadersUsage},
    view::Claim,
};

use crate::{check, parts};

pub(crate) const STARS: u16 = 2;

/// Returns a cluster in which every server is a member of every star.
pub(crate) fn state(servers: u16) -> ClusterState {
    let mut state = ClusterState::new("test-1", STARS);
    state.servers.extend((0..servers).map(|id| ServerRecord {
        id: ServerId(id),
        name: format!("s{id}"),
        addr: format!("host{id}:7000"),
        incarnation: Incarnation(1),
        journals: true,

        ..ServerRecord::default()
    }));
    for view in &mut state.stars {
        let members = (0..servers).map(ServerId).collect();
        *view = View { star: view.star, epoch: Epoch(1), founded: Epoch(1), members, ..View::default() };
    }
    state
}

pub(crate) fn document(input: &[u8]) -> bool {
    let Ok(state) = ClusterState::decode(input) else { return false };
    assert_eq!(ClusterState::decode(&state.encode()).as_ref(), Ok(&state));
    assert_eq!(state.check_follows(&state), Ok(()));
    true
}

pub(crate) fn document_seeds() -> Vec<Vec<u8>> {
    let mut changing = state(3);
    changing.servers[1].claims.push(Claim::new(StarId(0), &Note::default()));
    changing.servers[1].unreachable.insert(ServerId(2));
    changing.stars[0].joining.extend([ServerId(1)]);
    changing.stars[1].leaving.extend([ServerId(2)]);
    vec![state(1).encode().into(), changing.encode().into()]
}

/// Decodes the statuses of several servers, and assesses the cluster's health from them.
pub(crate) fn status(input: &[u8]) -> bool {
    let statuses: Vec<_> = parts::split(input).take(8).map(check::json::<ServerStatus>).collect();
    for status in statuses.iter().flatten() {
        drop((status.readiness().to_string(), status.store_path(), status.counters.reads()));
    }
    let line = |(id, own): (usize, Option<ServerStatus>)| ServerLine {
        own,
        ..ServerLine::new(format!("s{id}"), String::new(), UP)
    };
    let servers = statuses.into_iter().enumerate().map(line).collect();
    let cluster = ClusterStatus { servers, ..ClusterStatus::default() };
    drop(judge(&cluster));
    cluster.servers[0].own.is_some()
}

pub(crate) fn status_seeds() -> Vec<Vec<u8>> {
    let status = |id, servers| {
        let star = |star| StarStatus {
            id: StarId(star),
            epoch: Epoch(1),
            installed: true,
            serving: true,
            ..StarStatus::default()
        };
        let voters = (0..servers).map(|id| format!("s{id}")).collect();
        let status = ServerStatus {
            name: format!("s{id}"),
            id: ServerId(id),
            incarnation: Incarnation(1),
            lease_ms: 500,
            journal: Some(JournalUsage::default()),
            readers: Some(ReadersUsage::default()),
            stars: (0..STARS).map(star).collect(),
            plane: Some(PlaneStatus {
                backend: "embedded".into(),
                role: "leader".into(),
                voters,
                ..PlaneStatus::default()
            }),
            cluster: Some(state(servers)),
            ..ServerStatus::default()
        };
        status.to_json()
    };
    vec![status(0, 1).into(), parts::join([status(0, 3), status(1, 3), String::new()])]
}
