//! Tests that the journal has the objects that a learner has stored from a part that did not fit as a whole.

use super::*;
use crate::CatchUpBug;

const TOO_LARGE_BYTES: usize = 2 << 20;

fn entry(key: &str, version: u64, value_bytes: usize) -> Changed {
    let object = ChangedObject {
        version: Version(version),
        encoding: StoredEncoding::Raw,
        modified: if value_bytes == 0 { Modified::NONE } else { time(1_000) },
        content: if value_bytes == 0 { Content::Kept } else { Content::Value { bytes: value_bytes as u32 } },
    };
    Changed { seq: Seq(0), key: Key::new(key), object: Some(object) }
}

/// Returns a reply to the first request of the scan, which covers all keys.
fn whole_scan(committed: u64, objects: Vec<Changed>, values: Vec<u8>) -> Input<Message, Control> {
    let changes = Changes {
        next: Since::Writes { after: Seq(0), objects_after: Seq(committed) },
        committed: Seq(committed),
        forgotten: Seq(0),
        version_floor: Version(0),
        objects,
        remembered: Vec::new(),
        evicted: Evicted::default(),
        log: None,
    };
    from_leader(2, Body::Changes { ask: 1, changes }, values.leak())
}

fn time(ms: u64) -> Modified {
    Modified::from_ms(ms).unwrap()
}

/// Server c has `k` from an earlier copy. It gets a part of which only `a` fits. Then `big` is deleted, and the repeated part has no
/// values, because c has offered both objects.
fn after_a_repeated_part(bug: Option<CatchUpBug>) -> Server {
    let mut c = with_a_partial_copy(None).restart(2, None);
    c.node.config.catch_up_bug = bug;
    let values = [&b"first"[..], &vec![7; TOO_LARGE_BYTES]].concat();
    let objects = vec![entry("a", 1, 5), entry("big", 1, TOO_LARGE_BYTES), entry("k", 7, 0)];
    c.turn(vec![view(2, 2, [&[0, 1], &[], &[2]]), whole_scan(70, objects, values)]);
    assert_eq!((c.value("a"), c.value("big")), (Some(&b"first"[..]), None));
    c.turn(vec![whole_scan(71, vec![entry("a", 1, 0), entry("k", 7, 0)], Vec::new())]);
    assert_eq!(c.node.replicas()[0].learner.objects_scanned(), None, "the scan has ended");
    c
}

#[test]
fn a_crash_keeps_the_objects_of_a_part_that_did_not_fit() {
    let with_bug = after_a_repeated_part(Some(CatchUpBug::StoredPrefixNotLogged)).restart(3, None);
    assert_eq!(with_bug.value("a"), None, "the test detects the planted bug");

    let c = after_a_repeated_part(None).restart(3, None);
    assert_eq!([c.value("a"), c.value("big"), c.value("k")], [Some(&b"first"[..]), None, Some(&b"new"[..])]);
    assert_eq!(c.node.store().header_of(&Key::new("a")).unwrap().modified, time(1_000));
}

/// The planted bug writes a journal of the kind that `migrate` detects.
#[test]
fn a_journal_without_a_kept_object_is_damaged_unless_the_loss_is_accepted() {
    let is_damaged = |bug, requires_kept_objects| {
        let disk = after_a_repeated_part(bug).disk;
        let config =
            NodeConfig { is_durable: true, requires_kept_objects, ..NodeConfig::new(C, "c", Incarnation(3), 1) };
        let batches = disk.iter().map(Vec::as_slice);
        let (node, found) =
            StarNode::try_recover(Time::ZERO, config, MemoryStore::new(1, 1 << 20), [].into_iter(), batches.map(Some))
                .unwrap();
        assert_eq!(node.lacks_kept_objects(), bug.is_some());
        assert!(node.store().look_up(&Key::new("k")).0.is_some());
        found.logs[&StarId(0)].is_damaged()
    };
    assert!(is_damaged(Some(CatchUpBug::StoredPrefixNotLogged), true));
    assert!(!is_damaged(Some(CatchUpBug::StoredPrefixNotLogged), false));
    assert!(!is_damaged(None, true));
}
