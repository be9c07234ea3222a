//! Writes format 4.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, Write},
};

use star_core::{
    object::{ObjectInfo, is_system},
    session::random_number,
};
use star_s3::restore::{content_of_copy, stored_etag};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::{
    MAGIC, ObjectHeader, Origin,
    frame::{Body, FRAME_BYTES_MAX, Place, Shared},
    value::{block_checksum, rest_of_block},
};

/// The size from which a list of keys is closed.
const KEY_LIST_BYTES: usize = 32 << 10;
/// The least distance between a record and the copy of its key, except at the end of the file. A smaller hole leaves one of them.
const KEY_LIST_DISTANCE: u64 = 4 << 20;

/// A smaller value is not worth the memory for a reference.
const SHARED_BYTES_MIN: u64 = 1 << 10;

/// Identifies the bytes of a version, by the key of its content and by its description.
fn content_id(key: &str, info: &ObjectInfo) -> u128 {
    xxh3_128(format!("{key:?} {} {:?}", info.size, stored_etag(info)).as_bytes())
}

/// A streaming writer of a backup. It never seeks, so the output may be a pipe.
pub struct Writer<W> {
    out: W,
    /// The place of the next frame.
    next: Place,
    /// The place of the current object, the size of its value, and how much of that is written.
    object: Place,
    size: u64,
    written: u64,
    /// The hash of the current block so far.
    block: Xxh3,
    /// The objects that are copies of versions whose contents are still to come, by [`content_id`], and the id of the current one.
    copies: BTreeMap<u128, Shared>,
    copy: Option<u128>,
    /// The keys of the latest records, and their encoded size.
    keys: Vec<String>,
    keys_bytes: usize,
    /// Closed lists of keys, each with the offset from which it may be written.
    key_lists: VecDeque<(u64, Body)>,
}

impl<W: Write> Writer<W> {
    /// Writes the start of a backup.
    pub fn new(out: W) -> io::Result<Self> {
        Self::with_id(out, random_number())
    }

    /// Like [`Self::new`], for a backup of a running cluster.
    pub(crate) fn with_origin(out: W, origin: Origin) -> io::Result<Self> {
        Self::start(out, random_number(), Some(origin))
    }

    /// Like [`Self::new`], for tests that need the same bytes each time. No stored value may hold a backup with this id.
    pub fn with_id(out: W, file_id: u64) -> io::Result<Self> {
        Self::start(out, file_id, None)
    }

    fn start(out: W, file_id: u64, origin: Option<Origin>) -> io::Result<Self> {
        let next = Place { file_id, offset: 0, records: 0 };
        let mut writer = Self {
            out,
            next,
            object: next,
            size: 0,
            written: 0,
            block: Xxh3::new(),
            copies: BTreeMap::new(),
            copy: None,
            keys: Vec::new(),
            keys_bytes: 0,
            key_lists: VecDeque::new(),
        };
        writer.write(&MAGIC)?;
        writer.write_frame(&Body::Start(origin))?;
        Ok(writer)
    }

    pub(crate) fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// Begins an object. The caller must then append its whole value, or abandon it.
    pub fn begin(&mut self, key: &str, info: &ObjectInfo) -> io::Result<()> {
        self.object = self.write_record(key, &Body::Object(ObjectHeader::new(key.to_owned(), info.clone())))?;
        self.size = info.size;
        self.written = 0;
        self.copy =
            content_of_copy(key, info).filter(|_| info.size >= SHARED_BYTES_MIN).map(|key| content_id(&key, info));
        self.copies.extend(self.copy.map(|id| (id, Shared { frame: self.object.offset, value: self.next.offset })));
        Ok(())
    }

    /// Adds the content of a version as a reference, if an earlier object was its copy. Returns whether it has done so.
    pub(crate) fn refer(&mut self, key: &str, info: &ObjectInfo) -> io::Result<bool> {
        let may_be_shared = is_system(key) && info.size >= SHARED_BYTES_MIN;
        let Some(shared) = may_be_shared.then(|| self.copies.remove(&content_id(key, info))).flatten() else {
            return Ok(false);
        };
        self.write_record(key, &Body::Reference(ObjectHeader::new(key.to_owned(), info.clone()), shared)).map(|_| true)
    }

    /// Writes the next bytes of the current value.
    pub fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        if bytes.len() as u64 > self.size - self.written {
            return Err(io::Error::other("a value is longer than its recorded size"));
        }
        while !bytes.is_empty() {
            let space = rest_of_block(self.written, self.size);
            let (now, rest) = bytes.split_at(space.min(bytes.len()));
            self.write_value(now)?;
            if now.len() == space {
                let checksum = self.end_block();
                self.write(&checksum.to_le_bytes())?;
            }
            self.written += now.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    /// Ends an incomplete object, so that readers skip it. A pipe cannot take back what was written.
    pub fn abandon(&mut self) -> io::Result<()> {
        if self.written == self.size {
            return Err(io::Error::other("a complete object cannot be abandoned"));
        }
        if let Some(id) = self.copy {
            self.copies.remove(&id);
        }
        self.write_value(&vec![0; rest_of_block(self.written, self.size)])?;
        let checksum = self.end_block();
        self.written = self.size;
        self.write(&(!checksum).to_le_bytes())
    }

    /// Records that the backup lacks an object. `reason` follows "because" in messages.
    pub fn omit(&mut self, key: &str, reason: &str) -> io::Result<()> {
        self.write_record(key, &Body::Omitted { key: key.to_owned(), reason: reason.to_owned() }).map(drop)
    }

    /// Records that the backup may lack objects whose keys are unknown. `reason` follows "because" in messages.
    pub fn gap(&mut self, reason: &str) -> io::Result<()> {
        self.write_record("", &Body::Gap(reason.to_owned())).map(drop)
    }

    /// Writes the end. A reader reports a file without it as truncated.
    pub fn finish(mut self) -> io::Result<W> {
        self.check_complete()?;
        self.close_key_list();
        self.write_key_lists(u64::MAX)?;
        self.write_frame(&Body::End)?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn check_complete(&self) -> io::Result<()> {
        if self.written == self.size {
            Ok(())
        } else {
            Err(io::Error::other("a value is shorter than its recorded size"))
        }
    }

    fn write_record(&mut self, key: &str, body: &Body) -> io::Result<Place> {
        self.check_complete()?;
        if self.keys_bytes >= KEY_LIST_BYTES {
            self.close_key_list();
        }
        self.write_key_lists(self.next.offset)?;
        let place = self.next;
        self.write_frame(body)?;
        self.next.records += 1;
        self.keys.push(key.to_owned());
        self.keys_bytes += size_of::<u32>() + key.len();
        Ok(place)
    }

    fn close_key_list(&mut self) {
        let keys = std::mem::take(&mut self.keys);
        self.keys_bytes = 0;
        let first_record = self.next.records - keys.len() as u64;
        self.key_lists.push_back((self.next.offset + KEY_LIST_DISTANCE, Body::Keys { first_record, keys }));
    }

    /// Writes the lists that are due at `offset`.
    fn write_key_lists(&mut self, offset: u64) -> io::Result<()> {
        while let Some((_, list)) = self.key_lists.pop_front_if(|(due, _)| *due <= offset) {
            self.write_frame(&list)?;
        }
        Ok(())
    }

    fn write_frame(&mut self, body: &Body) -> io::Result<()> {
        let frame = body.encode(self.next);
        if frame.len() > FRAME_BYTES_MAX {
            return Err(io::Error::other("a key or its attributes are too long for a backup"));
        }
        self.write(&frame)
    }

    fn write_value(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.block.update(bytes);
        self.write(bytes)
    }

    /// Returns the checksum of the block that `written` points into.
    fn end_block(&mut self) -> u64 {
        let hash = self.block.digest();
        self.block.reset();
        block_checksum(hash, self.object, self.written)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.next.offset += bytes.len() as u64;
        self.out.write_all(bytes)
    }
}
