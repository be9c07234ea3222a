//! Writes sorted entries into new tables of an index. Their files are removed again unless a manifest comes to name them.

use std::{
    fs, io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use lsm_tree::{InternalValue, SeqNo, Table, table::Writer};
use tracing::debug;

use super::{
    CACHE, OPEN_FILES, into_io,
    manifest::TABLES,
    tag,
    tree::{Tree, set_obsolete},
};

/// The table's file and the disk are measured after this many bytes of entries.
const MEASURED_EVERY_BYTES: usize = 32 << 10;

/// Makes space on the disk for some more bytes and files, or fails.
pub(super) type ClaimSpace<'a> = &'a dyn Fn() -> io::Result<()>;

pub(super) struct TableWriter<'a> {
    tree: &'a Tree,
    /// Readers add it to the sequence number of each entry.
    seqno: SeqNo,
    claim_space: ClaimSpace<'a>,
    /// The size at which a table ends.
    pub(super) table_bytes: u64,
    writer: Option<Writer>,
    /// The file of the table that is not finished.
    unfinished: Option<PathBuf>,
    file_bytes: u64,
    unmeasured_bytes: usize,
    was_object: bool,
    /// The tables that are finished.
    pub(super) tables: Vec<Table>,
}

impl<'a> TableWriter<'a> {
    pub(super) fn new(tree: &'a Tree, seqno: SeqNo, table_bytes: u64, claim_space: ClaimSpace<'a>) -> Self {
        Self {
            tree,
            seqno,
            claim_space,
            table_bytes,
            writer: None,
            unfinished: None,
            file_bytes: 0,
            unmeasured_bytes: 0,
            was_object: false,
            tables: Vec::new(),
        }
    }

    /// Adds an entry whose key is above all earlier ones. Returns whether a table has ended before it.
    pub(super) fn write(&mut self, entry: InternalValue) -> io::Result<bool> {
        let is_object = entry.key.user_key.first() == Some(&tag::OBJECT);
        // Every flush has a header. A table that reaches it overlaps all later objects, and so can never move without a merge.
        let ends_objects = std::mem::replace(&mut self.was_object, is_object) && !is_object;
        let is_full = self.file_bytes >= if ends_objects { self.table_bytes / 4 } else { self.table_bytes };
        if is_full {
            self.end_table()?;
        }
        let bytes = entry.key.user_key.len() + entry.value.len();
        self.unmeasured_bytes += bytes;
        // The crash test's tables are smaller than the library's buffer, so their files are empty until they end.
        if cfg!(test) && self.table_bytes < MEASURED_EVERY_BYTES as u64 / 2 {
            self.file_bytes += bytes as u64;
        }
        let writer = match self.writer.take() {
            Some(writer) => writer,
            None => self.begin_table()?,
        };
        self.writer.insert(writer).write(entry).map_err(into_io)?;
        if let Some(path) = self.unfinished.as_ref().filter(|_| self.unmeasured_bytes >= MEASURED_EVERY_BYTES) {
            self.unmeasured_bytes = 0;
            self.file_bytes = fs::metadata(path)?.len();
            (self.claim_space)()?;
        }
        Ok(is_full)
    }

    fn begin_table(&mut self) -> io::Result<Writer> {
        (self.claim_space)()?;
        let id = self.tree.next_table_id.fetch_add(1, Relaxed);
        let path = self.unfinished.insert(self.tree.path.join(TABLES).join(id.to_string()));
        Ok(Writer::new(path.clone(), id, 0).map_err(into_io)?.use_partitioned_index().use_partitioned_filter())
    }

    /// Syncs the current table, if there is one. The next entry begins another.
    pub(super) fn end_table(&mut self) -> io::Result<()> {
        let (Some(writer), Some(path)) = (self.writer.take(), self.unfinished.clone()) else { return Ok(()) };
        if let Some((_, checksum)) = writer.finish().map_err(into_io)? {
            let files = Some(Arc::clone(&OPEN_FILES));
            let table =
                Table::recover(path, checksum, self.seqno, self.tree.id, Arc::clone(&CACHE), files, false, false);
            let table = table.map_err(into_io)?;
            set_obsolete(&table, true);
            self.tables.push(table);
        }
        self.unfinished = None;
        self.file_bytes = 0;
        Ok(())
    }

    /// Ends the last table, and returns all.
    pub(super) fn finish(&mut self) -> io::Result<Vec<Table>> {
        self.end_table()?;
        Ok(std::mem::take(&mut self.tables))
    }
}

impl Drop for TableWriter<'_> {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.unfinished.take().map(fs::remove_file) {
            debug!(directory = %self.tree.path.display(), %error, "an unfinished table stays until the next start");
        }
    }
}
