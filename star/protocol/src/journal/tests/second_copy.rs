//! Tests of a former member whose catch-up is cut short, because the disk of the only holder is lost.

use super::{recovered_tail::log_with_a_tail, *};

/// Returns the cluster state of an incarnation of c, with a minimum of two copies, after `change` has set the view of epoch `epoch`.
fn short_view(incarnation: u64, epoch: u64, change: impl FnOnce(&mut View)) -> Input<Message, Control> {
    let Input::Control(Control::Cluster(state)) = view(incarnation, epoch, [&[], &[], &[]]) else {
        panic!("expected a cluster state")
    };
    let mut state = ClusterState { min_copies: 2, ..(*state).clone() };
    change(&mut state.stars[0]);
    Input::Control(Control::Cluster(state.into()))
}

/// Returns a reply of the holder, which has applied five writes. It has one object that c lacks.
fn part(ask: u64, next: Since, key: &str) -> Body {
    let content = Content::Value { bytes: 3 };
    let object =
        ChangedObject { version: Version(7), encoding: StoredEncoding::Raw, modified: Modified::NONE, content };
    let changes = Changes {
        next,
        committed: Seq(5),
        forgotten: Seq(0),
        version_floor: Version(0),
        objects: vec![Changed { seq: Seq(0), key: Key::new(key), object: Some(object) }],
        remembered: Vec::new(),
        evicted: Evicted::default(),
    };
    Body::Changes { ask, changes }
}

fn changes_up_to(seq: u64) -> Since {
    Since::Writes { after: Seq(seq), objects_after: Seq(1) }
}

/// Server c has committed "k", and "tail" is acknowledged but not known to be committed. It gets these replies as a learner, and then the
/// shard loses its holder. Returns c after the shard has resumed from it, or `None` if c offers no copy.
fn resumed_after(replies: Vec<Body>, restarts: bool, bug: Option<Bug>) -> Option<Server> {
    let mut c = Server::start(2, log_with_a_tail(), None);
    c.node.config.bug = bug;
    c.turn(vec![short_view(2, 3, |view| {
        view.members = vec![A];
        view.learners = vec![C];
    })]);
    replies.into_iter().for_each(|reply| c.turn(vec![from_leader(3, reply, b"new")]));
    let incarnation = 2 + u64::from(restarts);
    if restarts {
        c = c.restart(incarnation, None);
    }
    c.turn(vec![short_view(incarnation, 4, |_| {})]);
    let claim = c.node.offers().first().expect("a report").claim?;
    c.turn(vec![short_view(incarnation, 5, |view| {
        view.members = vec![C];
        view.leader = C;
        view.resumed = Some(Resumed { epoch: Epoch(5), seq: claim.committed });
        view.may_lack_writes = true;
    })]);
    assert!(c.node.replicas()[0].observe(C).serving);
    let c = c.restart(4, None);
    assert!(c.node.claims()[0].whole, "the copy is complete once the shard has resumed from it");
    Some(c)
}

fn assert_survives(replies: impl Fn() -> Vec<Body>, tail: &[u8]) {
    for restarts in [false, true] {
        let c = resumed_after(replies(), restarts, None).expect("a copy");
        assert_eq!([c.value("k"), c.value("tail")], [Some(&b"never"[..]), Some(tail)]);
    }
}

#[test]
fn changes_that_end_before_the_kept_writes_leave_the_copy_unchanged() {
    let replies = || vec![part(1, changes_up_to(1), "other")];
    assert_survives(replies, b"maybe");
    assert!(resumed_after(replies(), false, Some(Bug::CatchUpDropsSecondCopy)).is_none(), "the test detects the bug");
}

#[test]
fn a_shard_resumes_from_a_copy_that_has_only_some_of_the_changes() {
    let replies = || vec![part(1, changes_up_to(2), "tail")];
    assert_survives(replies, b"new");
    assert!(resumed_after(replies(), false, Some(Bug::MixedCopyNotOffered)).is_none(), "the test detects the bug");
}

#[test]
fn a_shard_resumes_from_a_copy_in_the_middle_of_a_scan() {
    let next = Since::Objects { begun: Some(Seq(5)), after: Some("a".into()) };
    let replies = || vec![Body::TooOld { ask: 1 }, part(2, next.clone(), "a")];
    assert_survives(replies, b"maybe");
    assert!(resumed_after(replies(), false, Some(Bug::MixedCopyNotOffered)).is_none(), "the test detects the bug");
    assert!(resumed_after(replies(), false, Some(Bug::CatchUpDropsSecondCopy)).is_none(), "the test detects the bug");
}
