//! Tests that each pause point stops its background work in a real server, and that the work continues afterwards.

use std::{fs, ops::Range, path::PathBuf};

use serde_json::{Value, json};
use star::BlockingClient;
use star_test_support::{Cluster, PausePoint, Place, Signal, Wire, wait_until};

use crate::{client::connect, locate::all_values};

const SEGMENT_BYTES: usize = 256 << 10;
/// A value of this size is only in a value file.
const LARGE_BYTES: usize = star_core::store::REFERENCED_BYTES_MIN;

fn serve(place: &Place) -> Cluster {
    Cluster::serve_with(place, |_, command| _ = command.env("TEST_STAR_SEGMENT_BYTES", SEGMENT_BYTES.to_string()))
}

fn journal(place: &Place) -> PathBuf {
    place.path().join(".star/journal/test/a")
}

fn write(client: &BlockingClient, numbers: Range<usize>, bytes: usize) {
    let objects: Vec<_> = numbers.map(|number| (format!("key-{number}"), vec![number as u8; bytes].into())).collect();
    for batch in objects.chunks(100) {
        let batch: Vec<_> = batch.iter().map(|(key, value)| (key.as_str(), bytes::Bytes::clone(value))).collect();
        client.set_many(&batch).expect("it is written");
    }
}

fn status(place: &Place) -> Value {
    Wire::connect(&place.addrs[0]).ask(&json!({"type": "STATUS"}))["server"].clone()
}

#[test]
fn a_paused_warm_up_loads_no_value() {
    let place = Place::new(1);
    let mut server = serve(&place);
    write(&connect(&place), 0..16, LARGE_BYTES);
    server.stop_all(Signal::TERM);
    let values = all_values(&journal(&place));
    let third: Vec<_> = values.iter().filter(|value| value.key == "key-3").collect();
    assert!(third.len() == 1 && third[0].is_in("values-"), "{third:?}");
    assert!(third[0].read_start(usize::MAX) == vec![3; LARGE_BYTES]);

    let pause = PausePoint::new(place.path(), "warm-up");
    let _server = serve(&place);
    wait_until("the warm-up is paused", || pause.is_reached());
    let used_bytes = || status(&place)["store"]["used_bytes"].as_u64().expect("a number") as usize;
    assert!(used_bytes() < LARGE_BYTES);
    drop(pause);
    wait_until("all values are loaded", || used_bytes() >= 16 * LARGE_BYTES);
}

#[test]
fn a_paused_checkpoint_frees_no_log_file() {
    let place = Place::new(1).with_cluster("stars = 1");
    let pause = PausePoint::new(place.path(), "checkpoint");
    let _server = serve(&place);
    let client = connect(&place);
    wait_until("a snapshot is paused", || {
        write(&client, 0..100, 900);
        pause.is_reached()
    });
    write(&client, 0..100, 900);
    assert!(journal(&place).join("log-1").exists() && !journal(&place).join("star-0").exists());
    drop(pause);
    wait_until("the first log file is freed", || !journal(&place).join("log-1").exists());
}

#[test]
fn a_paused_compaction_moves_no_value() {
    let place = Place::new(1);
    let pause = PausePoint::new(place.path(), "value-compaction");
    let _server = serve(&place);
    let client = connect(&place);
    // Every value file keeps one live value, so only a compaction frees it.
    let mut live = 100..101;
    wait_until("a compaction is paused", || {
        write(&client, live.clone(), LARGE_BYTES);
        write(&client, 0..SEGMENT_BYTES / LARGE_BYTES - 1, LARGE_BYTES);
        live = live.end..live.end + 1;
        pause.is_reached()
    });
    let files = || {
        let names = fs::read_dir(journal(&place)).expect("a journal").flatten().map(|entry| entry.file_name());
        names.filter(|name| name.to_string_lossy().starts_with("values-")).count()
    };
    assert!(files() >= live.start - 100);
    drop(pause);
    wait_until("value files are merged", || files() < live.start - 100);
    assert!(client.get("key-100").expect("an answer").expect("an object").value == vec![100; LARGE_BYTES]);
}

#[test]
fn a_paused_compaction_merges_no_table() {
    let place = Place::new(1).with_cluster("stars = 1");
    place.edit_config("[store]\n", "[store]\nentries_max = 512\n");
    let pause = PausePoint::new(place.path(), "index-compaction");
    let _server = serve(&place);
    let client = connect(&place);
    let tables = || {
        let entries = fs::read_dir(journal(&place)).expect("a journal").flatten();
        entries.filter_map(|index| fs::read_dir(index.path().join("tables")).ok()).flatten().count()
    };
    // A compaction would begin at four tables, and a checkpoint would wait for it at twelve.
    let is_unmerged = (0..10_000).step_by(20).any(|first| {
        write(&client, first..first + 20, 10);
        tables() > 16
    });
    assert!(is_unmerged, "{} tables", tables());
    assert!(pause.is_reached());
    drop(pause);
    wait_until("the tables are merged", || tables() < 12);
}
