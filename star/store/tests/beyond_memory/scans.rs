//! Tests which values stay in memory: a scan evicts no hot ones, short ranges load nothing, and replaced chunks leave at once.

use std::{fs::OpenOptions, ops::Range, os::unix::fs::FileExt, thread::sleep, time::Duration};

use star_core::{
    Key,
    store::{ValueFault, prelude::*},
};
use star_objstore::{Answer, Evicted, Reader};

use crate::{
    beyond_memory::server::{CAPACITY_BYTES, Server, VALUE_BYTES, value},
    common,
};

const STORE_VALUES: usize = CAPACITY_BYTES as usize / VALUE_BYTES;

/// Reads as a local client does. The server learns nothing of a value that is in the mapped store.
fn read(server: &mut Server, reader: &Reader, key: &str) {
    if !matches!(reader.get(&Key::new(key), &mut Vec::new()), Answer::Found { .. }) {
        server.read(key);
        server.end_turn();
    }
}

#[test]
fn scans_of_three_times_the_store_leave_a_hot_set_of_half_of_it() {
    let hot: Vec<String> = (0..STORE_VALUES / 2).map(|number| format!("hot-{number}")).collect();
    for is_hot_set_written_last in [false, true] {
        let mut server = Server::new();
        let reader = Reader::open(server.store.path()).unwrap();
        server.fill(if is_hot_set_written_last { 3 * STORE_VALUES } else { 0 }, 1);
        for key in &hot {
            server.set(key, 1);
            server.end_turn();
        }
        server.fill(if is_hot_set_written_last { 0 } else { 3 * STORE_VALUES }, 1);
        hot.iter().chain(&hot).for_each(|key| read(&mut server, &reader, key));
        for _ in 0..2 {
            (0..3 * STORE_VALUES).for_each(|number| read(&mut server, &reader, &format!("key-{number}")));
        }
        let in_memory = hot.iter().filter(|key| reader.evicted(&Key::new(key.as_str())).is_none()).count();
        assert!(in_memory * 100 >= hot.len() * 80, "{in_memory} of {}; {is_hot_set_written_last}", hot.len());
    }
}

fn read_range(server: &mut Server, key: &Key, range: Range<usize>) -> Result<Vec<u8>, ValueFault> {
    loop {
        if let Some(bytes) = server.store.fetch_range(key, range.clone()) {
            return Ok(bytes.to_vec());
        }
        server.store.value_fault(key).map_or(Ok(()), Err)?;
        sleep(Duration::from_micros(50));
        server.store.take_fetched();
    }
}

/// Returns a full store whose value `large` is evicted.
fn with_evicted_value(bytes: usize) -> (Server, Reader) {
    let mut server = Server::new();
    assert!(server.try_set("large", 1, bytes));
    server.fill(3 * STORE_VALUES, 1);
    let reader = Reader::open(server.store.path()).unwrap();
    (server, reader)
}

#[test]
fn ranges_of_an_evicted_value_load_it_only_when_it_is_read_more_than_once() {
    let bytes = (1 << 20) + 777;
    let (mut server, reader) = with_evicted_value(bytes);
    let key = Key::new("large");
    let whole = value("large", 1, bytes);
    for is_evicted in [true, false] {
        for start in (0..bytes).step_by(50_001) {
            let range = start..bytes.min(start + 50_001);
            assert!(read_range(&mut server, &key, range.clone()).unwrap() == whole[range]);
        }
        assert_eq!(matches!(reader.evicted(&key), Some(Evicted::Value)), is_evicted);
    }
}

#[test]
fn a_range_is_not_served_from_a_block_that_was_damaged_after_the_first_read() {
    let (mut server, _) = with_evicted_value(1 << 20);
    let key = Key::new("large");
    read_range(&mut server, &key, 0..100).unwrap();
    let is_its_file =
        |path: &&std::path::PathBuf| std::fs::read(path).unwrap().windows(9).any(|bytes| bytes == b"<large 1>");
    let files = server.state.files("values-");
    let file = OpenOptions::new().write(true).open(files.iter().find(is_its_file).unwrap()).unwrap();
    file.write_all_at(b"damage", 600_000).unwrap();
    assert_eq!(read_range(&mut server, &key, 500_000..700_000), Err(ValueFault::Damaged));
}

#[test]
fn the_chunks_of_a_replaced_object_leave_memory_unless_they_are_pinned_and_stay_readable() {
    for is_pinned in [false, true] {
        let mut server = Server::new();
        let reader = Reader::open(server.store.path()).unwrap();
        let key = Key::new("checkpoint");
        let bytes = common::pattern(1, 2 << 20);
        let run = common::set_chunks(&mut server.store, &key, 1, &bytes, 256 << 10);
        common::set_head(&mut server.store, &key, 1, vec![run]);
        let chunks: Vec<Key> = common::chunk_keys(&key, run).collect();
        assert!(chunks.iter().all(|chunk| server.store.log_object(chunk).is_some()));
        server.set("logged", 1);
        server.end_turn();
        assert!(server.store.wait_for_journal(Duration::from_mins(1)));

        let held = is_pinned.then(|| reader.get_ref(&key).unwrap().unwrap());
        common::set_head(&mut server.store, &key, 2, Vec::new());
        server.end_turn();
        assert_eq!(server.store.usage().used_bytes > 1 << 20, is_pinned);
        assert!(held.is_none_or(|held| *held == *bytes));
        assert!(read_range(&mut server, &chunks[1], 0..256 << 10).unwrap() == bytes[256 << 10..512 << 10]);
    }
}

/// Returns the bytes that this process has requested from files so far.
fn bytes_read() -> usize {
    let counters = std::fs::read_to_string("/proc/self/io").unwrap();
    counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap()
}

#[test]
fn the_first_range_after_a_restart_reads_only_its_blocks() {
    let bytes = 2 << 20;
    let (server, _) = with_evicted_value(bytes);
    let mut server = server.stop().start();
    let whole = value("large", 1, bytes);
    // Other tests may share the process, and only ever add to the counter.
    let mut least = usize::MAX;
    for start in [(1 << 20) - 2_000, 0, bytes - 4_096].into_iter().cycle().take(30) {
        let before = bytes_read();
        assert!(read_range(&mut server, &Key::new("large"), start..start + 4_096).unwrap() == whole[start..][..4_096]);
        least = least.min(bytes_read() - before);
        if least <= 128 << 10 {
            return;
        }
        server = server.stop().start();
    }
    panic!("a range of 4 KiB has read {least} bytes");
}

#[test]
fn a_value_without_block_checksums_is_verified_whole_for_its_first_range() {
    let bytes = 1 << 20;
    let (server, _) = with_evicted_value(bytes);
    let stopped = server.stop();
    let start_of_value =
        |path: &std::path::Path| std::fs::read(path).unwrap().windows(9).position(|bytes| bytes == b"<large 1>");
    let (path, at) =
        stopped.files("values-").into_iter().find_map(|path| Some((path.clone(), start_of_value(&path)?))).unwrap();
    // The block checksums follow the value.
    OpenOptions::new().write(true).open(path).unwrap().write_all_at(&[7; 256], (at + bytes) as u64).unwrap();
    let mut server = stopped.start();
    for start in [500_000, 0] {
        let range = start..start + 100;
        assert!(read_range(&mut server, &Key::new("large"), range.clone()).unwrap() == value("large", 1, bytes)[range]);
    }
}
