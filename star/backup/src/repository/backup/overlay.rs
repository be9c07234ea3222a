//! A temporary file with the keys that have changed during a run: those to read again, and the contents that replace the listed ones.

use std::{collections::BTreeMap, ops::Bound};

use redb::{Database, ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction};

use super::known::{temporary_database, unusable};
use crate::repository::{
    Result,
    format::{Content, decode, encode},
    manifest::rank,
};

/// The sizes of the stale keys. A round reads those of one table, while later changes go to the other.
const STALE: [TableDefinition<'_, (bool, &str), u64>; 2] = [TableDefinition::new("even"), TableDefinition::new("odd")];
/// An encoded `Option<Content>`, where `None` means that the key was deleted.
const CONTENTS: TableDefinition<'_, (bool, &str), &[u8]> = TableDefinition::new("contents");

const BATCH_KEYS_MAX: usize = 512;
const BATCH_BYTES_MAX: u64 = 16 << 20;

pub(super) struct Overlay {
    transaction: WriteTransaction,
    _database: Database,
    round: usize,
}

impl Overlay {
    pub(super) fn new() -> Result<Self> {
        let database = temporary_database()?;
        Ok(Self { transaction: database.begin_write().map_err(unusable)?, _database: database, round: 0 })
    }

    /// Adds keys to the next round, each with the size of its object.
    pub(super) fn add_stale(&mut self, sizes: &BTreeMap<String, u64>) -> Result<()> {
        let mut table = self.transaction.open_table(STALE[(self.round + 1) % 2]).map_err(unusable)?;
        sizes.iter().try_for_each(|(key, size)| table.insert(rank(key), size).map(drop).map_err(unusable))
    }

    /// Begins the next round, once all keys of the present one are taken. Returns the number of its keys.
    pub(super) fn begin_round(&mut self) -> Result<u64> {
        self.round += 1;
        self.transaction.open_table(STALE[self.round % 2]).map_err(unusable)?.len().map_err(unusable)
    }

    /// Removes as many keys from the present round as may be read at once.
    pub(super) fn take_stale(&mut self) -> Result<Vec<String>> {
        let mut table = self.transaction.open_table(STALE[self.round % 2]).map_err(unusable)?;
        let mut keys = Vec::new();
        let mut bytes = 0;
        while keys.len() < BATCH_KEYS_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some((key, size)) = table.pop_first().map_err(unusable)?
        {
            keys.push(key.value().1.to_owned());
            bytes += size.value();
        }
        Ok(keys)
    }

    pub(super) fn set(&mut self, key: &str, content: Option<&Content>) -> Result<()> {
        let mut table = self.transaction.open_table(CONTENTS).map_err(unusable)?;
        table.insert(rank(key), &*encode(&content)).map(drop).map_err(unusable)
    }

    /// Returns the first key after `after` that has changed, in the order of a manifest, and its new content.
    pub(super) fn next(&self, after: Option<&str>) -> Result<Option<(String, Option<Content>)>> {
        let table = self.transaction.open_table(CONTENTS).map_err(unusable)?;
        let start = after.map_or(Bound::Unbounded, |key| Bound::Excluded(rank(key)));
        let Some(found) = table.range((start, Bound::Unbounded)).map_err(unusable)?.next() else { return Ok(None) };
        let (key, content) = found.map_err(unusable)?;
        let content = decode(content.value()).ok_or_else(|| unusable("it has changed"))?;
        Ok(Some((key.value().1.to_owned(), content)))
    }
}
