//! Reads and writes a snapshot file, which holds all objects of one star (shard). Reading corrects bad blocks with parity.
//!
//! The file is a sequence of checksummed batches: the replica's state, the objects, an end mark, the parity, and the number of the first
//! log file to replay after it. An intact file is readable without its end mark and its parity.

mod damaged;
mod entry;
mod parity;

use std::{collections::BTreeMap, io, ops::Range, sync::Arc};

use star_core::StarId;

pub use self::{
    damaged::{DamagedSnapshot, SnapshotItem},
    entry::{Body, Entry},
};
use crate::{
    batch::{self, Chain, Found, HEAD_BYTES, NUMBER_MAX, word},
    contents::Contents,
    directory::{Directory, Name},
    error::{Damage, DamageKind, JournalError},
    fs::{BLOCK, File, Stat},
    key_index::{OpenIndex, Pointer},
};

/// Batches begin at multiples of this.
pub(crate) const ALIGNMENT: usize = 8;

/// A batch of objects ends once it has this size. If the checksums of the blocks are lost too, damage costs whole batches.
const BATCH_BYTES: usize = 8 << 10;

/// The prefix of the end mark, with which no encoded object starts. The first log file to replay and the star's id follow, and then
/// the length and a second copy of the state. A length of 0 means that there is no copy.
const END_MARK: [u8; 16] = *b"\0\0\0\0\0\0\0\0STARSNAP";

/// The latest snapshot of a star, or what is readable of it.
#[derive(Debug, Default)]
pub(crate) struct SnapshotFile {
    pub(crate) star: StarId,
    /// The first log file to replay after it. `None` if the snapshot has more damage than parity can correct.
    pub(crate) needed_from: Option<u64>,
    pub(crate) count: u64,
    /// The value files that it references, and how long each must be.
    pub(crate) value_ends: BTreeMap<u32, u64>,
    pub(crate) damage: Option<Damage>,
    /// The key index that has its objects and its state.
    pub(crate) index: Option<OpenIndex>,
    pub(crate) contents: Contents,
    state: Option<Range<usize>>,
    objects: Vec<Range<usize>>,
    /// The parts of `contents` that match a checksum. Only for a file with damage.
    intact: Vec<Range<usize>>,
}

impl SnapshotFile {
    pub(crate) fn open(directory: &Directory, star: StarId) -> Result<Self, JournalError> {
        let path = directory.path_of(Name::Snapshot(star));
        let mut contents = directory.load(Name::Snapshot(star)).map_err(JournalError::io("read", &path))?;
        let batch::Scan { mut batches, end, .. } = batch::prefix(&contents, ALIGNMENT, Chain::default());
        // Only the last batch is that short.
        let last = batches.iter().skip(1).next_back().filter(|last| last.records.len() == 8 && end == contents.len());
        let mut needed_from = last.map(|last| word(&contents[last.records.clone()], 0));
        let is_intact = needed_from.is_some() && contents.unreadable.is_empty();
        let mut intact = Vec::new();
        if needed_from.is_some() {
            batches.pop();
        } else {
            if let Some(corrected) = parity::correct(&contents) {
                contents.replace(corrected.data);
                intact = corrected.intact;
            }
            batches = batch::scan(&contents, ALIGNMENT, Chain::default()).batches;
            let padded = |records: &Range<usize>| records.end.next_multiple_of(ALIGNMENT).min(contents.len());
            intact.extend(batches.iter().map(|batch| batch.records.start - HEAD_BYTES..padded(&batch.records)));
            intact = damaged::join(intact);
        }
        let is_mark = |batch: &Found| {
            batch.number > 1 && batch.records.len() >= 32 && contents[batch.records.clone()].starts_with(&END_MARK)
        };
        if let Some(index) = batches.iter().position(is_mark) {
            let mark = &contents[batches[index].records.clone()];
            let is_complete = batches[index].number == index as u64 + 1 && word(mark, 3) == u64::from(star.0);
            needed_from = is_complete.then(|| word(mark, 2));
            batches.truncate(index);
        }
        needed_from = needed_from.filter(|file| *file <= NUMBER_MAX);
        let mut state = None;
        let mut objects = Vec::new();
        let mut count = 0;
        let mut value_ends = BTreeMap::new();
        for Found { number, records } in batches {
            if number == 1 {
                state = Some(records);
            } else if let Some(more) = entry::count(&contents[records.clone()], &mut value_ends) {
                count += more;
                objects.push(records);
            } else {
                needed_from = None;
            }
        }
        let damage = match needed_from {
            Some(_) if is_intact => None,
            Some(_) => Some((DamageKind::Corrected, "it has bad bytes, but every object is readable")),
            None => Some((DamageKind::Snapshot(star), "the snapshot has more damage than its parity can correct")),
        };
        let damage = damage.map(|(kind, what)| Damage::new(kind, path, end, what));
        Ok(Self { star, needed_from, count, value_ends, damage, index: None, contents, state, objects, intact })
    }

    /// Stands for the missing snapshot file of a star that has a key index.
    pub(crate) fn missing(directory: &Directory, star: StarId) -> Self {
        let path = directory.path_of(Name::Snapshot(star));
        let damage = Damage::new(DamageKind::Snapshot(star), path, 0, "the file is missing");
        Self { star, damage: Some(damage), ..Self::default() }
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.contents.stat == Stat::default()
    }

    /// Makes a key index its snapshot. Damage to this file then loses nothing.
    pub(crate) fn attach(&mut self, index: OpenIndex) {
        self.needed_from = Some(index.needed_from);
        self.count = 0;
        self.objects.clear();
        self.value_ends = index.tree.totals().files.into_iter().map(|(file, (_, end))| (file, end)).collect();
        self.index = Some(index);
        if let Some(damage) = &mut self.damage {
            damage.kind = DamageKind::Corrected;
            damage.what = "the file is not intact, but its key index has every object".into();
        }
    }

    /// Returns whether the file only names a key index.
    pub(crate) fn is_pointer(&self) -> bool {
        self.stored_state().and_then(Pointer::decode).is_some()
    }

    /// Returns what is readable of an unusable snapshot, unless it belongs to another star. `log_from` is the log file from which on
    /// the log is complete.
    pub(crate) fn readable_part(&self, log_from: Option<u64>) -> Option<DamagedSnapshot<'_>> {
        let (items, mark) = damaged::read(&self.contents, &self.intact);
        let is_in_log = mark.zip(log_from).is_some_and(|(mark, first)| first <= mark.needed_from);
        let state = self.stored_state().or_else(|| mark?.state);
        let snapshot = DamagedSnapshot { star: self.star, state, is_in_log, items };
        // A pointer has no objects, which must not be taken for those of an empty star.
        let has_objects = state.and_then(Pointer::decode).is_none();
        (has_objects && mark.is_none_or(|mark| mark.star == u64::from(self.star.0))).then_some(snapshot)
    }

    /// Returns the replica's state.
    pub(crate) fn state(&self) -> Option<&[u8]> {
        let in_file = || self.stored_state().filter(|_| !self.is_pointer());
        self.index.as_ref().map(|index| &index.state[..]).or_else(in_file)
    }

    /// Returns the first batch: the state, or a pointer to a key index.
    pub(crate) fn stored_state(&self) -> Option<&[u8]> {
        self.state.clone().map(|state| &self.contents[state])
    }

    pub(crate) fn stat(&self) -> Stat {
        self.contents.stat
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = Result<Entry<'_>, JournalError>> {
        self.objects.iter().flat_map(move |range| {
            let mut rest = &self.contents[range.clone()];
            std::iter::from_fn(move || {
                let entry = (!rest.is_empty()).then(|| Entry::read(&mut rest))?;
                if entry.is_none() {
                    rest = &[];
                }
                Some(entry.ok_or_else(|| JournalError::Damaged {
                    path: format!("star-{}", self.star.0).into(),
                    what: "an object in it cannot be read".to_owned(),
                }))
            })
        })
    }
}

/// A snapshot that is being written, under its temporary name.
#[derive(Debug)]
pub(crate) struct NewSnapshot {
    star: StarId,
    state: Vec<u8>,
    file: Arc<dyn File>,
    chain: Chain,
    bytes: usize,
    /// `None` after the end mark.
    parity: Option<parity::Encoder>,
}

impl NewSnapshot {
    pub(crate) fn begin(directory: &Directory, star: StarId, state: &[u8]) -> io::Result<Self> {
        let file = directory.create_new(Name::Snapshot(star))?;
        let mut snapshot = Self {
            star,
            state: state.to_vec(),
            file,
            chain: Chain::default(),
            bytes: 0,
            parity: Some(parity::Encoder::default()),
        };
        snapshot.add(state)?;
        Ok(snapshot)
    }

    /// Appends encoded objects, in small batches.
    pub(crate) fn add_objects(&mut self, mut objects: &[u8]) -> io::Result<()> {
        let heads = objects.len() / BATCH_BYTES + 1;
        let mut batches = Vec::with_capacity(objects.len() + heads * (HEAD_BYTES + ALIGNMENT));
        while !objects.is_empty() {
            let (batch, rest) = objects.split_at(entry::boundary_after(objects, BATCH_BYTES));
            self.chain.append(batch, ALIGNMENT, &mut batches);
            objects = rest;
        }
        self.write(&batches)
    }

    /// Appends one batch.
    pub(crate) fn add(&mut self, records: &[u8]) -> io::Result<()> {
        let mut batch = Vec::with_capacity(HEAD_BYTES + records.len() + ALIGNMENT);
        self.chain.append(records, ALIGNMENT, &mut batch);
        self.write(&batch)
    }

    fn write(&mut self, batches: &[u8]) -> io::Result<()> {
        self.parity.iter_mut().for_each(|parity| parity.add(batches));
        self.file.write_all_at(batches, self.bytes as u64)?;
        self.bytes += batches.len();
        Ok(())
    }

    /// Completes the file and syncs it. It still has its temporary name.
    pub(crate) fn finish(mut self, needed_from: u64) -> io::Result<Stat> {
        let mut mark = [&END_MARK[..], &needed_from.to_le_bytes(), &u64::from(self.star.0).to_le_bytes()].concat();
        mark.extend((self.state.len() as u64).to_le_bytes());
        mark.append(&mut self.state);
        let start = self.bytes + HEAD_BYTES;
        mark.resize((start + mark.len()).next_multiple_of(BLOCK) - start, 0);
        self.add(&mark)?;
        let parity = self.parity.take().unwrap_or_default().finish();
        self.add(&parity)?;
        self.add(&needed_from.to_le_bytes())?;
        self.file.sync_all()?;
        self.file.stat()
    }
}
