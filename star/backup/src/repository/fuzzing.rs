//! The parsers of a repository's names and files, for `lab/fuzz`. The first byte of an input selects the parser.

use std::{
    fmt::Debug,
    ops::Range,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use star_core::{
    Epoch, Version,
    object::{ObjectInfo, RunId as ChunkRunId},
    store::Encoding,
};

use super::{
    Cipher, Repository, decompress,
    format::{
        Blob, ChunkPlace, Content, Entry, Extent, Header, Note, Patch, RunRecord, Segment, StarHistory, Totals, decode,
        encode,
    },
    manifest::{Entries, rank},
    names::{PackName, RunFile, damaged_pack},
    pack::{PackBuilder, Packs, Table},
    storage::{FileInfo, Storage, StorageError},
};

const PARSERS: [fn(&[u8]) -> bool; 8] =
    [parse_name, parse_header, parse_record, parse_notes, parse_segment, parse_frame, parse_pack, parse_table];

const PACK_NAME: &str = "packs/2c/42-0f3a61c0-300.1000.7.00000001";
/// The blobs of the sample pack. The first three share a block, and one of them is removed.
const VALUES: [&[u8]; 4] = [b"one", b"", b"three", b"four"];

/// A key of 32 equal bytes. It is fixed, so that another process can decrypt the samples.
static CIPHER: LazyLock<Arc<Cipher>> = LazyLock::new(|| {
    let identity = format!("AGE-SECRET-KEY-PQ-1{}GFPQ0HGUHW", "GFPYYSJZ".repeat(6));
    Arc::new(Cipher::new(identity.parse().expect("the key is valid")))
});

/// Parses any input, and returns whether it was valid. Panics if a parser violates a property.
pub fn parse_untrusted(input: &[u8]) -> bool {
    input.split_first().is_some_and(|(parser, bytes)| PARSERS[usize::from(*parser) % PARSERS.len()](bytes))
}

/// Returns valid inputs for every parser.
pub fn samples() -> Vec<Vec<u8>> {
    let [one, _, three, four] = blobs();
    let star = StarHistory { founded: Epoch(1), resumed: Some(Epoch(2)), may_lack_writes: false, epoch: Epoch(3) };
    let header = Header {
        started_ms: 1 << 40,
        cluster: "test".into(),
        prefix: "a/".into(),
        process: Some(("boot".into(), 7)),
        stars: vec![star],
    };
    let segment = Segment {
        first: "a/1".into(),
        last: "a/3".into(),
        base: [one, three],
        patch: Some([four; 2]),
        has_chunks: true,
    };
    let record = RunRecord {
        header: header.clone(),
        ended_ms: 1 << 41,
        totals: Totals { objects: 2, has_matches: true, ..Totals::default() },
        gaps: vec!["shard 1 was not served".into()],
        site: Some(b"{}".to_vec()),
        highest_version: Version(9),
        last_record_ms: 1 << 39,
        segments: vec![segment],
        packs: vec![(one.pack, 1, 2)],
    };
    let run = ChunkRunId::from(1);
    let mut info = ObjectInfo::plain(Version(9), 8, Encoding::Raw);
    info.attributes.metadata.insert("owner".into(), "me".into());
    let extents = [
        Extent { chunks: Some(run), bytes: 3, blobs: [one].into() },
        Extent { chunks: None, bytes: 5, blobs: [three].into() },
    ];
    let entry = Entry { key: "a/1".into(), content: Content::Saved { info, extents: extents.into() } };
    let notes = vec![Note::Entry(entry.clone()), Note::Chunk(ChunkPlace { star: 0, run, run_bytes: 3, index: 0 }, one)];
    let patch: Patch = vec![("a/2".into(), None), ("a/3".into(), Some(entry.content.clone()))];
    let base = encode(&vec![entry, Entry { key: "a/2".into(), content: Content::Omitted("damaged".into()) }]);
    let names =
        [PACK_NAME, "runs/42-0f3a61c0.checkpoint.3", "runs/42-0f3a61c0.end.1", "damage/42-0f3a61c0-300.0000000a"];
    let frame =
        zstd::bulk::compress(&base.repeat(9), zstd::DEFAULT_COMPRESSION_LEVEL).expect("writes to memory do not fail");
    let of_parsers: [Vec<Vec<u8>>; PARSERS.len()] = [
        names.iter().map(|name| name.as_bytes().to_vec()).collect(),
        vec![encode(&header)],
        vec![encode(&record)],
        vec![encode(&notes)],
        vec![[base.clone(), encode(&patch)].concat(), base],
        vec![frame],
        vec![PACK.to_vec()],
        vec![CIPHER.decrypt(&table_label(), &PACK[4..blocks_range().start]).expect("the table is intact")],
    ];
    let with_parser =
        |(parser, inputs): (u8, Vec<Vec<u8>>)| inputs.into_iter().map(move |input| [vec![parser], input].concat());
    (0..).zip(of_parsers).flat_map(with_parser).collect()
}

fn parse_name(bytes: &[u8]) -> bool {
    let name = String::from_utf8_lossy(bytes);
    PackName::parse(&name).is_some() || RunFile::parse(&name).is_some() || damaged_pack(&name).is_some()
}

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let record: T = decode(bytes)?;
    assert_eq!(decode::<T>(&encode(&record)).as_ref(), Some(&record));
    Some(record)
}

fn parse_header(bytes: &[u8]) -> bool {
    round_trip::<Header>(bytes).is_some()
}

fn parse_record(bytes: &[u8]) -> bool {
    let Some(record) = round_trip::<RunRecord>(bytes) else { return false };
    for segment in record.segments.iter().filter(|segment| segment.may_have(&record.header.prefix)) {
        assert!(segment.flaw().may_lose_objects());
    }
    true
}

fn parse_notes(bytes: &[u8]) -> bool {
    let is_valid = |note: &Note| !matches!(note, Note::Entry(entry) if !entry.content.is_valid());
    round_trip::<Vec<Note>>(bytes).is_some_and(|notes| notes.iter().all(is_valid))
}

/// Parses a base, and the patch that may follow it.
fn parse_segment(bytes: &[u8]) -> bool {
    let Ok((_, patch)) = postcard::take_from_bytes::<Vec<Entry>>(bytes) else { return false };
    let base = &bytes[..bytes.len() - patch.len()];
    let Some(entries) = Entries::decode(base, Some(patch).filter(|patch| !patch.is_empty())) else { return false };
    let all: Vec<Entry> =
        entries.iter().map(|(key, content)| Entry { key: key.to_owned(), content: content.clone() }).collect();
    assert!(all.is_sorted_by(|one, next| rank(&one.key) < rank(&next.key)));
    assert!(all.iter().all(|entry| entries.get(&entry.key) == Some(&entry.content)));
    let again = Entries::decode(base, Some(&encode(&entries.patch_to(&all).0))).expect("the patch is valid");
    assert!(again.iter().eq(entries.iter()));
    true
}

fn parse_frame(bytes: &[u8]) -> bool {
    decompress(bytes, u64::MAX).is_some()
}

/// Reads a file as the sample pack. Whatever it returns must be right.
fn parse_pack(bytes: &[u8]) -> bool {
    let name = PackName { size: bytes.len() as u64, ..pack_name() };
    let storage = Arc::new(OneFile { name, bytes: Bytes::copy_from_slice(bytes) });
    let packs = Packs::new(&Repository { storage, cipher: Arc::clone(&CIPHER), locked_key: Vec::new().into() });
    let values = packs.read(&blobs()).expect("reads from memory do not fail");
    assert!(values.iter().zip(VALUES).all(|(value, expected)| value.as_deref().is_none_or(|value| value == expected)));
    let is_intact = packs.scan(name, |_, _| {}).expect("reads from memory do not fail");
    is_intact && values.iter().flatten().count() == 3
}

/// Encrypts a table and puts it into the sample pack, so that the input reaches the code behind the decryption.
fn parse_table(bytes: &[u8]) -> bool {
    let Some(table) = Table::decode(bytes, 0) else { return false };
    assert!((0.0..=1.0).contains(&table.dead_share(|number| number < 2)));
    assert_eq!(table.block_of(table.blob_count() as u32), None);
    let message = CIPHER.encrypt(&table_label(), bytes);
    let length = (message.len() as u32).to_le_bytes();
    parse_pack(&[&length[..], &message, &PACK[blocks_range()], &message, &length].concat())
}

fn pack_name() -> PackName {
    PackName::parse(PACK_NAME).expect("the name is valid")
}

fn table_label() -> String {
    format!("table {}", pack_name().id)
}

fn blobs() -> [Blob; VALUES.len()] {
    let pack = pack_name().id;
    std::array::from_fn(|number| Blob { pack, number: number as u32, digest: CIPHER.digest(VALUES[number]) })
}

static PACK: LazyLock<Bytes> = LazyLock::new(|| {
    let mut builder = PackBuilder::new(pack_name().id);
    for block in VALUES.chunks(3) {
        builder.add_block(&CIPHER, &block.concat(), block.iter().map(|value| value.len() as u32).collect());
    }
    builder.finish(&CIPHER).1
});

/// Returns the place of the sample pack's blocks.
fn blocks_range() -> Range<usize> {
    let start = 4 + u32::from_le_bytes(*PACK.first_chunk().expect("a pack begins with a length")) as usize;
    start..PACK.len() - start
}

/// A storage that has one pack, and cannot be changed.
struct OneFile {
    name: PackName,
    bytes: Bytes,
}

impl Storage for OneFile {
    fn location(&self) -> String {
        "memory".to_owned()
    }

    fn put(&self, name: &str, _: Bytes) -> Result<(), StorageError> {
        Err(StorageError(format!("cannot write {name}")))
    }

    fn get(&self, _: &str, range: Range<u64>) -> Result<Option<Bytes>, StorageError> {
        let within = |offset: u64| offset.min(self.name.size) as usize;
        Ok(Some(self.bytes.slice(within(range.start)..within(range.end))))
    }

    fn list(&self, _: &str, visit: &mut dyn FnMut(FileInfo) -> bool) -> Result<(), StorageError> {
        visit(FileInfo { name: self.name.to_string(), size: self.name.size, modified_ms: 0, stamp: 0 });
        Ok(())
    }

    fn delete(&self, name: &str) -> Result<(), StorageError> {
        Err(StorageError(format!("cannot remove {name}")))
    }
}
