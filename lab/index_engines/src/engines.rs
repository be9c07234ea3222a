//! The engines behind one interface, each set up for a small, fixed amount of memory.

use std::{path::Path, thread, time::Duration};

use fjall::{
    KeyspaceCreateOptions, PersistMode,
    config::{PartitioningPolicy, PinningPolicy},
};
use redb::{ReadableDatabase, TableDefinition};

use crate::{Result, workload::Change};

const CACHE_BYTES: usize = 64 << 20;
const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("keys");

/// An ordered map on disk.
pub(crate) trait Engine {
    /// Applies sorted changes atomically, and returns when they are durable.
    fn checkpoint(&self, changes: &[Change]) -> Result<()>;
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;
    /// Visits up to `count` entries from `first` on.
    fn scan(&self, first: &[u8], count: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()>;
}

pub(crate) fn open(name: &str, directory: &Path) -> Result<Box<dyn Engine>> {
    Ok(match name {
        "redb" => Box::new(Redb::open(directory)?),
        "fjall-batches" => Box::new(Fjall::open(directory, Writes::Batches(PersistMode::SyncAll))?),
        "fjall-unsynced" => Box::new(Fjall::open(directory, Writes::Batches(PersistMode::Buffer))?),
        "fjall-ingestion" => Box::new(Fjall::open(directory, Writes::Ingestion)?),
        _ => return Err(format!("there is no engine {name:?}").into()),
    })
}

struct Redb(redb::Database);

impl Redb {
    fn open(directory: &Path) -> Result<Self> {
        Ok(Self(redb::Database::builder().set_cache_size(CACHE_BYTES).create(directory.join("index.redb"))?))
    }
}

impl Engine for Redb {
    fn checkpoint(&self, changes: &[Change]) -> Result<()> {
        let mut transaction = self.0.begin_write()?;
        // Otherwise the start after a crash reads the whole file.
        transaction.set_quick_repair(true);
        let mut table = transaction.open_table(TABLE)?;
        for (key, value) in changes {
            match value {
                Some(value) => table.insert(key.as_slice(), value.as_slice())?,
                None => table.remove(key.as_slice())?,
            };
        }
        drop(table);
        Ok(transaction.commit()?)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.0.begin_read()?.open_table(TABLE) {
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
            table => Ok(table?.get(key)?.map(|value| value.value().to_vec())),
        }
    }

    fn scan(&self, first: &[u8], count: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        for entry in self.0.begin_read()?.open_table(TABLE)?.range(first..)?.take(count) {
            let (key, value) = entry?;
            visit(key.value(), value.value());
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Writes {
    /// Through fjall's own write-ahead log.
    Batches(PersistMode),
    /// Directly into a new sorted table.
    Ingestion,
}

struct Fjall {
    database: fjall::Database,
    keys: fjall::Keyspace,
    writes: Writes,
}

impl Fjall {
    /// Ingestion has no backpressure. fjall slows other writes from this number of tables in the first level on.
    const FIRST_LEVEL_TABLES_MAX: usize = 20;

    fn open(directory: &Path, writes: Writes) -> Result<Self> {
        let database = fjall::Database::builder(directory).cache_size(CACHE_BYTES as u64).open()?;
        // All filters and indexes count towards the cache, in small parts.
        let options = || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(32 << 20)
                .filter_block_pinning_policy(PinningPolicy::all(false))
                .index_block_pinning_policy(PinningPolicy::all(false))
                .filter_block_partitioning_policy(PartitioningPolicy::all(true))
                .index_block_partitioning_policy(PartitioningPolicy::all(true))
        };
        Ok(Self { keys: database.keyspace("keys", options)?, database, writes })
    }
}

impl Engine for Fjall {
    fn checkpoint(&self, changes: &[Change]) -> Result<()> {
        if let Writes::Batches(mode) = self.writes {
            let mut batch = self.database.batch().durability(Some(mode));
            for (key, value) in changes {
                match value {
                    Some(value) => batch.insert(&self.keys, key.as_slice(), value.as_slice()),
                    None => batch.remove(&self.keys, key.as_slice()),
                }
            }
            return Ok(batch.commit()?);
        }
        while self.keys.l0_table_count() >= Self::FIRST_LEVEL_TABLES_MAX && self.database.active_compactions() > 0 {
            #[allow(clippy::disallowed_methods, reason = "this program has no server thread")]
            thread::sleep(Duration::from_millis(10));
        }
        let mut ingestion = self.keys.start_ingestion()?;
        for (key, value) in changes {
            match value {
                Some(value) => ingestion.write(key.as_slice(), value.as_slice())?,
                None => ingestion.write_tombstone(key.as_slice())?,
            }
        }
        Ok(ingestion.finish()?)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.keys.get(key)?.map(|value| value.to_vec()))
    }

    fn scan(&self, first: &[u8], count: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        for entry in self.keys.range(first..).take(count) {
            let (key, value) = entry.into_inner()?;
            visit(&key, &value);
        }
        Ok(())
    }
}
