//! Tests that a pass finds exactly the planted differences, while clients write.

use star_types::{
    protocol::{Hosted, Input},
    store::{Commit, Encoding, Hint, Modified},
};

use super::*;
use crate::test_cluster::Cluster;

const OBJECTS: u64 = 300;
/// No client writes it again.
const KEY: &str = "0-250";

fn cluster(servers: u16) -> Cluster {
    let mut cluster = Cluster::new(servers, |config| config.part_entries = 16);
    cluster.write(0, OBJECTS);
    cluster.deliver_all();
    cluster.send_deferred();
    cluster
}

/// Replaces or removes an object at one server, as a bug would.
fn plant(cluster: &mut Cluster, server: usize, key: &str, object: Option<(u64, &[u8])>) {
    let (store, key) = (cluster.nodes[server].store_mut(), &Key::new(key));
    let Some((version, value)) = object else { return store.remove(key, false) };
    let place = store.place_value(key, Encoding::Raw, value).expect("space");
    let hint = store.mark_dirty(key, Hint::default()).expect("space");
    store.publish(Commit { key, place, hint, version: Version(version), modified: Modified::NONE, dirty: false });
}

/// Runs a pass. A write begins after each message, so the members answer at different positions.
fn scrub(cluster: &mut Cluster) -> ScrubStatus {
    cluster.nodes[0].replicas[0].scrub.request();
    let status = |cluster: &Cluster| cluster.nodes[0].replicas[0].scrub.status(cluster.now, true);
    cluster.turn(0, vec![Input::Tick]);
    for step in 0.. {
        if !status(cluster).is_running {
            break;
        }
        assert!(step < 10_000, "the pass does not end");
        if step % 8 == 0 {
            cluster.write(step / 8 % 2, 1 + u64::from(step) % 200);
        }
        cluster.deliver(false);
    }
    cluster.tick();
    status(cluster)
}

fn outvoted(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.nodes.len()).filter(|id| !cluster.nodes[*id].copy_report().damaged_copies.is_empty()).collect()
}

#[test]
fn equal_replicas_show_no_difference_under_writes() {
    let mut cluster = cluster(3);
    let status = scrub(&mut cluster);
    assert_eq!((status.differences, outvoted(&cluster)), (0, vec![]));
    assert!(status.objects >= 100 && cluster.written > 2 * OBJECTS as usize, "{status:?}");
}

#[test]
fn a_member_that_lacks_or_alters_an_object_is_outvoted() {
    for server in 0..3 {
        for (object, version) in [(None, 0), (Some((1, &b"other"[..])), 1)] {
            let mut cluster = cluster(3);
            plant(&mut cluster, server, KEY, object);
            let status = scrub(&mut cluster);
            let versions = (0..3).map(|id| (ServerId(id as u16), Version(if id == server { version } else { 1 })));
            assert_eq!(status.examples, [(Key::new(KEY), versions.collect())]);
            assert_eq!(outvoted(&cluster), [server]);
            assert!(cluster.nodes[0].status().stars[0].scrub.as_ref().is_some_and(|own| own.examples.is_empty()));
        }
    }
}

#[test]
fn nothing_is_repaired_if_that_could_lose_an_object() {
    type Fault = fn(&mut Cluster);
    let faults: [(u16, Fault, u64); 4] = [
        (2, |cluster| plant(cluster, 1, KEY, None), 1),
        (3, |cluster| plant(cluster, 1, "only here", Some((1, b"v"))), 1),
        (3, |cluster| plant(cluster, 1, KEY, Some((2, b"newer"))), 1),
        (3, |cluster| [(1, KEY), (2, "0-299")].into_iter().for_each(|(id, key)| plant(cluster, id, key, None)), 2),
    ];
    for (number, (servers, fault, differences)) in faults.into_iter().enumerate() {
        let mut cluster = cluster(servers);
        fault(&mut cluster);
        let status = scrub(&mut cluster);
        assert_eq!((status.differences, status.outvoted, outvoted(&cluster)), (differences, None, vec![]), "{number}");
    }
}

#[test]
fn passes_begin_by_themselves_and_survive_lost_messages() {
    let mut cluster = cluster(3);
    plant(&mut cluster, 2, KEY, None);
    cluster.tick();
    cluster.now = cluster.now + Duration::from_mins(59);
    (0..500).for_each(|_| cluster.tick());
    assert_eq!(outvoted(&cluster), [0; 0]);
    cluster.now = cluster.now + Duration::from_mins(1);
    cluster.turn(0, vec![Input::Tick]);
    assert!(cluster.in_flight.drain(..).any(|(_, _, message)| matches!(message.body, Body::AskDigests { .. })));
    (0..500).for_each(|_| cluster.tick());
    assert_eq!(outvoted(&cluster), [2]);
}
