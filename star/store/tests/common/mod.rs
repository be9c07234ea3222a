//! What the tests share: options, and values that say what they must be.
#![allow(dead_code, reason = "each test uses its part")]

use std::{
    io::{BufRead, BufReader},
    os::unix::process::ExitStatusExt,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use star_core::{
    Incarnation, Key, StarId, Time, Version,
    config::GroupAccess,
    object::{NewTrailer, ObjectInfo, Run},
    store::{Commit, Encoding, Hint, Store, StoredEncoding, prelude::*},
};
use star_objstore::{MappedStore, Options};

pub(crate) const STARS: u16 = 8;

pub(crate) fn options(path: &Path, capacity_bytes: u64) -> Options {
    Options {
        path: path.to_path_buf(),
        capacity_bytes,
        entries_max: None,
        stars: STARS,
        cluster: "test-cluster".into(),
        incarnation: Incarnation(1),
        group: GroupAccess::None,
        huge_pages: false,
    }
}

/// Lets readers answer for every star, for the whole test.
pub(crate) fn allow(store: &mut MappedStore) {
    (0..STARS).for_each(|star| store.set_serving(StarId(star), true));
    store.set_lease(Time(u64::MAX));
}

/// Returns whether this process has a mapping or a descriptor of the file that it opened at this path.
pub(crate) fn is_in_use(path: &Path) -> bool {
    let name = path.to_str().unwrap();
    let mut files = std::fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|fd| std::fs::read_link(fd.path()));
    files.any(|file| file.to_string_lossy().starts_with(name))
        || std::fs::read_to_string("/proc/self/maps").unwrap().contains(name)
}

pub(crate) fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The one right value of a key's version. Its length is part of what is checked.
pub(crate) fn value(key: &str, version: u64) -> Vec<u8> {
    let seed = mix(Key::new(key).hash() ^ version);
    let len = match seed % 20 {
        0 => 0,
        1..=13 => seed >> 32 & 255,
        14..=17 => seed >> 32 & 4095,
        18 => 4096 + (seed >> 32 & 16_383),
        _ => 16_384 + (seed >> 32 & 65_535),
    };
    (0..len.div_ceil(8)).flat_map(|i| mix(seed.wrapping_add(i)).to_le_bytes()).take(len as usize).collect()
}

/// One whole write, the way a server does it. False, and nothing changed, if there is no room.
pub(crate) fn set(store: &mut impl Store, key: &Key, version: u64, value: &[u8]) -> bool {
    let Ok(place) = store.place(key, Encoding::Raw, value.len()) else { return false };
    let half = value.len() / 3;
    store.fill(place, 0, &value[..half]);
    store.fill(place, half, &value[half..]);
    if store.mark_dirty(key, Hint::default()).is_err() {
        store.discard(place);
        return false;
    }
    store.publish(Commit::new(key, place, Version(version)));
    true
}

/// Writes `data` with a trailer.
pub(crate) fn set_extended(store: &mut impl Store, key: &Key, data: &[u8], info: ObjectInfo, runs: Vec<Run>) {
    let version = info.version;
    let place = store.place_value(key, StoredEncoding::Extended, &NewTrailer::new(info, runs).append_to(data)).unwrap();
    store.publish(Commit::new(key, place, version));
}

/// The keys of a run's chunks.
pub(crate) fn chunk_keys(key: &Key, run: Run) -> impl Iterator<Item = Key> {
    (0..run.chunks() as u32).map(move |index| run.id.chunk_key(index, key.star(STARS), STARS))
}

/// Writes the chunks of `value` for an object of `key`.
pub(crate) fn set_chunks(store: &mut impl Store, key: &Key, id: u128, value: &[u8], chunk_bytes: usize) -> Run {
    let run = Run::new(id.into(), value.len() as u64, chunk_bytes as u32);
    chunk_keys(key, run).zip(value.chunks(chunk_bytes)).for_each(|(key, chunk)| assert!(set(store, &key, 1, chunk)));
    run
}

/// Writes an object that consists of `runs`.
pub(crate) fn set_head(store: &mut impl Store, key: &Key, version: u64, runs: Vec<Run>) {
    let size = runs.iter().map(|run| run.bytes).sum();
    set_extended(store, key, &[], ObjectInfo::plain(Version(version), size, Encoding::Raw), runs);
}

/// Bytes that differ with `seed` and do not repeat.
pub(crate) fn pattern(seed: u64, bytes: usize) -> Vec<u8> {
    (0..bytes.div_ceil(8) as u64).flat_map(|at| mix(seed << 40 | at).to_le_bytes()).take(bytes).collect()
}

pub(crate) fn delete(store: &mut impl Store, key: &Key) {
    if store.get(key).object.is_some() {
        store.mark_dirty(key, Hint::default()).unwrap();
        store.remove(key, false);
    }
}

/// Starts a child process, waits until it prints `started` to stderr, and kills it after `delay`. Fails if it exits by itself.
pub(crate) fn kill_after(child: &mut Command, delay: Duration) {
    let mut child = child.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
    let first = lines.next();
    #[allow(clippy::disallowed_methods, reason = "the kill must hit an arbitrary moment")]
    std::thread::sleep(delay);
    child.kill().unwrap();
    let (status, rest) = (child.wait().unwrap(), lines.collect::<Vec<_>>());
    assert_eq!(first.as_deref(), Some("started"), "the child did not start its work: {rest:?}");
    assert_eq!(status.signal(), Some(libc::SIGKILL), "the child ended by itself: {rest:?}");
}
