//! Tests a recovery from its plan to the resumption of a star, with a document that is older than the survivors' data.

use star_core::{
    ids::{Epoch, Incarnation, Seq, ServerId},
    note::cluster_mark,
    view::LogEnd,
};

use super::*;
use crate::{
    plan::{Left, PlanConfig, given_up, left, plan, registered, removed, with_survivor},
    view::{Claim, Resumed},
};

const STAR: StarId = StarId(0);

/// Returns a cluster of the one-letter servers in `names`, whose only star has these `holders`.
fn cluster(names: &str, epoch: u64, holders: &str) -> ClusterState {
    let mut state = ClusterState::new("test-1", 1);
    for name in names.chars() {
        state = registered(&state, &record(&name.to_string(), 1), &BTreeSet::new()).0;
    }
    let members: Vec<ServerId> = holders.chars().map(|name| id(&state, &name.to_string())).collect();
    state.stars[0] = View { epoch: Epoch(epoch), founded: Epoch(1), leader: members[0], members, ..View::default() };
    state
}

fn record(name: &str, incarnation: u64) -> ServerRecord {
    let machine = name.split_once('.').map_or("", |(machine, _)| machine).to_owned();
    ServerRecord { name: name.into(), machine, incarnation: Incarnation(incarnation), ..ServerRecord::default() }
}

fn id(state: &ClusterState, name: &str) -> ServerId {
    state.server_named(name).expect("a known server").id
}

fn request(survivors: &str) -> RecoveryRequest {
    let survivors = survivors.chars().map(|name| ServerInfo::new(name.to_string(), "")).collect();
    RecoveryRequest { survivors, now_ms: 5, ..RecoveryRequest::default() }
}

fn recover(stored: &ClusterState, survivors: &str) -> ClusterState {
    plan_recovery(stored, Revision(7), &request(survivors)).state
}

/// Returns the report of a mapped store.
fn store(epoch: u64, base: u64, committed: u64) -> Claim {
    let cluster = cluster_mark("test-1");
    let life = Incarnation(1);
    let founded = Epoch(1);
    let epoch = Epoch(epoch);
    let base = Seq(base);
    let ready = Seq(committed);
    let committed = Seq(committed);
    Claim { cluster, life, founded, epoch, base, ready, committed, whole: true, ..Claim::default() }
}

/// Returns the report of a journal.
fn log(epoch: u64, ready: u64, committed: u64) -> Claim {
    let log = Some(LogEnd::new(Epoch(epoch), Seq(ready), Seq(committed)));
    Claim { life: Incarnation(0), log, ..store(epoch, ready, ready) }
}

/// Registers a survivor as its agent does.
fn start(state: &ClusterState, name: &str, claim: Option<Claim>, recorded: Option<&ClusterState>) -> ClusterState {
    let me = ServerRecord { claims: claim.into_iter().collect(), ..record(name, 2) };
    let merged = with_survivor(state, &me, recorded).expect("a survivor");
    let next = registered(&merged, &me, &BTreeSet::new()).0;
    assert_eq!((next.check(), next.check_follows(state)), (Ok(()), Ok(())));
    next
}

fn alive(state: &ClusterState) -> BTreeSet<ServerId> {
    state.present().filter(|server| server.incarnation == Incarnation(2)).map(|server| server.id).collect()
}

/// Returns the next state, with a configuration that still lists five servers.
fn next_state(state: &ClusterState) -> ClusterState {
    let wanted = PlanConfig { stars: 1, initial_servers: 5, replicas: None, follow_alive: true };
    let next = plan(state, &wanted, &alive(state)).unwrap_or_else(|| state.clone());
    assert_eq!(next.recovering(STAR).is_some(), next.stars[0].is_lost());
    next
}

fn next_view(state: &ClusterState) -> View {
    next_state(state).stars[0].clone()
}

/// Returns the server from which the star resumes; empty if it stays without members.
fn source(state: &ClusterState) -> String {
    state.names(next_view(state).members.into_iter())
}

#[test]
fn the_star_resumes_from_the_best_copy() {
    let damaged = |claim| Claim { whole: false, damaged: true, ..claim };
    let copied = |seq| Claim { epoch: Epoch(1), ..log(0, seq, seq) };
    let cases = [
        ("ab", log(9, 10, 8), log(9, 12, 8), "b", "the longer log of one epoch"),
        ("c", log(4, 20, 8), log(6, 12, 8), "b", "a later epoch before a longer log"),
        ("b", log(9, 10, 10), log(8, 12, 10), "b", "a holder before a joining member of a later epoch"),
        ("c", log(4, 20, 8), copied(15), "b", "committed writes before a longer tail of an old order"),
        ("ab", log(8, 12, 12), log(9, 10, 10), "a", "no log that ends before a committed write"),
        ("ab", store(9, 5, 12), store(9, 5, 11), "a", "the store that has committed most"),
        ("c", store(4, 0, 20), store(8, 12, 15), "b", "a store from after a resumption with loss"),
        ("c", Claim { life: Incarnation(0), ..store(8, 0, 20) }, store(8, 0, 15), "b", "no store from before a reboot"),
        ("ab", damaged(log(9, 12, 12)), log(9, 12, 10), "b", "an intact holder"),
        ("a", damaged(log(9, 12, 12)), log(4, 5, 5), "", "no old copy over a damaged holder"),
    ];
    for (holders, a, b, expected, why) in cases {
        let state = start(&recover(&cluster("abc", 9, holders), "ab"), "a", Some(a), None);
        assert_eq!(source(&state), "", "b has not registered: {why}");
        assert_eq!(source(&start(&state, "b", Some(b), None)), expected, "{why}");
    }
}

#[test]
fn a_survivor_may_know_later_views_histories_and_servers_than_the_document() {
    let mut later = cluster("abcd", 30, "cd");
    later = registered(&later, &record("d.1", 1), &BTreeSet::new()).0;
    later.stars[0].founded = Epoch(20);
    later.stars[0].resumed = Some(Resumed { epoch: Epoch(25), seq: Seq(1) });
    let plan = plan_recovery(&cluster("abc", 9, "ab"), Revision(7), &request("ad"));
    assert_eq!((plan.removed.join(" "), plan.unknown.join(" ")), ("b c".into(), "d".into()));
    assert!(plan.revision > Revision(1_000_000));
    let state = start(&plan.state, "a", Some(log(9, 50, 50)), None);
    let state = start(&state, "d", Some(Claim { founded: Epoch(20), ..log(30, 3, 3) }), Some(&later));
    assert_eq!(left(&state, 0, &alive(&state)), Left::Missing(BTreeSet::from([id(&state, "d.1")])));
    let state = start(&state, "d.1", None, Some(&later));
    let view = next_view(&state);
    assert_eq!((source(&state), view.founded, view.may_lack_writes), ("d".into(), Epoch(20), true));
}

#[test]
fn a_recovery_goes_beyond_an_earlier_one_that_the_document_lacks() {
    let stored = cluster("abc", 9, "ab");
    let mut first = start(&recover(&stored, "b"), "b", Some(log(9, 5, 5)), None);
    first.stars[0] = next_view(&first);
    first.recovery.iter_mut().for_each(|recovery| recovery.stars.clear());
    let second = plan_recovery(&stored, Revision(7), &RecoveryRequest { now_ms: 6, ..request("ab") }).state;
    let state = start(&second, "a", Some(log(9, 8, 8)), None);
    let state = start(&state, "b", Some(log(first.stars[0].epoch.0, 6, 6)), Some(&first));
    assert!(state.stars[0].epoch > first.stars[0].epoch);
    assert!(state.version_floor_after_loss() > first.version_floor_after_loss());
    assert_eq!(source(&state), "b");
}

#[test]
fn a_star_without_a_copy_starts_empty_only_with_consent() {
    // The second document is from before the star was created.
    for stored in [cluster("abc", 9, "bc"), ClusterState { stars: vec![View::default()], ..cluster("abc", 9, "a") }] {
        let state = start(&recover(&stored, "a"), "a", None, None);
        assert_eq!((source(&state), left(&state, 0, &alive(&state))), (String::new(), Left::Blocked));
        assert!(state.why_blocked(&state.stars[0]).is_some_and(|why| why.contains("--lose-objects")));
        let reset = given_up(&state, None, &alive(&state)).expect("a change");
        assert!(reset.stars[0].founded > Epoch(9) && reset.recovering(STAR).is_none());
        let accepted = plan_recovery(&state, Revision(8), &RecoveryRequest { accepts_loss: true, ..request("a") });
        assert!(next_view(&start(&accepted.state, "a", None, None)).founded > Epoch(9));
    }
}

#[test]
fn a_removed_survivor_is_neither_awaited_nor_admitted() {
    let state = start(&recover(&cluster("abc", 9, "bc"), "ab"), "a", Some(log(4, 5, 5)), None);
    assert!(state.why_blocked(&state.stars[0]).is_some_and(|why| why.contains("survivors b")));
    assert_eq!(given_up(&state, None, &[id(&state, "a")].into()), None, "b may have the best copy");
    assert!(removed(&state, id(&state, "b"), false).is_err(), "that needs consent to lose its writes");
    let state = removed(&state, id(&state, "b"), true).expect("it is in no view").expect("a change");
    assert_eq!(source(&state), "a");
    assert!(!state.is_survivor(&record("b", 2)) && !state.is_survivor(&record("c", 2)));
}

#[test]
fn a_second_recovery_can_keep_a_server_that_the_first_removed() {
    let first = start(&recover(&cluster("abc", 9, "bc"), "a"), "a", None, None);
    let second = plan_recovery(&first, Revision(8), &request("ab"));
    assert_eq!((second.current, second.removed), (vec![STAR], Vec::new()));
    let state = start(&start(&second.state, "a", None, Some(&first)), "b", Some(log(9, 5, 5)), None);
    assert_eq!(source(&state), "b");
}

#[test]
fn the_report_uses_the_latest_view_that_the_server_knows() {
    let outcome = |holders, has_copy: bool, survivors| {
        let local_copies = BTreeMap::from([("a".to_owned(), BTreeSet::from_iter(has_copy.then_some(STAR)))]);
        let request =
            RecoveryRequest { local_copies, recorded: vec![cluster("abc", 12, holders)], ..request(survivors) };
        let plan = plan_recovery(&cluster("abc", 9, "abc"), Revision(7), &request);
        [plan.current.len(), plan.stale.len(), plan.missing.len()]
    };
    assert_eq!(outcome("ab", true, "a"), [1, 0, 0]);
    assert_eq!(outcome("bc", false, "ac"), [1, 0, 0]);
    assert_eq!(outcome("bc", true, "a"), [0, 1, 0]);
    assert_eq!(outcome("bc", false, "a"), [0, 0, 1]);
    assert_eq!(outcome("ab", false, "a"), [0, 0, 1]);
}
