//! Members whose round trip takes longer than the timeout of a heartbeat.

use std::time::Duration;

use bytes::Bytes;
use star_control::{CasOutcome, Revision, embedded::ClusterTimes};
use star_raft::RaftTimes;

use crate::support::{Cluster, Transport, client_times, patient_times, revision, set_for_sure};

#[tokio::test]
async fn writes_and_reads_succeed_and_a_restarted_member_catches_up() {
    let heartbeat = Duration::from_millis(20);
    let mut cluster = Cluster::start(3, Transport::Wires, RaftTimes { heartbeat, ..patient_times() }).await;
    cluster.wires.set_delay(heartbeat * 2);
    let plane = cluster.client_with(ClusterTimes { late: Duration::from_secs(2), ..client_times() });
    let value = Bytes::from_static(b"value");

    // Each write needs the member that missed the write before.
    for written in 0..3 {
        let stopped = usize::try_from(written).expect("an index");
        cluster.stop(stopped);
        assert_eq!(set_for_sure(&plane, "key", written, &value).await, CasOutcome::Done(Revision(written + 1)));
        assert_eq!(revision(&plane, "key").await, written + 1);
        cluster.restart(stopped).await;
    }
}
