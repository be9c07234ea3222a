//! Reads the write-ahead log's files at startup, and distinguishes lost batches (gaps) from a harmless torn write at the end.
//!
//! Batches are numbered consecutively across all files, so a skipped number is a gap. At the end of the log, a batch counts as lost only if
//! something proves that it was durable: the checkpoint file, a later batch header, a later log file, or a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    path::PathBuf,
};

use star_core::{
    Version,
    store::{Object, StoredEncoding},
};

use super::{Decoded, Extent, Header};
use crate::{
    ValueRead,
    batch::{self, Chain, Found},
    checkpoint::Records,
    contents::Contents,
    directory::{Directory, Name},
    error::{Damage, DamageKind, JournalError},
    fs::{BLOCK, if_found},
    migrate,
};

/// A log file as found at startup.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(crate) contents: Contents,
    /// `None` if it is unreadable, or the file belongs to another log.
    pub(crate) header: Option<Header>,
    /// The readable batches, with offsets in the file.
    pub(crate) batches: Vec<Found>,
    /// The offset of the next batch, and its numbering and checksum state.
    pub(crate) end: usize,
    pub(crate) chain: Chain,
    /// The highest number in a valid batch header.
    last_head: u64,
    /// Whether parts of later batches lie beyond `end`. They were never durable.
    pub(crate) has_remains: bool,
}

impl Segment {
    fn load(directory: &Directory, number: u64, damage: &mut Vec<Damage>) -> Result<Self, JournalError> {
        let path = directory.path_of(Name::Log(number));
        let contents = directory.load(Name::Log(number)).map_err(JournalError::io("read", &path))?;
        let header = match Header::decode(&contents, number) {
            Decoded::Newer => return Err(JournalError::NewerFormat { path }),
            Decoded::Intact(header) => Some(header),
            Decoded::OneCopy { header, damaged_at: at } => {
                damage.push(Damage::new(DamageKind::Corrected, path, at, "one copy of its header is unreadable"));
                Some(header)
            }
            Decoded::Damaged => {
                damage.push(Damage::new(DamageKind::Log, path, 0, "its header is unreadable"));
                None
            }
        };
        let batches = Vec::new();
        let chain = Chain::default();
        let mut segment = Self { number, contents, header, batches, end: 0, chain, last_head: 0, has_remains: false };
        segment.scan(usize::MAX);
        Ok(segment)
    }

    /// Finds the batches that lie before this offset.
    fn scan(&mut self, end: usize) {
        let Some(header) = self.header else { return };
        let start = header.first_batch;
        let bytes = self.contents.get(start..end.min(self.contents.len())).unwrap_or_default();
        let scan = batch::scan(bytes, header.block, header.chain);
        self.batches = scan.batches;
        self.end = start + scan.end;
        self.chain = scan.chain;
        self.last_head = scan.last_head;
        self.batches
            .iter_mut()
            .for_each(|batch| batch.records = start + batch.records.start..start + batch.records.end);
    }

    /// Drops all but the first `count` batches.
    fn truncate(&mut self, count: usize) {
        if count < self.batches.len() {
            self.scan(self.batches[..count].last().map_or(0, |batch| batch.records.end));
            self.has_remains = true;
        }
    }

    /// Drops everything after the first missing batch above `watermark`. A disk may keep any part of unsynced writes.
    fn drop_torn_end(&mut self, watermark: u64) {
        let mut before = self.header.map_or(0, |header| header.chain.number());
        let is_torn = |batch: &Found| batch.number - 1 > std::mem::replace(&mut before, batch.number).max(watermark);
        if let Some(count) = self.batches.iter().position(is_torn) {
            self.truncate(count);
        }
        self.has_remains |= self.last_head > self.chain.number();
        self.last_head = self.chain.number();
    }

    pub(crate) fn extent(&self) -> Extent {
        Extent { number: self.number, end: self.end as u64, stat: self.contents.stat }
    }
}

/// An element of the recovered log.
#[derive(Debug)]
enum Item {
    /// The records at these offsets in the segment with this index.
    Batch {
        segment: usize,
        records: Range<usize>,
    },
    Checkpoint(Records),
    Gap,
}

/// What other files prove about the log.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// All batches up to this one were durable.
    pub(crate) watermark: u64,
    /// Records that can substitute for lost batches, in the order of those batches.
    pub(crate) checkpoints: Vec<Records>,
    /// The numbers of log files that snapshots need.
    pub(crate) needed: BTreeSet<u64>,
    /// Whether snapshots or value files exist, which only a server with a log writes.
    pub(crate) has_other_files: bool,
}

/// The log as found at startup.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    directory: PathBuf,
    pub(crate) segments: Vec<Segment>,
    items: Vec<Item>,
    /// The last batch number that was used, also by a lost batch.
    pub(crate) last: u64,
    /// The last file number that was used, also by a lost file.
    pub(crate) last_file: u64,
    /// Whether batches are missing at the end.
    pub(crate) ends_in_gap: bool,
    /// The numbers of damaged and missing files.
    pub(crate) damaged: BTreeSet<u64>,
    pub(crate) damage: Vec<Damage>,
}

impl Recovered {
    /// Loads the files of these numbers, which are in order. [`Recovered::assemble`] must follow.
    pub(crate) fn load(directory: &Directory, numbers: &[u64]) -> Result<Self, JournalError> {
        let mut log = Self { directory: directory.path.clone(), ..Self::default() };
        let mut progress = crate::Progress::new("verifying the log", numbers.len() as u64, "files");
        for number in numbers {
            let known = log.damage.len();
            log.segments.push(Segment::load(directory, *number, &mut log.damage)?);
            log.damaged.extend((log.damage.len() > known).then_some(*number));
            progress.advance(1);
        }
        Ok(log)
    }

    /// Puts the batches in order, and finds the gaps between them.
    pub(crate) fn assemble(&mut self, evidence: &Evidence, lacks_end: bool) {
        let breaks = self.check_links();
        if let Some(last) = self.segments.last_mut().filter(|_| lacks_end) {
            last.drop_torn_end(evidence.watermark);
        }
        let first_file = self.segments.first().map(|first| first.number);
        if let Some(needed) = evidence.needed.first().filter(|needed| first_file.is_some_and(|first| **needed < first))
        {
            self.report(DamageKind::Log, (*needed, 0), "the file is missing, and a snapshot needs it");
        } else if let Some(first) = first_file.filter(|first| *first > 1 && !evidence.has_other_files) {
            self.report(DamageKind::Log, (first - 1, 0), "the file is missing");
        }
        // The file and offset at which the next batch is expected. A gap before the first file is normal.
        let mut expected = None;
        for index in 0..self.segments.len() {
            let Segment { number, header, end, .. } = self.segments[index];
            let Some(header) = header else {
                self.push_gap();
                expected = None;
                continue;
            };
            let place = expected.map(|(file, at)| if file + 1 == number { (file, at) } else { (number - 1, 0) });
            self.skip_to(header.chain.number(), place, evidence);
            if breaks.contains(&number) {
                self.push_gap();
            }
            let mut at = header.first_batch;
            for position in 0..self.segments[index].batches.len() {
                let Found { number: batch, records } = self.segments[index].batches[position].clone();
                self.skip_to(batch - 1, Some((number, at)), evidence);
                self.last = batch;
                at = records.end.next_multiple_of(header.block);
                self.items.push(Item::Batch { segment: index, records });
            }
            expected = Some((number, end));
        }
        self.check_end(evidence, expected);
        for index in 0..self.segments.len() {
            let Segment { number, contents, .. } = &self.segments[index];
            if let Some(at) = contents.unreadable.first().filter(|_| !self.damaged.contains(number)) {
                self.report(DamageKind::Corrected, (*number, *at), "a block without batches is unreadable");
            }
        }
    }

    /// Checks each file against the header of the next. Returns the files before which batches were dropped.
    fn check_links(&mut self) -> BTreeSet<u64> {
        let mut breaks = BTreeSet::new();
        let mut later = None::<Header>;
        for index in (0..self.segments.len()).rev() {
            let segment = &mut self.segments[index];
            let number = segment.number;
            let Some(header) = segment.header else { continue };
            if let Some(next) = later {
                let after = next.chain.number();
                let has_other_link = (next.previous != 0 && header.chain.salt() != Some(next.previous))
                    || migrate::breaks_chain(segment, &next);
                if header.chain.number() > after || (next.number == number + 1 && has_other_link) {
                    segment.header = None;
                    segment.batches = Vec::new();
                    self.report(DamageKind::Log, (number, 0), "the file belongs to another log");
                    continue;
                }
                let count = segment.batches.partition_point(|batch| batch.number <= after);
                let has_more = count < segment.batches.len();
                let end = segment.end;
                segment.truncate(count);
                if has_more && next.follows_gap {
                    breaks.insert(next.number);
                    self.report(DamageKind::Log, (number, end), "its end was unreadable at an earlier start");
                }
            }
            later = Some(header);
        }
        breaks
    }

    fn check_end(&mut self, evidence: &Evidence, expected: Option<(u64, usize)>) {
        let newest = self.segments.last();
        let newest_file = newest.map_or(0, |newest| newest.number);
        let needed_file = evidence.needed.last().copied().unwrap_or_default();
        let is_end_unknown = needed_file > newest_file
            || newest.map_or(evidence.has_other_files, |newest| {
                newest.header.is_none() || newest.contents.unreadable.contains(&(newest.end / BLOCK * BLOCK))
            });
        // Each batch is written after the one before it is complete.
        let before_last_head = newest.map_or(0, |newest| newest.last_head.saturating_sub(1));
        let proven = evidence.watermark.max(before_last_head).max(self.last + u64::from(is_end_unknown));
        self.ends_in_gap = proven > self.last;
        self.last_file = newest_file.max(needed_file).max(self.ends_in_gap.into());
        let place = if self.last_file > newest_file { Some((self.last_file, 0)) } else { expected };
        self.skip_to(proven, place, evidence);
    }

    /// Ends the assembled log with a gap, if it does not reach the watermark of this evidence.
    pub(crate) fn require_watermark(&mut self, evidence: &Evidence) {
        if evidence.watermark > self.last {
            let end = self.segments.last().map(|last| (last.number, last.end));
            self.check_end(evidence, end);
        }
    }

    /// Records a gap up to and including batch `last`, if batches are missing. `place` is where they should be.
    fn skip_to(&mut self, last: u64, place: Option<(u64, usize)>, evidence: &Evidence) {
        let first = self.last + 1;
        if last < first {
            return;
        }
        if place.is_none() && self.damaged.is_empty() {
            // Snapshots have replaced these batches, and any checkpoint among them.
            self.last = last;
            return self.push_gap();
        }
        if let Some(place) = place {
            let what =
                if first == last { format!("batch {first} is") } else { format!("batches {first} to {last} are") };
            self.report(DamageKind::Log, place, &format!("{what} missing or unreadable"));
        }
        let mut is_covered = false;
        for records in evidence.checkpoints.iter().filter(|records| (first..=last).contains(&records.batch)) {
            self.push_gap();
            self.items.push(Item::Checkpoint(records.clone()));
            is_covered = records.batch == last && records.ends_batch;
        }
        if !is_covered {
            self.push_gap();
        }
        self.last = last;
    }

    fn push_gap(&mut self) {
        if !matches!(self.items.last(), Some(Item::Gap)) {
            self.items.push(Item::Gap);
        }
    }

    fn report(&mut self, kind: DamageKind, (file, at): (u64, usize), what: &str) {
        self.damaged.insert(file);
        self.damage.push(Damage::new(kind, self.directory.join(Name::Log(file).text()), at, what));
    }

    /// Returns the records of each batch or checkpoint, and `None` for each gap.
    pub(crate) fn items(&self) -> impl Iterator<Item = Option<&[u8]>> {
        self.items.iter().map(|item| match item {
            Item::Batch { segment, records } => Some(&self.segments[*segment].contents[records.clone()]),
            Item::Checkpoint(records) => Some(&records.bytes[..]),
            Item::Gap => None,
        })
    }

    /// Returns the records of each readable batch.
    pub(crate) fn batches(&self) -> impl Iterator<Item = &[u8]> {
        self.segments
            .iter()
            .flat_map(|segment| segment.batches.iter().map(|batch| &segment.contents[batch.records.clone()]))
    }

    /// Returns whether these checkpoint records substitute for a lost batch.
    pub(crate) fn uses(&self, records: &Records) -> bool {
        self.items.iter().any(|item| matches!(item, Item::Checkpoint(used) if used == records))
    }
}

// Searches the write-ahead log's files for values whose copy in the value log is damaged.
//
// A value is recognized by its length and digest.

/// Gives each request the value that a record of the log has for it, if there is one. Fails if a file cannot be opened.
pub(crate) fn search(
    directory: &Directory,
    values_in: fn(&[u8]) -> Vec<&[u8]>,
    wanted: &mut [ValueRead],
    is_cancelled: impl Fn() -> bool,
) -> io::Result<()> {
    // The requests by the length of their values, then by encoding and digest.
    let mut requests = BTreeMap::<usize, BTreeMap<u8, BTreeMap<u64, Vec<&mut ValueRead>>>>::new();
    for read in wanted {
        let by_encoding = requests.entry(read.stored.value_bytes as usize).or_default();
        by_encoding.entry(read.encoding as u8).or_default().entry(read.stored.digest).or_default().push(read);
    }
    for name in directory.list()?.names {
        let Name::Log(number) = name else { continue };
        if is_cancelled() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        // The running journal may free or shorten the file, so it must not be mapped.
        let Some(file) = if_found(Contents::copy(&*directory.fs, &directory.path_of(name)))? else { continue };
        for value in batches(&file, number).flat_map(values_in) {
            for (encoding, by_digest) in requests.get_mut(&value.len()).into_iter().flatten() {
                let digest =
                    Object { value, encoding: StoredEncoding::of_byte(*encoding), version: Version(0) }.digest();
                by_digest.remove(&digest).into_iter().flatten().for_each(|read| read.value = Ok(value.to_vec()));
            }
        }
    }
    Ok(())
}

/// Iterates over the intact batches of a log file.
fn batches(file: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    let (bytes, batches) = match Header::decode(file, number) {
        Decoded::Intact(header) | Decoded::OneCopy { header, .. } => {
            let bytes = file.get(header.first_batch..).unwrap_or_default();
            (bytes, batch::scan(bytes, header.block, header.chain).batches)
        }
        Decoded::Damaged | Decoded::Newer => (file, Vec::new()),
    };
    batches.into_iter().map(move |batch| &bytes[batch.records])
}
