//! The list of the disks that hold a journal's value files, which the server and `star disk` both change.
//!
//! The file begins with the [prefix](crate::format) of a log file: a zero, the generation, and the checksum of the entries. It then has
//! three texts for each disk, each ended by a zero byte: its role, its root and its directory. There are two copies, and the intact one
//! with the higher generation counts.

use std::{
    ffi::OsStr,
    fs::TryLockError,
    hash::{BuildHasher, RandomState},
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    JournalError,
    batch::{NUMBER_MAX, word},
    contents::Contents,
    directory::{Directory, Name},
    format::{self, FORMAT, PREFIX_BYTES},
    fs::{FileSystem, Os, if_found},
    migrate::{self, OldFile},
};

/// How long a change waits for another one.
const LOCK_ATTEMPTS: u32 = 500;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// What a disk is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskRole {
    /// It takes new values.
    Active,
    /// Its values are being moved to the other disks.
    Draining,
    /// It is no longer used, or has left this path. The entry keeps [`JournalOptions::data_directories`](crate::JournalOptions) from adding it again.
    Removed,
}

impl DiskRole {
    const NAMES: [(Self, &str); 3] =
        [(Self::Active, "active"), (Self::Draining, "draining"), (Self::Removed, "removed")];
}

/// One disk of a journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskEntry {
    /// The path that the operator has named, or at which the disk was last found.
    pub root: PathBuf,
    /// The directory of the value files; `None` for the journal's own. Its name is random, so that an empty mount point, or the disk of
    /// an earlier journal, is never mistaken for it.
    pub directory: Option<PathBuf>,
    /// What it is used for.
    pub role: DiskRole,
}

/// The disks of a journal. Without an active one, the journal's own directory takes the values.
#[derive(Debug)]
pub struct DiskList {
    pub(crate) journal: Directory,
    pub(crate) generation: u64,
    pub(crate) entries: Vec<DiskEntry>,
    /// Whether the files differ from this list, or from each other.
    pub(crate) needs_saving: bool,
    /// Whether there is a file, but no intact one.
    pub(crate) is_unreadable: bool,
}

impl DiskList {
    /// Reads the list of the journal in this directory.
    pub fn read(journal: &Path) -> Result<Self, JournalError> {
        Self::load(&Directory::open(Arc::new(Os), journal).map_err(JournalError::io("open", journal))?)
    }

    /// Reads the list for a change, and keeps others from changing it until it is dropped. The server may be running.
    pub fn edit(journal: &Path) -> Result<Self, JournalError> {
        let list = Self::lock(Arc::new(Os), journal)?;
        format::check(&list.journal).map(|()| list)
    }

    pub(crate) fn lock(fs: Arc<dyn FileSystem>, path: &Path) -> Result<Self, JournalError> {
        let journal = Directory::open(fs, path).map_err(JournalError::io("open", path))?;
        for _ in 0..LOCK_ATTEMPTS {
            match journal.try_lock(false) {
                Ok(()) => return Self::load(&journal),
                Err(TryLockError::WouldBlock) => std::thread::park_timeout(LOCK_PAUSE),
                Err(TryLockError::Error(error)) => return Err(JournalError::io("lock", path)(error)),
            }
        }
        Err(JournalError::io("lock", path)(io::Error::other("another process is changing its disks")))
    }

    pub(crate) fn load(journal: &Directory) -> Result<Self, JournalError> {
        let read = |name: Name| {
            let path = journal.path_of(name);
            let bytes = if_found(Contents::copy(&*journal.fs, &path)).map_err(JournalError::io("read", &path))?;
            bytes.map(|bytes| decode(&bytes, &path)).transpose()
        };
        let [first, copy] = [read(Name::DiskList)?, read(Name::DiskListCopy)?];
        let old = read(Name::Old(OldFile::DiskListCopy))?;
        let files = [&old, &first, &copy].into_iter().flatten();
        let newest = files.clone().flatten().max_by_key(|(generation, _)| *generation).cloned();
        let is_unreadable = files.count() > 0 && newest.is_none();
        let (generation, entries) = newest.clone().unwrap_or_default();
        let mut list = Self { journal: journal.clone(), generation, entries, needs_saving: false, is_unreadable };
        let is_copy_right = if list.data_directories().next().is_some() { copy == first } else { copy.is_none() };
        list.needs_saving = is_unreadable || first.flatten() != newest || !is_copy_right;
        Ok(list)
    }

    /// Returns all entries, also those of removed disks.
    pub fn entries(&self) -> &[DiskEntry] {
        &self.entries
    }

    /// Returns the directories outside the journal that may have its value files.
    pub fn data_directories(&self) -> impl Iterator<Item = &Path> {
        self.entries
            .iter()
            .filter(|entry| entry.role != DiskRole::Removed)
            .filter_map(|entry| entry.directory.as_deref())
    }

    /// Returns the paths to add to a new journal of the same server: those in use and mounted, and those of `configured` that are new.
    pub fn roots_for_new_journal(&self, configured: &[PathBuf]) -> Vec<PathBuf> {
        let mut list = Self { journal: self.journal.clone(), entries: self.entries.clone(), ..*self };
        if let Err(error) = list.locate_any(configured) {
            warn!(%error, "the listed paths of the data disks are used");
        }
        let root_of = |entry: &DiskEntry| match &entry.directory {
            Some(directory) => self.journal.fs.stat(directory).is_ok().then(|| entry.root.clone()),
            None => Some(self.journal.path.parent()?.parent()?.to_owned()),
        };
        let active = list.entries.iter().filter(|entry| entry.role == DiskRole::Active).filter_map(root_of);
        let is_new = |root: &&PathBuf| list.find(root).is_none() && list.found_under(root).is_none();
        active.chain(configured.iter().filter(is_new).cloned()).collect()
    }

    /// Returns the entry for the path that an operator has named.
    pub fn find(&self, root: &Path) -> Option<&DiskEntry> {
        let entries = self.positions(root).into_iter().map(|position| &self.entries[position]);
        entries.min_by_key(|entry| (entry.role == DiskRole::Removed, entry.role == DiskRole::Active))
    }

    /// Returns the entries of a path. There are several if disks were copied onto one.
    fn positions(&self, root: &Path) -> Vec<usize> {
        let is_own = self.is_journal(root);
        let Ok(root) = std::path::absolute(root) else { return Vec::new() };
        let is_meant = |entry: &DiskEntry| if is_own { entry.directory.is_none() } else { entry.root == root };
        (0..self.entries.len()).filter(|position| is_meant(&self.entries[*position])).collect()
    }

    /// Returns where the data directory under `root` goes: like the journal, into `<cluster>/<server>`.
    pub fn parent_under(&self, root: &Path) -> PathBuf {
        let names: Vec<&OsStr> = self.journal.path.iter().rev().take(2).filter(|name| *name != "/").collect();
        names.into_iter().rev().fold(root.to_owned(), |path, name| path.join(name))
    }

    /// Returns whether `root` stands for the journal's own directory.
    pub fn is_journal(&self, root: &Path) -> bool {
        let stat = |path: &Path| self.journal.fs.stat(path).ok();
        let paths = [root.to_owned(), self.parent_under(root)];
        stat(&self.journal.path)
            .is_some_and(|own| paths.iter().filter_map(|path| stat(path)).any(|found| found.is_same_file(&own)))
    }

    /// Makes a disk take values. Unless it is in use already, this creates a data directory under `root`, which must exist.
    pub fn add(&mut self, root: &Path) -> io::Result<()> {
        if self.find(root).is_none_or(|entry| entry.role == DiskRole::Removed) && !self.is_journal(root) {
            let root = std::path::absolute(root)?;
            let directory = Some(self.create_directory(&root)?);
            self.entries.retain(|entry| entry.root != root);
            self.entries.push(DiskEntry { root, directory, role: DiskRole::Active });
        }
        self.set_role(root, DiskRole::Active);
        Ok(())
    }

    /// Fails unless `root` exists, and is as durable as the journal.
    pub(crate) fn check_root(&self, root: &Path) -> io::Result<()> {
        let fs = &self.journal.fs;
        fs.stat(root)?;
        if fs.volume(root)?.is_memory && !fs.volume(&self.journal.path)?.is_memory {
            return Err(io::Error::other("it is in memory, so a reboot would lose its values"));
        }
        Ok(())
    }

    fn create_directory(&self, root: &Path) -> io::Result<PathBuf> {
        self.check_root(root)?;
        let fs = &self.journal.fs;
        // The standard library seeds this key from the kernel's random source.
        let path = self.parent_under(root).join(format!("{:016x}", RandomState::new().hash_one(0)));
        fs.create_directory(&path)?;
        Directory::open(Arc::clone(fs), &path)?.sync_parents()?;
        Ok(path)
    }

    /// Changes the role of a listed disk, or of the journal's own directory. No file of the disk is touched. A removed data disk
    /// stays removed.
    pub fn set_role(&mut self, root: &Path, role: DiskRole) {
        let has_left = |entry: &DiskEntry| entry.role == DiskRole::Removed && entry.directory.is_some();
        let positions = self.positions(root);
        if positions.is_empty() && self.is_journal(root) {
            self.entries.push(DiskEntry { root: self.journal.path.clone(), directory: None, role });
            self.needs_saving = true;
        }
        for position in positions {
            if !has_left(&self.entries[position]) {
                self.entries[position].role = role;
                self.needs_saving = true;
            }
        }
    }

    /// Makes the changes durable. A running server applies them within a second.
    pub fn save(&mut self) -> io::Result<()> {
        if self.needs_saving {
            self.generation += 1;
            self.write_to(&self.journal)?;
            self.needs_saving = false;
        }
        Ok(())
    }

    /// After a crash, either the previous list counts, or this one.
    pub(crate) fn write_to(&self, directory: &Directory) -> io::Result<()> {
        let has_data_disks = self.data_directories().next().is_some();
        let bytes = self.encode();
        for name in has_data_disks.then_some(Name::DiskListCopy).into_iter().chain([Name::DiskList]) {
            directory.replace_file(name, &bytes)?;
            directory.sync()?;
        }
        if has_data_disks { Ok(()) } else { directory.remove(&directory.path_of(Name::DiskListCopy)) }
    }

    fn encode(&self) -> Vec<u8> {
        let mut texts = Vec::new();
        for DiskEntry { root, directory, role } in &self.entries {
            let role = DiskRole::NAMES.iter().find(|(known, _)| known == role).map_or("", |(_, name)| name);
            for text in [OsStr::new(role), root.as_os_str(), directory.as_deref().map_or_default(Path::as_os_str)] {
                texts.extend(text.as_bytes());
                texts.push(0);
            }
        }
        [format::encode_prefix([0, self.generation, xxh3_64(&texts)]), texts].concat()
    }
}

/// Returns the generation and the entries of a file, or `None` if it is damaged.
fn decode(bytes: &[u8], path: &Path) -> Result<Option<(u64, Vec<DiskEntry>)>, JournalError> {
    match format::of_prefix(bytes) {
        Some(FORMAT | migrate::DISK_LIST_FORMAT) => {}
        Some(found) if found > FORMAT => return Err(JournalError::NewerFormat { path: path.to_owned() }),
        _ => return Ok(None),
    }
    let (prefix, texts) = bytes.split_at(PREFIX_BYTES);
    let generation = word(prefix, 2);
    if generation > NUMBER_MAX || word(prefix, 3) != xxh3_64(texts) {
        return Ok(None);
    }
    let texts: Vec<&OsStr> = texts.split(|byte| *byte == 0).map(OsStr::from_bytes).collect();
    let entries = texts.as_chunks().0.iter().map(|[role, root, directory]| {
        let (role, _) = DiskRole::NAMES.into_iter().find(|(_, name)| name == role)?;
        Some(DiskEntry { root: root.into(), directory: (!directory.is_empty()).then(|| directory.into()), role })
    });
    Ok(entries.collect::<Option<_>>().map(|entries| (generation, entries)))
}
