//! How a store comes to be: made empty, or opened as a server left it.

use std::{collections::BTreeSet, fmt, fs, io, path::Path, sync::Arc};

use compact_str::CompactString;
use star_core::{Key, StarId, object::Catalog, store::prelude::*};

use super::{
    ColdKeys, EvictionQueues, Gauges, MappedStore,
    growth::{AREA_BYTES_MIN, explain_shortage, first_buckets, geometry_for, geometry_instead_of, reserve_tables},
    tiering::Tiering,
};
use crate::{
    alloc::Allocator,
    checksum::Arriving,
    error::OpenError,
    file::{self, OldFile, failed},
    header::Header,
    index::{Index, Table},
    layout::{Geometry, Options},
    machine::Need,
    memory::Memory,
    migrate,
    new_file::{self, Place},
    notes::{Applying, Notes},
    notices::Journal,
    pins::{self, Limbo},
    process_limits::{check_file_length, explain_mapping_error},
    recover::{Parts, Recovered, adopt_pinned, recover},
    room::{disable_copy_on_write, reserve, warn_of_copy_on_write},
    rooms::Rooms,
    sparse::{SparseFile, allocated_bytes, written_buckets},
    trust,
};

mod resize;

impl MappedStore {
    /// The file that readers open.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes an empty store. An old one at the path is replaced, and its readers are told; any other file is refused.
    /// The old one's room is free again when its last reader has let go, so there must be room for both.
    pub fn create(options: &Options) -> Result<Self, OpenError> {
        let geometry = geometry_for(options)?;
        trust::check_place(&options.path)?;
        let old = OldFile::claim(&options.path)?;
        let (store, place) = Self::prepare(options, &geometry)?;
        if let Some(old) = &old {
            old.supersede();
        }
        place.install(&store.file, &store.path, old.is_some())?;
        pins::show_writer(&store.file, &geometry);
        Ok(store)
    }

    /// Makes an empty store where there is one that [`Self::open`] refuses, because somebody asked for it: the objects are lost.
    ///
    /// The old file is not kept under another name, where it would take as much memory as the new one for good. It goes once
    /// the new one is made; where there is no room for both, it goes first.
    pub fn replace(options: &Options) -> Result<Self, OpenError> {
        match Self::create(options) {
            Err(error) if is_out_of_space(&error) => {}
            result => return result,
        }
        if let Some(old) = OldFile::claim(&options.path)? {
            old.supersede();
            fs::remove_file(&options.path).map_err(failed("remove", &options.path))?;
        }
        Self::create_after_release(options)
    }

    /// Fails if the file at `path` is a store of a newer format. Call it before a store is replaced without the operator's consent.
    pub fn check_not_newer(path: &Path) -> Result<(), OpenError> {
        match fs::File::open(path).map(|file| file::inspect(&file, path)) {
            Ok(Err(error @ OpenError::NewerFormat { .. })) => Err(error),
            _ => Ok(()),
        }
    }

    /// An empty store whose file is in no place yet.
    fn prepare(options: &Options, geometry: &Geometry) -> Result<(Self, Place), OpenError> {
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
            (Table::new(geometry).all(), geometry.area_bytes)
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
        let mut store = Self::assemble(options, geometry, (file, memory), objects, held);
        if is_sparse {
            store
                .start_growth(options.huge_pages)
                .map_err(explain_shortage)
                .map_err(failed("reserve space for", path))?;
        }
        Ok((store, place))
    }

    /// Creates the state around a mapped file, without a journal.
    fn assemble(
        options: &Options,
        geometry: &Geometry,
        (file, memory): (file::Locked, Arc<Memory>),
        (index, allocator, keys): (Index, Allocator, Vec<BTreeSet<CompactString>>),
        (limbo, rooms): (Limbo, Rooms),
    ) -> Self {
        Self {
            index,
            allocator,
            gauges: Gauges::default(),
            growth: None,
            key_heap_bytes: 0,
            marks: Allocator::new(geometry.marks_bytes),
            keys,
            limbo,
            rooms,
            journal: Journal::new(options.incarnation),
            catalogs: vec![Catalog::default(); geometry.stars.into()],
            arriving: Arriving::default(),
            cold: ColdKeys::new(geometry.stars),
            tiering: Tiering::default(),
            eviction_queues: EvictionQueues::default(),
            journaling: None,
            referenced_files: Vec::new(),
            suspended: BTreeSet::new(),
            requested: BTreeSet::new(),
            rebuild: None,
            reads: Arc::default(),
            moved_bytes: 0,
            objects: 0,
            placed: 0,
            path: options.path.clone(),
            file,
            memory,
            geometry: *geometry,
        }
    }

    /// Opens the store that a server left, by a clean stop or a crash. All its published objects are there, checked;
    /// no key is dirty; nothing is placed; readers have no lease and no star is served until the caller says so.
    ///
    /// A store of another size than the options ask for gets the new one, with all that is in it; where that cannot be done, it
    /// stays as it is, and [`Recovered::kept_size`] says why. A file that is refused is left as it was.
    pub fn open(options: &Options) -> Result<(Self, Recovered), OpenError> {
        let wanted = geometry_for(options)?;
        trust::check_place(&options.path)?;
        new_file::sweep(&options.path);
        let (mut store, mut recovered) = Self::open_as_it_is(options, &wanted)?;
        let wanted = geometry_instead_of(&store.geometry, options, wanted);
        if store.geometry != wanted {
            match store.resized(options, &wanted) {
                Ok(resized) => store = resized,
                Err(why) => {
                    recovered.kept_size = Some(why);
                    if options.huge_pages && store.growth.is_none() {
                        store.memory.make_huge(0..store.geometry.file_bytes);
                    }
                }
            }
        }
        Ok((store, recovered))
    }

    fn open_as_it_is(options: &Options, wanted: &Geometry) -> Result<(Self, Recovered), OpenError> {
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
            Table::new(&geometry).all()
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
        super::chunks::reserve_mapped_chunks(&memory, &file, &geometry, &mut allocator, &mut limbo);
        header.end_change();
        pins::show_writer(&file, &geometry);
        let mut store = Self::assemble(options, &geometry, (file, memory), (index, allocator, keys), (limbo, rooms));
        store.objects = recovered.objects;
        if !is_reserved {
            store.start_growth(huge_pages).map_err(failed("reserve space for", path))?;
        }
        store.count_key_heap();
        store.finish_notes();
        store.build_catalogs();
        Ok((store, recovered))
    }

    /// Whether a star's objects are whole but for damaged ones, which were dropped when the store was opened. Also true if some
    /// may be missing because the machine or the note did not last ([`Note::life`] is 0). `noted` calls such a store not
    /// whole.
    ///
    /// [`Note::life`]: star_core::note::Note::life
    pub fn is_whole_but_for_damage(&self, star: StarId) -> bool {
        Notes::new(&self.memory, &self.geometry).is_whole_but_for_damage(star)
    }

    /// Finds out of each star's last write whether it was applied: a reader may have seen it.
    fn finish_notes(&self) {
        let notes = Notes::new(&self.memory, &self.geometry);
        for star in (0..self.geometry.stars).map(StarId) {
            let Some(Applying { seq, key_hash, version }) = notes.applying(star) else { continue };
            let mut keys = self.keys[usize::from(star.0)].iter().map(|key| Key::new(key.as_str()));
            let key = keys.find(|key| key.hash() == key_hash);
            let is_applied = key.and_then(|key| self.get(&key).object.map(|object| object.version)) == version;
            notes.finish_applying(star, is_applied.then_some(seq));
        }
    }
}

impl Drop for MappedStore {
    fn drop(&mut self) {
        self.header().end_life();
        pins::hide_writer(&self.file, &self.geometry);
    }
}

impl fmt::Debug for MappedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MappedStore").field("path", &self.path).field("usage", &self.usage()).finish_non_exhaustive()
    }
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

pub(super) fn is_out_of_space(error: &OpenError) -> bool {
    matches!(error, OpenError::Io { source, .. } if is_for_want_of_room(source))
}

fn is_for_want_of_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
