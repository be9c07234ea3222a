//! One step of a compaction: it takes the first tables of a run into the next older run, and needs a bounded amount of free space.
//!
//! Each key belongs to one table of the older run: the first that ends at or after it, or else the last. A merge rewrites all
//! tables to which a key of the newer ones belongs. So it sees every entry of the older run that a tombstone hides.

use std::{collections::BTreeSet, io, ops::Bound, sync::atomic::Ordering::Relaxed};

use lsm_tree::{InternalValue, Slice, Table, merge::Merger};
use star_core::{collections::Set, planted::is_planted};

use super::{
    IndexTree, into_io,
    table_writer::{ClaimSpace, TableWriter},
    tree::{Run, TABLE_BYTES_MAX, bytes_of, first_key, last_key},
};

/// A step reads at most the bytes of this many tables.
const TABLES_MAX: u64 = 8;

/// The disk's reserve for a step. The other half is for the flushes and deletes that arrive meanwhile.
pub(super) const RESERVE_BYTES_MAX: u64 = 2 * TABLES_MAX * TABLE_BYTES_MAX;

/// A table is small below this fraction of the size of new ones.
const SMALL_DIVISOR: u64 = 4;

/// A split makes at most this many pieces. A piece may be split again.
const PIECES_MAX: usize = 16;

/// Why a step has failed. The index is then unchanged.
#[derive(Debug)]
pub(super) enum StepError {
    /// A table of the index cannot be read.
    Read(io::Error),
    /// The new tables or the manifest cannot be written. That says nothing about the index.
    Write(io::Error),
}

#[derive(Default)]
struct Step {
    /// Tables of the newer run.
    newer: Vec<Table>,
    /// The tables of the older run that are merged with them.
    older: Vec<Table>,
    /// A new table ends at each of these keys, in ascending order.
    boundaries: Vec<Slice>,
    action: Action,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Action {
    /// The tables overlap none of the older run, and join it as they are.
    #[default]
    Move,
    Merge,
    /// The table's keys belong to too many older tables for one merge. Its pieces stay in its run.
    Split,
}

/// Returns the positions of the tables in `older` to which the keys of `table` belong. That takes one seek for each.
fn affected_tables(table: &Table, older: &Run) -> io::Result<Vec<usize>> {
    let last = older.tables.len() - 1;
    let mut positions = Vec::new();
    let mut next = Some(first_key(table).clone());
    while let Some(key) = next.take() {
        let position = older.position(&key).min(last);
        positions.push(position);
        let end = last_key(&older.tables[position]);
        if position < last && end < last_key(table) {
            let entry = table.range((Bound::Excluded(end.clone()), Bound::Unbounded)).next();
            next = entry.transpose().map_err(into_io)?.map(|entry| entry.key.user_key);
        }
    }
    if is_planted("index-merge-skips-a-table") && positions.len() > 1 {
        positions.remove(0);
    }
    Ok(positions)
}

/// Adds the small tables that adjoin `positions`, as far as they fit into `spare_bytes`.
///
/// Deletes leave small tables, to which no later key may ever belong. This keeps those from accumulating side by side.
fn add_small_neighbours(positions: &mut BTreeSet<usize>, older: &Run, small_bytes: u64, mut spare_bytes: u64) {
    let mut unvisited: Vec<usize> = positions.iter().copied().collect();
    while let Some(position) = unvisited.pop() {
        for neighbour in [position.saturating_sub(1), position + 1] {
            let Some(bytes) = older.tables.get(neighbour).map(|table| table.metadata.file_size) else { continue };
            if bytes < small_bytes && bytes <= spare_bytes && positions.insert(neighbour) {
                spare_bytes -= bytes;
                unvisited.push(neighbour);
            }
        }
    }
}

impl Step {
    /// Chooses the next step. It exceeds `bytes_max` only if one table of each run does.
    fn plan(newer: &Run, older: &Run, is_last_run: bool, table_bytes: u64, bytes_max: u64) -> io::Result<Self> {
        let small_bytes = table_bytes / SMALL_DIVISOR;
        let can_move = |table: &&Table| {
            let next = older.tables.get(older.position(first_key(table)));
            next.is_none_or(|next| first_key(next) > last_key(table))
                && table.metadata.file_size >= small_bytes
                && !(is_last_run && table.tombstone_count() > 0)
        };
        let movable: Vec<Table> = newer.tables.iter().filter(can_move).cloned().collect();
        if !movable.is_empty() {
            return Ok(Self { newer: movable, ..Self::default() });
        }
        let mut step = Self { action: Action::Merge, ..Self::default() };
        let mut positions = BTreeSet::new();
        for table in &newer.tables {
            let affected = affected_tables(table, older)?;
            let all: BTreeSet<usize> = positions.iter().chain(&affected).copied().collect();
            let older_bytes = bytes_of(all.iter().map(|position| &older.tables[*position]));
            let bytes = bytes_of(step.newer.iter().chain([table])) + older_bytes;
            if bytes > bytes_max {
                if !step.newer.is_empty() {
                    break;
                } else if affected.len() > 1 {
                    return Ok(Self::split(table, older, &affected, older_bytes, bytes_max));
                }
            }
            step.newer.push(table.clone());
            positions = all;
            add_small_neighbours(&mut positions, older, small_bytes, bytes_max.saturating_sub(bytes));
        }
        for position in &positions {
            step.older.push(older.tables[*position].clone());
            // No new table may span one that stays.
            if position + 1 < older.tables.len() && !positions.contains(&(position + 1)) {
                step.boundaries.push(last_key(&older.tables[*position]).clone());
            }
        }
        Ok(step)
    }

    /// Plans at least two pieces, each of which affects fewer tables than the whole.
    fn split(table: &Table, older: &Run, affected: &[usize], older_bytes: u64, bytes_max: u64) -> Self {
        let pieces = (table.metadata.file_size + older_bytes).div_ceil((bytes_max * 2 / 3).max(1));
        let pieces = (pieces as usize).clamp(2, PIECES_MAX);
        let groups = affected.chunks(affected.len().div_ceil(pieces));
        let mut boundaries: Vec<Slice> =
            groups.filter_map(<[usize]>::last).map(|position| last_key(&older.tables[*position]).clone()).collect();
        boundaries.pop();
        Self { newer: vec![table.clone()], older: Vec::new(), boundaries, action: Action::Split }
    }
}

/// Reads tables one after the other, without the block cache.
fn scan(tables: &[Table]) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
    tables.iter().flat_map(|table| {
        let (scanner, error) = match table.scan() {
            Ok(scanner) => (Some(scanner), None),
            Err(error) => (None, Some(Err(error))),
        };
        scanner.into_iter().flatten().chain(error)
    })
}

/// Takes one step that brings the run with this id closer to being empty. It plans for half of `free_bytes`.
pub(super) fn push_down(
    index: &IndexTree,
    run: u64,
    free_bytes: u64,
    claim_space: ClaimSpace<'_>,
) -> Result<(), StepError> {
    let _writing = index.writing.read();
    let version = index.tree.current_version();
    let Some([newer, older, below @ ..]) =
        version.runs.iter().position(|found| found.id == run).map(|position| &version.runs[position..])
    else {
        return Ok(());
    };
    let table_bytes = index.tree.table_bytes(version.bytes());
    let bytes_max = (TABLES_MAX * table_bytes).min(free_bytes / 2);
    let step = Step::plan(newer, older, below.is_empty(), table_bytes, bytes_max).map_err(StepError::Read)?;
    let added = if step.action == Action::Move {
        step.newer.clone()
    } else {
        // Tables of equal size leave no tiny last one.
        let bytes = bytes_of(step.newer.iter().chain(&step.older)).max(1);
        let even_bytes = (bytes / bytes.div_ceil(table_bytes) * 17 / 16).max(table_bytes / 2);
        let is_bottom = below.is_empty() || is_planted("index-tombstones-dropped-early");
        let drops_tombstones = step.action == Action::Merge && is_bottom;
        rewrite(index, &step, drops_tombstones, TableWriter::new(&index.tree, 0, even_bytes, claim_space))?
    };
    #[cfg(test)]
    super::test_hooks::count_step(step.action);
    // A step that writes no table may fit although this fails. The manifest's own writes decide.
    let _ = claim_space();
    let target = if step.action == Action::Split { newer.id } else { older.id };
    let removed: Set<u64> = step.newer.iter().chain(&step.older).map(Table::id).collect();
    index
        .tree
        .commit(|runs| {
            runs.iter_mut().for_each(|run| run.tables.retain(|table| !removed.contains(&table.id())));
            let target = runs.iter_mut().find(|run| run.id == target).expect("only this thread removes runs");
            target.tables.extend(added);
            target.tables.sort_by(|one, other| first_key(one).cmp(first_key(other)));
        })
        .map_err(StepError::Write)
}

/// Writes the newest entry of each key of a step.
fn rewrite(
    index: &IndexTree,
    step: &Step,
    drops_tombstones: bool,
    mut writer: TableWriter<'_>,
) -> Result<Vec<Table>, StepError> {
    let mut boundaries = step.boundaries.iter().peekable();
    let mut previous = None;
    for entry in Merger::new(vec![scan(&step.newer), scan(&step.older)]) {
        if index.is_closed.load(Relaxed) {
            return Err(StepError::Write(io::Error::other("the index is closed")));
        }
        let entry = entry.map_err(|error| StepError::Read(into_io(error)))?;
        let key = &entry.key.user_key;
        index.compacted_entries.fetch_add(1, Relaxed);
        let is_replaced = previous.replace(key.clone()).as_ref() == Some(key);
        if is_replaced || drops_tombstones && entry.is_tombstone() {
            continue;
        }
        while boundaries.next_if(|boundary| *boundary < key).is_some() {
            writer.end_table().map_err(StepError::Write)?;
        }
        writer.write(entry).map_err(StepError::Write)?;
    }
    writer.finish().map_err(StepError::Write)
}
