//! Tests of the versions with which a star resumes from a log's uncommitted tail after a disaster.

use star_types::view::{LastView, Recovery};

use super::*;

const STAR: StarId = StarId(0);
const GENERATION: u32 = 1024;

/// Returns the journal of server c, in which the write of "k" is committed and that of "tail" is not. Both have version 1.
pub(super) fn log_with_a_tail() -> Vec<Vec<u8>> {
    let id = WriteId { origin: A, number: 2 };
    let head = WriteHead {
        id,
        request_id: RequestId::Unnamed,
        key: Key::new("tail"),
        operation: Operation::Set(StoredEncoding::Raw),
        condition: Condition::Always,
        value_bytes: 5,
        behind: 0,
        modified: Modified::NONE,
        uses_reserve: false,
        pass_on: PassOn::No,
    };
    let stamp = Stamp { write: id, outcome: Outcome::Written(Version(1)), repeat: false };
    let mut c = ready_for_a_write(None);
    c.turn(vec![commit(1)]);
    c.turn(vec![from_leader(1, Body::Write(head), b"maybe"), stamp_from_leader(Seq(2), stamp)]);
    assert_eq!(c.node.replicas()[0].log_end(), star_types::view::LogEnd::new(Epoch(1), Seq(2), Seq(1)));
    c.disk
}

/// Returns server c after a recovery, in which the star first had no members and then resumed from that journal.
fn resume_after_disaster(generation: u32) -> Server {
    let Input::Control(Control::Cluster(lost)) = view(2, 10, [&[], &[], &[]]) else {
        panic!("expected a cluster state")
    };
    let mut state = (*lost).clone();
    let mut recovery = Recovery { generation, ..Recovery::default() };
    recovery.stars.insert(STAR, LastView::new(Epoch(2), Vec::new()));
    state.recovery = Some(Box::new(recovery.clone()));
    let mut c = Server::start(2, log_with_a_tail(), None);
    c.turn(vec![Input::Control(Control::Cluster(state.clone().into()))]);

    recovery.stars.clear();
    state.recovery = Some(Box::new(recovery));
    let star = &mut state.stars[0];
    star.epoch = Epoch(11);
    star.members = vec![C];
    star.leader = C;
    star.resumed = Some(Resumed { epoch: Epoch(11), seq: Seq(2) });
    star.may_lack_writes = true;
    c.turn(vec![Input::Control(Control::Cluster(state.into()))]);
    c
}

/// Checks both values, and returns the versions of "k" and "tail".
fn versions(c: &Server) -> [Version; 2] {
    assert_eq!(c.value("k"), Some(&b"never"[..]));
    assert_eq!(c.value("tail"), Some(&b"maybe"[..]));
    ["k", "tail"].map(|key| c.node.store().get(&Key::new(key)).object.expect("an object").version)
}

#[test]
fn the_tail_gets_new_versions_that_survive_a_restart() {
    let c = resume_after_disaster(GENERATION);
    let [committed, tail] = versions(&c);
    assert_eq!(committed, Version(1));
    assert!(tail > Version::of_generation(GENERATION), "{tail}");
    assert_eq!(versions(&c.restart(3, None)), [committed, tail]);
}

#[test]
fn a_tail_that_is_not_below_the_floor_keeps_its_versions() {
    let c = resume_after_disaster(0);
    assert_eq!(versions(&c), [Version(1); 2]);
    assert_eq!(versions(&c.restart(3, None)), [Version(1); 2]);
}
