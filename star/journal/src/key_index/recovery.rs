//! Opens the key indexes of a journal at a start, and makes each the snapshot of its star.
//!
//! The snapshot file of such a star has no objects, and a [`Pointer`] in place of the state.

use std::{io, path::Path, sync::Arc};

use star_core::{Clock, StarId, message::from_postcard, object::Catalog, planted::is_planted};

use super::{
    FORMAT, Header, IndexTree, is_transient, malformed,
    manifest::{self, DamagedFile, Manifest, RecoveredManifest},
    rebuild::TableList,
    registry::DAMAGED_ID,
    tag,
};
use crate::{
    Damage, DamageKind, JournalError,
    directory::{Directory, Listing, Name},
    fs::is_io_error,
    journal::Access,
    snapshot::SnapshotFile,
};

/// No state begins with this.
const MAGIC: [u8; 8] = *b"STARKEYS";

/// Names an index, and the oldest manifest that has the snapshot's flush.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pointer {
    pub(super) id: u64,
    manifest: u64,
}

impl Pointer {
    pub(super) fn to_any_manifest(id: u64) -> Self {
        Self { id, manifest: 0 }
    }

    /// Returns the indexes that a lost snapshot file of a star may have named, the latest first.
    pub(super) fn to_each_index(listing: &Listing, star: StarId) -> Vec<Self> {
        let of_star = listing.indexes().rev().filter(|(of, id)| *of == star && *id != DAMAGED_ID);
        of_star.map(|(_, id)| Self::to_any_manifest(id)).collect()
    }

    /// Fails if the manifest cannot be read back. The pointer would make a start refuse the earlier copy, and leave it with none.
    pub(crate) fn to(index: &IndexTree) -> io::Result<Vec<u8>> {
        let manifest = match index.copy_manifest() {
            Err(_) if is_planted("index-unreadable-manifest-published") => index.manifest(),
            number => number?,
        };
        Ok([MAGIC, index.id.to_le_bytes(), manifest.to_le_bytes()].concat())
    }

    pub(crate) fn decode(state: &[u8]) -> Option<Self> {
        let ([MAGIC, id, manifest], []) = state.as_chunks() else { return None };
        Some(Self { id: u64::from_le_bytes(*id), manifest: u64::from_le_bytes(*manifest) })
    }
}

/// An index that holds a snapshot.
#[derive(Debug)]
pub(crate) struct OpenIndex {
    pub(crate) tree: Arc<IndexTree>,
    pub(crate) needed_from: u64,
    pub(crate) state: Vec<u8>,
    pub(crate) catalog: Catalog,
    /// Only a tool gets an index with damage that is not corrected.
    damage: Option<Damage>,
    /// The directory that a tool has opened instead of the index's own.
    _mirror: Option<tempfile::TempDir>,
}

/// Gives each snapshot the index that it names. A star whose snapshot file is lost gets its latest index, which has a state of its own.
pub(crate) fn attach_indexes(
    directory: &Directory,
    listing: &Listing,
    access: Access,
    snapshots: &mut Vec<SnapshotFile>,
) -> Result<(), JournalError> {
    for (star, _) in listing.indexes() {
        if let Err(place) = snapshots.binary_search_by_key(&star, |snapshot| snapshot.star) {
            snapshots.insert(place, SnapshotFile::missing(directory, star));
        }
    }
    for snapshot in snapshots.iter_mut() {
        let star = snapshot.star;
        let candidates: Vec<Pointer> = match snapshot.stored_state().map(Pointer::decode) {
            Some(pointer) => pointer.into_iter().collect(),
            None => Pointer::to_each_index(listing, star),
        };
        for pointer in candidates {
            let path = directory.path_of(Name::Index(star, pointer.id));
            match open(star, pointer, &path, access) {
                Ok(index) => {
                    let damage = index.damage.clone();
                    snapshot.attach(index);
                    snapshot.damage = damage.or(snapshot.damage.take());
                    break;
                }
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    return Err(JournalError::NewerFormat { path });
                }
                Err(error) if may_open_later(&error) => {
                    return Err(JournalError::io("read", &path)(error));
                }
                Err(error) if snapshot.is_pointer() => {
                    snapshot.needed_from = None;
                    snapshot.damage = Some(cannot_be_opened(star, &path, &error.to_string()));
                }
                Err(_) => {}
            }
        }
    }
    // An unfinished first flush is no damage.
    snapshots.retain(|snapshot| !snapshot.is_missing() || snapshot.needed_from.is_some());
    Ok(())
}

/// Returns whether an index has a newer format, and changes nothing in it. What cannot be read is left to [`attach_indexes`].
pub(crate) fn is_newer(star: StarId, id: u64, path: &Path) -> bool {
    let Ok(RecoveredManifest { manifest, header, .. }) = RecoveredManifest::read(path, 0) else { return false };
    let stored = || {
        let mirror = manifest::mirror(path, &manifest).ok()?;
        let header = IndexTree::open(star, id, mirror.path()).ok()?.read(&[tag::HEADER]).ok()??;
        Some(header.to_vec())
    };
    header.or_else(stored).is_some_and(|header| header.first() > Some(&FORMAT))
}

/// Returns whether a start must fail, instead of treating the index as lost.
pub(super) fn may_open_later(error: &io::Error) -> bool {
    is_transient(error) || crate::fs::is_full(error) || error.kind() == io::ErrorKind::Interrupted
}

fn cannot_be_opened(star: StarId, path: &Path, why: &str) -> Damage {
    Damage::new(DamageKind::Snapshot(star), path.to_owned(), 0, format!("a server cannot open the key index: {why}"))
}

/// Opens the damaged indexes that a server has kept while it copies their stars again, to read them. Omits those that cannot be opened.
pub(crate) fn open_replaced_indexes(directory: &Directory, listing: &Listing) -> Vec<OpenIndex> {
    let open_replaced = |(star, id)| {
        open(star, Pointer::to_any_manifest(id), &directory.path_of(Name::Index(star, id)), Access::Read).ok()
    };
    listing.indexes().filter(|(_, id)| *id == DAMAGED_ID).filter_map(open_replaced).collect()
}

pub(super) fn open(star: StarId, pointer: Pointer, path: &Path, access: Access) -> io::Result<OpenIndex> {
    let RecoveredManifest { manifest, header: copied_header, damaged } =
        RecoveredManifest::read(path, pointer.manifest)?;
    let mirror = (access == Access::Read).then(|| manifest::mirror(path, &manifest)).transpose()?;
    if access == Access::Write && damaged == Some(DamagedFile::Original) {
        manifest.write(path)?;
    }
    let opened_path = mirror.as_ref().map_or(path, tempfile::TempDir::path);
    let (tree, rebuilt) = open_tree(star, pointer.id, opened_path, &manifest, access)?;
    let is_copied = copied_header.is_some();
    let no_header = || rebuilt.clone().map_or_else(|| malformed("the header"), io::Error::other);
    let bytes = read_header(&tree, copied_header)?.ok_or_else(no_header)?;
    let Header { needed_from, totals, state } = match bytes.split_first() {
        Some((&FORMAT, header)) => from_postcard(header).map_err(|_| malformed("the header"))?,
        _ => return Err(io::ErrorKind::Unsupported.into()),
    };
    if state.is_empty() {
        return Err(io::Error::other("it is from an unfinished repair"));
    }
    *tree.totals.lock() = totals;
    let catalog = match tree.catalog() {
        // A tool salvages the readable objects, and needs no counts of runs for that.
        Err(error) if access == Access::Read && !is_transient(&error) => Catalog::default(),
        catalog => catalog?,
    };
    match access {
        Access::Write if is_copied => tree.keep_manifest_copy(),
        Access::Write => drop(tree.copy_manifest()),
        Access::Read => {}
    }
    let corrected = damaged.map(|file| Damage::new(DamageKind::Corrected, path.to_owned(), 0, file.description()));
    let damage = rebuilt.map(|why| cannot_be_opened(star, path, &why)).or(corrected);
    Ok(OpenIndex { tree: Arc::new(tree), needed_from, state: state.to_vec(), catalog, damage, _mirror: mirror })
}

/// Prefers the header in the manifest's copy: a tree that has lost a table may show an older one.
fn read_header(tree: &IndexTree, copied: Option<Vec<u8>>) -> io::Result<Option<Vec<u8>>> {
    let stored = tree.read(&[tag::HEADER]);
    let Some(copied) = copied.filter(|_| !is_planted("index-header-copy-ignored")) else {
        return Ok(stored?.map(|header| header.to_vec()));
    };
    if let Err(error) = stored {
        // That stops compactions, which could not write the header to the next copy.
        tree.fault(&error);
    }
    Ok(Some(copied))
}

/// Opens a tree. For a tool, `path` is a mirror, in which tables that cannot be opened are rebuilt. The text then names those.
pub(super) fn open_tree(
    star: StarId,
    id: u64,
    path: &Path,
    manifest: &Manifest,
    access: Access,
) -> io::Result<(IndexTree, Option<String>)> {
    let opened = IndexTree::open(star, id, path);
    if !is_planted("index-lost-with-a-restored-manifest") {
        manifest.check_unchanged(path)?;
    }
    let error = match opened {
        Ok(tree) => return Ok((tree, None)),
        Err(error) if is_transient(&error) => return Err(error),
        Err(error) => error,
    };
    let tables = TableList::read(path, manifest.number)?;
    let damaged = tables.damaged_tables()?;
    let names: Vec<String> = damaged.iter().map(|table| format!("{}/{table}", manifest::TABLES)).collect();
    let what = match &names[..] {
        [] => return Err(error),
        names if is_io_error(&error) => {
            format!("an I/O error hides {}, which may be intact: {error}", names.join(", "))
        }
        [name] => format!("{name} is missing or not intact"),
        names => format!("{} are missing or not intact", names.join(", ")),
    };
    if access != Access::Read {
        return Err(io::Error::other(what));
    }
    let lost = tables.rebuild(&damaged)?;
    let mut tree = IndexTree::open(star, id, path)?;
    tree.lost = if is_planted("index-lost-table-unreported") { Vec::new() } else { lost };
    tree.damaged_since = Clock.now().into();
    tree.has_io_error = is_io_error(&error).into();
    Ok((tree, Some(what)))
}
