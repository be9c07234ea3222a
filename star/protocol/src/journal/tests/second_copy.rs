//! Tests of a former member whose catch-up is cut short, because the disk of the only holder is lost.

use super::{recovered_tail::log_with_a_tail, *};

/// More than the store of a test's server holds.
const TOO_LARGE_BYTES: u32 = 2 << 20;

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
        log: None,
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

/// Returns the last changes, in which the key of c's uncommitted write has this content.
fn with_content(content: Content) -> Body {
    let mut reply = part(1, changes_up_to(2), "tail");
    let Body::Changes { changes, .. } = &mut reply else { panic!("expected changes") };
    changes.objects[0].object.as_mut().expect("an object").content = content;
    reply
}

#[test]
fn changes_that_do_not_fit_into_the_store_replace_no_kept_write() {
    assert_survives(|| vec![with_content(Content::Value { bytes: TOO_LARGE_BYTES })], b"maybe");
}

#[test]
fn a_value_that_is_damaged_at_the_source_replaces_no_kept_write() {
    assert_survives(|| vec![with_content(Content::Damaged { value_bytes: 5, digest: 1, trailer_bytes: 0 })], b"maybe");
}

#[test]
fn a_source_with_a_failing_disk_answers_only_learners_that_have_no_later_writes() {
    let answers = |last_kept| {
        let mut c = Server::start(2, log_with_a_tail(), None);
        let Input::Control(Control::Cluster(mut state)) = short_view(2, 3, |view| {
            view.members = vec![C];
            view.leader = C;
            view.learners = vec![A];
        }) else {
            panic!("expected a cluster state")
        };
        std::sync::Arc::make_mut(&mut state).servers[2].disk_trouble = true;
        let request =
            Body::CatchUp { ask: 1, value_bytes_max: 0, since: changes_up_to(1), kept: Vec::new(), last_kept };
        // No sync ends, so the source cannot commit its second write.
        for input in [Input::Control(Control::Cluster(state)), from_leader(3, request, b"")] {
            c.node.step(Time::ZERO, input, &mut c.effects);
            c.node.end_turn(Time::ZERO, &mut c.effects);
        }
        assert_eq!(c.node.replicas()[0].log_end().committed, Seq(1));
        c.effects
            .iter()
            .any(|effect| matches!(effect, Effect::Send { message: Message { body: Body::Changes { .. }, .. }, .. }))
    };
    assert!(answers(Seq(1)), "another server can save the copy");
    assert!(!answers(Seq(2)), "the learner would discard a write that may be acknowledged");
}

#[test]
fn a_learner_reports_the_end_of_its_kept_writes() {
    let mut c = Server::start(2, log_with_a_tail(), None);
    c.turn(vec![short_view(2, 3, |view| {
        view.members = vec![A];
        view.learners = vec![C];
    })]);
    let reported = c.effects.iter().find_map(|effect| match effect {
        Effect::Send { message: Message { body: Body::CatchUp { last_kept, .. }, .. }, .. } => Some(*last_kept),
        _ => None,
    });
    assert_eq!(reported, Some(Seq(2)));
}

/// The second copy may have an earlier object that references the chunk. A scan would remove the chunk there, and not yet that object.
#[test]
fn a_short_view_collects_no_chunks() {
    let chunk = star_types::object::RunId::from(7).chunk_key(0, StarId(0), 1);
    let keeps_chunk = |bug| {
        let mut c = Server::start(2, log_with_a_tail(), None);
        c.node.config.bug = bug;
        let learns = short_view(2, 3, |view| {
            view.members = vec![A];
            view.learners = vec![C];
        });
        c.turn(vec![learns, from_leader(3, part(1, changes_up_to(5), chunk.as_str()), b"new")]);
        let leads = short_view(2, 4, |view| {
            view.members = vec![C];
            view.leader = C;
        });
        c.turn(vec![leads, Input::Control(Control::Lease { until: Time(u64::MAX) })]);
        (0..4).for_each(|delays| c.turn_at(Time::ZERO + c.node.config.garbage_delay * delays, vec![Input::Tick]));
        c.value(chunk.as_str()).is_some()
    };
    assert!(keeps_chunk(None));
    assert!(!keeps_chunk(Some(Bug::CatchUpDropsSecondCopy)), "the test detects the bug");
}
