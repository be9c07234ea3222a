//! Tests of the merge of damaged snapshots: server c and server a have holes in theirs, and the star has no members.

use super::*;
use crate::{MergeBug, SnapshotObject, SnapshotPart};

/// Server c's disk after these writes. A key that begins with `-` is deleted, and `!` takes a snapshot.
struct History {
    disk: Vec<Vec<u8>>,
    /// Each snapshot, with the first batch that its replay needs.
    snapshots: Vec<(Snapshot, usize)>,
    writes: u64,
}

impl History {
    fn of(steps: &str) -> Self {
        let mut c = Server::start(1, Vec::new(), None);
        c.turn(vec![state(1, 1, ALL, |_| {}), from_leader(1, Body::Install { from: Seq(0), stamps: Vec::new() }, b"")]);
        let mut snapshots = Vec::new();
        let mut writes = 0;
        for step in steps.split(' ') {
            if step == "!" {
                let first = c.disk.len();
                c.node.store_mut().want_snapshot(StarId(0));
                c.turn(Vec::new());
                snapshots.push((c.node.store_mut().take_snapshots().remove(0), first));
                continue;
            }
            writes += 1;
            let (mut head, mut stamp) = write(writes);
            head.key = Key::new(step.trim_start_matches('-'));
            stamp.outcome = Outcome::Written(Version(writes));
            if step.starts_with('-') {
                head.operation = Operation::Delete;
                head.value_bytes = 0;
            }
            let value = &b"value"[..head.value_bytes as usize];
            c.turn(vec![from(A, 1, Body::Write(head), value), stamp_from_leader(Seq(writes), stamp)]);
            c.turn(vec![commit(writes)]);
        }
        Self { disk: c.disk, snapshots, writes }
    }

    /// Starts a server with this log and what is readable of a snapshot: its keys in the order of the file, with `_` for a hole.
    /// A file that begins with a hole lacks its state.
    fn start(&self, me: ServerId, (snapshot, file): (usize, &str), log_from: usize, bug: Option<MergeBug>) -> Server {
        let config = NodeConfig { is_durable: true, merge_bug: bug, ..NodeConfig::new(me, "", Incarnation(2), 1) };
        let log =
            [None].into_iter().chain(self.disk[self.snapshots[log_from].1..].iter().map(|batch| Some(&batch[..])));
        let (mut node, _) =
            StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), [].into_iter(), log)
                .expect("the journal is readable");
        let Snapshot { state, objects, .. } = &self.snapshots[snapshot].0;
        let part = |name: &str| {
            let key = name.trim_end_matches('+');
            let Some((key, encoding, version, value)) = objects.iter().find(|object| object.0.as_str() == key) else {
                return SnapshotPart::Hole;
            };
            let object = SnapshotObject::inline(key.clone(), *version, *encoding, value);
            SnapshotPart::Object(if name.ends_with('+') { object.scanned() } else { object })
        };
        let state = (!file.starts_with('_')).then_some(&state[..]);
        node.add_damaged_snapshot(StarId(0), state, log_from <= snapshot, file.split(' ').map(part).collect())
            .expect("no value is referenced");
        Server { node, effects: Vec::new(), disk: Vec::new() }
    }

    /// The star has no members, and its log ended with the last write.
    fn lost(&self) -> Input<Message, Control> {
        state(2, 5, [&[], &[], &[]], |state| {
            let held = Held {
                end: Some(LogEnd::new(Epoch(1), Seq(self.writes), Seq(self.writes))),
                is_exact: true,
                ..Held::default()
            };
            state.servers[0].incarnation = Incarnation(2);
            state.servers[2].held.insert(StarId(0), held);
            state.stars[0].last_holders = vec![C];
        })
    }

    /// Lets a and c exchange what they have. Each has the log from its own snapshot on, or from `log_from`. Returns c.
    fn exchange(&self, a: (usize, &str), c: (usize, &str), log_from: usize, bug: Option<MergeBug>) -> Server {
        let mut a = self.start(A, a, a.0.max(log_from), bug);
        let mut c = self.start(C, c, c.0.max(log_from), bug);
        a.turn(vec![self.lost()]);
        c.turn(vec![self.lost()]);
        let deliver = |sender: &mut Server, id, receiver: &mut Server| {
            let sent = sender.sent().into_iter().filter(|(to, ..)| *to != B);
            receiver.turn(sent.map(|(_, body, tail)| from(id, 5, body, &tail)).chain([Input::Tick]).collect());
        };
        for _ in 0..12 {
            deliver(&mut a, A, &mut c);
            deliver(&mut c, C, &mut a);
        }
        c
    }

    /// Returns the keys with which c offers to resume the star, each with its version. `None` if it has no complete copy.
    fn merged(&self, a: (usize, &str), c: (usize, &str), log_from: usize, bug: Option<MergeBug>) -> Option<String> {
        let mut c = self.exchange(a, c, log_from, bug);
        c.node.store_mut().finish_requested_snapshot(StarId(0));
        c.turn(vec![Input::Tick]);
        let claim = c.node.offers().first()?.claim?;
        (claim.whole && claim.committed == Seq(self.writes)).then(|| {
            c.turn(vec![resumes_at(self.writes)]);
            objects(&c)
        })
    }
}

fn objects(server: &Server) -> String {
    let objects = server.node.store().objects().map(|(key, version, _)| format!("{}{}", key.as_str(), version.0));
    objects.collect::<Vec<_>>().join(" ")
}

#[test]
fn snapshots_of_different_seqs_fill_each_others_holes() {
    let history = History::of("a b c d e f g ! -b f h ! -g a");
    let all = Some("a12 c3 d4 e5 f9 h10".to_owned());
    assert_eq!(history.merged((0, "a b c d _ g"), (1, "a _ d e f g h"), 0, None), all);
    assert_eq!(history.merged((1, "a c d _"), (0, "a _ d e f g"), 0, None), all);
    assert_eq!(
        history.merged((0, "_ d e f g"), (1, "a c d _"), 0, None),
        all,
        "the log dates a snapshot without its state"
    );
}

#[test]
fn a_common_hole_blocks_the_star() {
    let history = History::of("a b c d e !");
    let merged = |bug| history.merged((0, "a b _ e"), (0, "a _ d e"), 0, bug);
    assert!(
        merged(Some(MergeBug::CommonHoleIgnored)).is_some_and(|keys| !keys.contains('c')),
        "the test detects the planted bug"
    );
    assert_eq!(merged(None), None);
}

#[test]
fn a_snapshot_counts_only_with_all_later_writes() {
    let history = History::of("a b c d e ! -b !");
    let merged = |bug| history.merged((0, "a b c d _"), (1, "a _ d e"), 1, bug);
    assert!(
        merged(Some(MergeBug::OutdatedSnapshotMerged)).is_some_and(|keys| keys.contains('b')),
        "the test detects the planted bug"
    );
    assert_eq!(merged(None), None);
}

#[test]
fn an_object_that_was_copied_early_does_not_hide_a_hole() {
    let history = History::of("a b c d e ! e");
    let merged = |bug| history.merged((0, "a b e _"), (0, "a _ d e"), 0, bug);
    assert_eq!(
        merged(Some(MergeBug::EarlyCopyTakenForScan)).as_deref(),
        Some("a1 b2 d4 e6"),
        "the test detects the planted bug"
    );
    assert_eq!(merged(None), None);
}

#[test]
fn objects_that_the_scan_has_marked_count_although_they_were_overwritten() {
    let history = History::of("a b c d ! a b c d");
    assert_eq!(history.merged((0, "a+ b+ c+ _"), (0, "a+ _ c+ d+"), 0, None).as_deref(), Some("a5 b6 c7 d8"));
}

#[test]
fn with_consent_the_latest_readable_objects_are_kept_and_deleted_ones_are_not() {
    let history = History::of("a b c d e f g ! -b c ! -g");
    let mut c = history.exchange((0, "a b c d _ g"), (1, "a c _ f g"), 1, None);
    c.turn(vec![state(2, 6, [&[2], &[], &[]], |state| {
        let view = &mut state.stars[0];
        view.leader = C;
        view.resumed = Some(Resumed { epoch: Epoch(6), seq: Seq(0) });
        view.may_lack_writes = true;
    })]);
    assert_eq!(objects(&c), "a1 c9 d4 f6");
}
