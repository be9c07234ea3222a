//! How a store comes to be: made empty, or opened as a server left it.

use std::{collections::BTreeSet, fs, io, path::Path, sync::Arc};

use super::{
    Table,
    chunks::reserve_mapped_chunks,
    growth::{
        AREA_BYTES_MIN, Growth, explain_shortage, first_buckets, geometry_for, geometry_instead_of, reserve_tables,
    },
    new_file::{self, Place},
    process_limits::{check_file_length, explain_mapping_error},
    resize::resized,
};
use crate::{
    alloc::Allocator,
    error::OpenError,
    file::{self, OldFile, failed},
    header::Header,
    index::{self, Index},
    layout::{Geometry, Options},
    machine::Need,
    memory::Memory,
    migrate,
    notes::Notes,
    pins::{self, Limbo},
    recover::{Parts, Recovered, adopt_pinned, recover},
    room::{disable_copy_on_write, reserve, warn_of_copy_on_write},
    rooms::Rooms,
    sparse::{SparseFile, allocated_bytes, written_buckets},
    trust,
};

/// Implements [`MappedStore::create`](crate::MappedStore::create).
pub(crate) fn create(options: &Options) -> Result<Table, OpenError> {
    let geometry = geometry_for(options)?;
    trust::check_place(&options.path)?;
    let old = OldFile::claim(&options.path)?;
    let (table, place) = prepare(options, &geometry)?;
    if let Some(old) = &old {
        old.supersede();
    }
    place.install(&table.file, &table.path, old.is_some())?;
    pins::show_writer(&table.file, &geometry);
    Ok(table)
}

/// An empty store whose file is in no place yet.
pub(super) fn prepare(options: &Options, geometry: &Geometry) -> Result<(Table, Place), OpenError> {
    let path = options.path.as_path();
    let boot = file::boot_id()?;
    check_file_length(geometry.file_bytes).map_err(failed("create", path))?;
    let (file, place) = Place::prepare(path, options.group)?;
    disable_copy_on_write(&file);
    let is_sparse = options.is_automatic();
    let (buckets, area_bytes) = if is_sparse {
        let buckets = first_buckets(geometry);
        file.set_len(geometry.file_bytes as u64)
            .and_then(|()| reserve_tables(&SparseFile::new(&file, None)?, geometry, buckets))
            .map_err(explain_shortage)
            .map_err(failed("reserve space for", path))?;
        (buckets, AREA_BYTES_MIN)
    } else {
        reserve(&file, geometry.file_bytes).map_err(failed("reserve space for", path))?;
        (index::Table::new(geometry).all(), geometry.area_bytes)
    };
    let memory = map(&file, geometry.file_bytes, path)?;
    if options.huge_pages && !is_sparse {
        memory.make_huge(0..geometry.file_bytes);
    }
    let header = Header(&memory);
    header.begin_life();
    header.set_writer(options.incarnation, std::process::id(), boot);
    header.describe(geometry, &options.cluster);
    header.end_change();
    let keys = vec![BTreeSet::new(); usize::from(geometry.stars)];
    let objects = (Index::empty(&memory, geometry, buckets), Allocator::new(area_bytes), keys);
    let held = (Limbo::new(geometry), Rooms::new(options.incarnation));
    let mut table = Table::new(options, geometry, (file, memory), objects, held);
    if is_sparse {
        table.growth = Some(
            Growth::start(&mut table, options.huge_pages)
                .map_err(explain_shortage)
                .map_err(failed("reserve space for", path))?,
        );
    }
    Ok((table, place))
}

/// Implements [`MappedStore::open`](crate::MappedStore::open).
pub(crate) fn open(options: &Options) -> Result<(Table, Recovered), OpenError> {
    let wanted = geometry_for(options)?;
    trust::check_place(&options.path)?;
    new_file::sweep(&options.path);
    let (mut table, mut recovered) = open_as_it_is(options, &wanted)?;
    let wanted = geometry_instead_of(&table.geometry, options, wanted);
    if table.geometry != wanted {
        match resized(&mut table, options, &wanted) {
            Ok(resized) => table = resized,
            Err(why) => {
                recovered.kept_size = Some(why);
                if options.huge_pages && !table.is_sparse() {
                    table.memory.make_huge(0..table.geometry.file_bytes);
                }
            }
        }
    }
    Ok((table, recovered))
}

fn open_as_it_is(options: &Options, wanted: &Geometry) -> Result<(Table, Recovered), OpenError> {
    let path = options.path.as_path();
    let boot = file::boot_id()?;
    let file = file::open_locked(path)?;
    trust::check_found(&file, path)?;
    let geometry = file::inspect_and_mend(&file, options, wanted)?;
    let memory = map(&file, geometry.file_bytes, path)?;
    let header = Header(&memory);
    agree(path, "cluster.name", &options.cluster, &header.cluster().unwrap_or_default())?;
    agree(path, "cluster.stars", &wanted.stars, &geometry.stars)?;
    file::permit(&file, path, options.group)?;
    let stays = geometry == geometry_instead_of(&geometry, options, *wanted);
    let is_reserved = allocated_bytes(&file) >= geometry.file_bytes as u64
        || stays && !options.is_automatic() && reserve_existing(&file, &geometry);
    // Not for a file that is about to be left.
    let huge_pages = options.huge_pages && stays;
    if huge_pages && is_reserved {
        memory.make_huge(0..geometry.file_bytes);
    }
    let written = if is_reserved {
        index::Table::new(&geometry).all()
    } else {
        written_buckets(&file, &memory, &geometry).max(first_buckets(&geometry))
    };
    if !is_reserved {
        // A copy of the file may have holes where the original had zeros.
        SparseFile::new(&file, None)
            .and_then(|sparse| reserve_tables(&sparse, &geometry, written))
            .map_err(failed("reserve space for", path))?;
    }
    migrate::convert(header);
    header.begin_life();
    let Parts { index, mut allocator, keys, highest, mut recovered, torn } = recover(&memory, &geometry, written);
    let notes = Notes::new(&memory, &geometry);
    recovered.unreadable_notes = notes.mend();
    if header.is_of(boot) {
        notes.doubt(&recovered.unreadable_notes, &highest);
    } else {
        notes.doubt_all(&highest);
    }
    notes.drop_damaged(&torn);
    let mut limbo = Limbo::new(&geometry);
    limbo.recover(&memory, &file, |at| adopt_pinned(&memory, &geometry, at, &mut allocator));
    header.set_writer(options.incarnation, std::process::id(), boot);
    // After the new incarnation: a producer that locks its room only now sees that one, and lets go.
    let mut rooms = Rooms::new(options.incarnation);
    rooms.recover(&file, &geometry, &mut allocator).map_err(failed("find the rooms of", path))?;
    reserve_mapped_chunks(&memory, &file, &geometry, &mut allocator, &mut limbo);
    header.end_change();
    pins::show_writer(&file, &geometry);
    let mut table = Table::new(options, &geometry, (file, memory), (index, allocator, keys), (limbo, rooms));
    table.objects = recovered.objects;
    if !is_reserved {
        table.growth = Some(Growth::start(&mut table, huge_pages).map_err(failed("reserve space for", path))?);
    }
    table.count_key_heap();
    table.finish_notes();
    table.build_catalogs();
    Ok((table, recovered))
}

fn map(file: &fs::File, bytes: usize, path: &Path) -> Result<Arc<Memory>, OpenError> {
    warn_of_copy_on_write(file, path);
    Memory::writable(file, bytes).map(Arc::new).map_err(explain_mapping_error).map_err(failed("map", path))
}

/// Reserves all of an existing file, and returns whether there was enough memory.
fn reserve_existing(file: &fs::File, geometry: &Geometry) -> bool {
    let missing_bytes = geometry.file_bytes as u64 - allocated_bytes(file).min(geometry.file_bytes as u64);
    SparseFile::new(file, None).is_ok_and(|sparse| {
        sparse.machine().is_some_and(|machine| machine.available(Need::Essential) >= missing_bytes)
            && sparse.reserve(0, 0..geometry.file_bytes).is_ok()
    })
}

/// Whether an option is as the file has it.
fn agree<T: PartialEq + ToString>(path: &Path, what: &'static str, wanted: &T, found: &T) -> Result<(), OpenError> {
    if wanted == found {
        return Ok(());
    }
    Err(OpenError::Mismatch { path: path.to_path_buf(), what, wanted: wanted.to_string(), found: found.to_string() })
}

pub(crate) fn is_out_of_space(error: &OpenError) -> bool {
    matches!(error, OpenError::Io { source, .. } if is_for_want_of_room(source))
}

pub(super) fn is_for_want_of_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
