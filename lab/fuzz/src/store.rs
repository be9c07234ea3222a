//! The file of a mapped store, as a tool, a reader and a restarting server open it.

use std::{
    fs,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use star_core::{
    Incarnation, Key, StarId, Time, Version,
    note::Note,
    object::NewTrailer,
    store::{Commit, GroupAccess, StoredEncoding, prelude::*},
};
use star_objstore::{MappedStore, Options, Reader, StoreFile};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    cluster::STARS,
    image::{self, File},
    messages,
};

const CAPACITY_BYTES: usize = 1 << 20;
const KEYS: [&str; 9] = ["a", "b", "c", "d", "e", "f", "g", "described", "chunked"];

fn options(directory: &Path) -> Options {
    Options {
        path: directory.join("store"),
        capacity_bytes: CAPACITY_BYTES as u64,
        entries_max: Some(16),
        stars: STARS,
        cluster: "test".into(),
        incarnation: Incarnation(1),
        group: GroupAccess::None,
        huge_pages: false,
    }
}

/// Opens a store. If the first byte is odd, its checksums are corrected first. A server must remove all damaged blocks.
pub(crate) fn run(input: &[u8]) -> bool {
    let Some((flags, files)) = input.split_first() else { return false };
    let Some(mut file) = image::decode(files, 1, 2 * CAPACITY_BYTES).remove(&0) else { return false };
    if flags & 1 == 1 {
        correct_checksums(&mut file);
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let options = options(directory.path());
    write(&file, &options.path).expect("the directory is writable");
    if let Ok(file) = StoreFile::open(&options.path) {
        drop((file.stat(), file.verify()));
        file.dump(|_, _| true);
    }
    read(&options.path);
    let Ok((mut store, recovered)) = MappedStore::open(&options) else { return false };
    let verified = StoreFile::open(&options.path).expect("the store is valid").verify();
    // An object that lacks chunks stays. Only that kind of damage has a key.
    assert!(verified.damage.iter().all(|damage| damage.key.is_some()), "{verified:?}");
    serve(&mut store);
    read(&options.path);
    set(&mut store, &Key::new("a"), StoredEncoding::Raw, b"new");
    recovered.torn == 0 && recovered.objects > 0
}

fn write(file: &File, path: &Path) -> std::io::Result<()> {
    let out = fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
    out.set_len(file.bytes.len() as u64)?;
    file.extents.iter().try_for_each(|extent| out.write_all_at(&file.bytes[extent.clone()], extent.start as u64))
}

fn read(path: &Path) {
    let Ok(reader) = Reader::open(path) else { return };
    for key in KEYS.map(Key::new) {
        drop((reader.get(&key, &mut Vec::new()), reader.get_ref(&key)));
    }
    drop(reader.list(""));
}

fn serve(store: &mut MappedStore) {
    (0..STARS).for_each(|star| store.set_serving(StarId(star), true));
    store.set_lease(Time(u64::MAX));
}

fn set(store: &mut MappedStore, key: &Key, encoding: StoredEncoding, value: &[u8]) {
    if let Ok(place) = store.place_value(key, encoding, value) {
        store.publish(Commit::new(key, place, Version(3)));
    }
}

fn correct_checksums(file: &mut File) {
    if let Some(description) = file.slice(8, 13 * 8) {
        file.set_word(14 * 8, xxh3_64(description));
    }
    let mut next = file.bytes.len().saturating_sub(CAPACITY_BYTES);
    for at in file.offsets(16) {
        if at >= next {
            next = correct_block(file, at).unwrap_or(next);
        }
    }
}

/// Corrects the checksum of a block with a small value, and returns the block's end.
fn correct_block(file: &mut File, at: usize) -> Option<usize> {
    let shape = file.word(at)?;
    let version = file.word(at + 8)?;
    let key_bytes = shape >> 32 & 0xffff;
    let value_bytes = shape & 0xffff_ffff;
    let key = Key::new(str::from_utf8(file.slice(at + 24, key_bytes)?).ok().filter(|key| !key.is_empty())?);
    let value_at = at + 24 + key.len().next_multiple_of(8);
    let words = [shape, version, key.hash(), xxh3_64(file.slice(value_at, value_bytes)?)];
    file.set_word(at + 16, xxh3_64(words.map(u64::to_le_bytes).as_flattened()))?;
    Some(value_at + value_bytes as usize)
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let options = options(directory.path());
    let mut store = MappedStore::create(&options).expect("the directory is writable");
    KEYS[..7].iter().for_each(|key| set(&mut store, &Key::new(*key), StoredEncoding::Raw, b"value"));
    let described = NewTrailer::new(messages::info(), Vec::new()).append_to(b"value");
    set(&mut store, &Key::new("described"), StoredEncoding::Extended, &described);
    let chunked = Key::new("chunked");
    for run in messages::runs() {
        for (index, chunk) in (0..).zip(b"value"[..run.bytes as usize].chunks(run.chunk_bytes as usize)) {
            set(&mut store, &run.id.chunk_key(index, chunked.star(STARS), STARS), StoredEncoding::Raw, chunk);
        }
    }
    let head = NewTrailer::new(messages::info(), messages::runs()).append_to(&[]);
    set(&mut store, &chunked, StoredEncoding::Extended, &head);
    store.note(StarId(0), &Note { life: Incarnation(1), whole: true, ..Note::default() });
    serve(&mut store);
    let image = image::encode([(0, &fs::read(&options.path).expect("the store is readable")[..])]);
    [0, 1].map(|flags| [&[flags], &image[..]].concat()).into()
}
