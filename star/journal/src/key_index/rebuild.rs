//! Lets a tool open an index although some of its tables are missing or have lost their metadata. It changes only a
//! [mirror](super::manifest::mirror).

use std::{
    collections::VecDeque,
    fs,
    io::{self, Read, Write},
    ops::Bound,
    path::{Path, PathBuf},
    sync::Arc,
};

use lsm_tree::{
    Cache, Checksum, CompressionType, Slice, Table,
    table::{Scanner, Writer, block::BlockType},
};
use star_core::{Key, store::ValueFault};

use super::{IndexTree, KeyRange, Record, into_io, is_transient, manifest::TABLES, tag, tagged};
use crate::fs::if_found;

/// A table in the manifest: its id, and then its checksum and its sequence number.
type TableEntry = [u8; 33];

/// Tables whose keys ascend and do not overlap.
type Run = Vec<TableEntry>;

/// The manifest's section that lists the tables.
const TABLES_SECTION: &[u8] = b"tables";

/// The tables of an index, by level.
pub(super) struct TableList {
    directory: PathBuf,
    path: PathBuf,
    levels: Vec<Vec<Run>>,
}

impl TableList {
    /// Reads a manifest whose checksum was verified.
    pub(super) fn read(directory: &Path, number: u64) -> io::Result<Self> {
        let path = directory.join(format!("v{number}"));
        let archive = sfa::Reader::new(&path).map_err(io::Error::other)?;
        let mut section = archive.toc().section(TABLES_SECTION).ok_or(io::ErrorKind::InvalidData)?.buf_reader(&path)?;
        let [level_count] = read_array(&mut section)?;
        let mut levels = vec![Vec::new(); level_count.into()];
        for runs in &mut levels {
            let [run_count] = read_array(&mut section)?;
            for _ in 0..run_count {
                let table_count = u32::from_le_bytes(read_array(&mut section)?);
                runs.push((0..table_count).map(|_| read_array(&mut section)).collect::<io::Result<Run>>()?);
            }
        }
        Ok(Self { directory: directory.to_owned(), path: path.clone(), levels })
    }

    /// Replaces the file by one that lists only the current tables.
    fn write(&self) -> io::Result<()> {
        let mut output = io::Cursor::new(Vec::new());
        let mut archive = sfa::Writer::from_writer(&mut output);
        for section in sfa::Reader::new(&self.path).map_err(io::Error::other)?.toc().iter() {
            archive.start(section.name())?;
            if section.name() != TABLES_SECTION {
                io::copy(&mut section.reader(&self.path)?, &mut archive)?;
                continue;
            }
            archive.write_all(&[self.levels.len() as u8])?;
            for runs in &self.levels {
                archive.write_all(&[runs.len() as u8])?;
                for run in runs {
                    archive.write_all(&(run.len() as u32).to_le_bytes())?;
                    archive.write_all(run.as_flattened())?;
                }
            }
        }
        archive.finish().map_err(io::Error::other)?;
        fs::write(&self.path, output.into_inner())
    }

    fn path_of(&self, id: u64) -> PathBuf {
        self.directory.join(TABLES).join(id.to_string())
    }

    /// Returns the ids of the tables that cannot be opened.
    pub(super) fn damaged_tables(&self) -> io::Result<Vec<u64>> {
        let mut damaged = Vec::new();
        for id in self.levels.iter().flatten().flatten().map(id_of) {
            if keys_of(&self.path_of(id))?.is_none() {
                damaged.push(id);
            }
        }
        Ok(damaged)
    }

    /// Writes these tables again from their data blocks, and omits those without any. Returns the ranges of the tree's keys whose
    /// entries may be lost.
    pub(super) fn rebuild(mut self, damaged: &[u64]) -> io::Result<Vec<KeyRange>> {
        let mut lost = Vec::new();
        let mut levels = std::mem::take(&mut self.levels);
        for runs in &mut levels {
            for run in runs.iter_mut() {
                *run = self.rebuild_run(run, damaged, &mut lost)?;
            }
            runs.retain(|run| !run.is_empty());
        }
        self.levels = levels;
        self.write().map(|()| lost)
    }

    /// Returns the tables that remain. What a table has lost lies between the readable keys before and after it.
    fn rebuild_run(&self, run: &Run, damaged: &[u64], lost: &mut Vec<KeyRange>) -> io::Result<Run> {
        let mut remaining = Run::new();
        let mut position = Vec::new();
        let mut lost_from = None;
        for entry in run {
            let id = id_of(entry);
            let path = self.path_of(id);
            let is_complete = !damaged.contains(&id) || rebuild_table(&path, id)?;
            if let Some(keys) = keys_of(&path)? {
                lost.extend(lost_from.take().map(|start| KeyRange { start, end: keys.min().to_vec() }));
                position = [&keys.max()[..], &[0]].concat();
                remaining.push(*entry);
            }
            if !is_complete {
                lost_from.get_or_insert_with(|| position.clone());
            }
        }
        lost.extend(lost_from.map(|start| KeyRange { start, end: vec![u8::MAX] }));
        Ok(remaining)
    }
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

fn id_of(entry: &TableEntry) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| entry[index]))
}

/// Returns `None` for an error that shows damage.
fn unless_damaged<T>(result: lsm_tree::Result<T>) -> io::Result<Option<T>> {
    match result.map_err(into_io) {
        Err(error) if is_transient(&error) => Err(error),
        result => Ok(result.ok()),
    }
}

/// Returns a table's first and last key; `None` if it cannot be opened.
fn keys_of(path: &Path) -> io::Result<Option<lsm_tree::KeyRange>> {
    let cache = Arc::new(Cache::with_capacity_bytes(0));
    let table = Table::recover(path.to_owned(), Checksum::from_raw(0), 0, 0, cache, None, false, false);
    Ok(unless_damaged(table)?.map(|table| table.metadata.key_range.clone()))
}

/// Replaces the link to a table by a table with its entries up to the first unreadable block. Returns whether those are all.
fn rebuild_table(link: &Path, id: u64) -> io::Result<bool> {
    let scanner = unless_damaged(Scanner::new(link, usize::MAX, CompressionType::None, 0))?;
    if_found(fs::remove_file(link))?;
    let Some(scanner) = scanner else { return Ok(false) };
    let writer = Writer::new(link.to_owned(), id, 0).map_err(into_io)?;
    let mut writer = writer.use_partitioned_index().use_partitioned_filter();
    let mut is_complete = false;
    for entry in scanner {
        // An intact block of the table's index follows its last data block.
        is_complete =
            matches!(entry, Err(lsm_tree::Error::InvalidTag(("BlockType", tag))) if tag == u8::from(BlockType::Index));
        let Some(entry) = unless_damaged(entry)? else { break };
        writer.write(entry).map_err(into_io)?;
    }
    writer.finish().map_err(into_io)?;
    Ok(is_complete)
}

// Reads what is intact of a damaged key index, for tools.

/// A scan tries to continue at this many of the first keys after a damaged block.
const FIRST_KEYS_TRIED: usize = 16;

/// Visits the objects of a range in order, and returns the parts that the scan has skipped.
pub(super) fn scan_around_damage(
    index: &IndexTree,
    range: &KeyRange,
    visit: &mut impl FnMut(Key, Record),
) -> Result<Vec<KeyRange>, ValueFault> {
    let mut gaps = Vec::new();
    let mut position = Some(range.start.clone());
    while let Some(mut start) = position.take() {
        for object in index.objects(&start.clone(), &range.end) {
            match object.map_err(|error| index.fault(&error)) {
                Ok((key, record)) => {
                    start = KeyRange::successor(&key);
                    visit(Key::new(key), record);
                }
                Err(ValueFault::Damaged) => {
                    position = next_readable(index, &start, &range.end);
                    gaps.push(KeyRange { start, end: position.clone().unwrap_or_else(|| range.end.clone()) });
                    break;
                }
                Err(fault) => return Err(fault),
            }
        }
    }
    Ok(gaps)
}

/// Visits the objects in a gap that a server would still serve. A scan needs every table there, but a lookup needs only those whose
/// filters have its key.
pub(super) fn look_up_each(
    index: &IndexTree,
    gap: &KeyRange,
    visit: &mut impl FnMut(Key, Record),
) -> Result<(), ValueFault> {
    let [start, end] = [&gap.start, &gap.end].map(|key| Slice::from(tagged(tag::OBJECT, key)));
    let bounds = (Bound::Included(start), Bound::Excluded(end));
    for table in index.tree.current_version().iter_tables() {
        let before_damage = table.range(bounds.clone()).map_while(Result::ok);
        let after_damage = table.range(bounds.clone()).rev().map_while(Result::ok);
        for entry in before_damage.chain(after_damage) {
            let Ok(key) = str::from_utf8(&entry.key.user_key[1..]) else { continue };
            match index.get(key) {
                Ok(Some(record)) => visit(Key::new(key), record),
                Ok(None) | Err(ValueFault::Damaged) => {}
                Err(fault) => return Err(fault),
            }
        }
    }
    Ok(())
}

/// Returns a position soon after `start` from which the next object is readable.
fn next_readable(index: &IndexTree, start: &[u8], end: &[u8]) -> Option<Vec<u8>> {
    let far = any_readable(index, start, end).unwrap_or_else(|| end.to_vec());
    // Any number of intact objects may lie before that position.
    let earliest = index.entries(tag::OBJECT, start, Some(&far)).rev().map_while(Result::ok);
    // A scan from the very first of them may still begin in the damaged block.
    let mut first_keys = VecDeque::new();
    for (key, _) in earliest {
        first_keys.push_front(key);
        first_keys.truncate(FIRST_KEYS_TRIED);
    }
    let positions = first_keys.iter().map(|key| key[1..].to_vec());
    let mut positions = positions.filter(|position| **position > *start).chain([far]);
    positions.find(|position| **position < *end && is_readable_from(index, position, end))
}

fn is_readable_from(index: &IndexTree, position: &[u8], end: &[u8]) -> bool {
    !matches!(index.objects(position, end).next(), Some(Err(_)))
}

/// Returns some position after `start` from which the next object is readable. It tries ever shorter prefixes of `start`.
fn any_readable(index: &IndexTree, start: &[u8], end: &[u8]) -> Option<Vec<u8>> {
    let later = |length: usize| {
        let first = start.get(length).map_or(0, |byte| u16::from(*byte) + 1);
        (first..0xff).map(move |byte| [&start[..length], &[byte as u8]].concat())
    };
    let mut positions = (0..=start.len()).rev().flat_map(later).take_while(|position| **position < *end);
    positions.find(|position| is_readable_from(index, position, end))
}
