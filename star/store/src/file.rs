//! The file itself: written by one process at a time, and refused if it is not what it should be.

use std::{
    fs::{self, File, OpenOptions, Permissions, TryLockError},
    io,
    ops::Deref,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

use star_core::store::GroupAccess;
use tracing::warn;

use crate::{
    error::{AtPath, OpenError},
    header::{Description, Header},
    layout::{FORMAT, Geometry, HEADER_BYTES, Options},
    memory::Memory,
    migrate,
};

/// Turns what the system said into an error that names the file.
pub(crate) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Io { action, path: path.to_path_buf(), source }
}

/// Says who may read the file, whatever the process's mask.
pub(crate) fn permit(file: &File, path: &Path, group: GroupAccess) -> Result<(), OpenError> {
    file.set_permissions(Permissions::from_mode(group.mode())).map_err(failed("set the permissions of", path))
}

/// A file that only this process writes.
///
/// The lock is let go of by name when this is dropped: merely closing the file leaves it locked for as long as a process
/// that was forked meanwhile, and has not become another program yet, has it open too.
#[derive(Debug)]
pub(crate) struct Locked(File);

impl Locked {
    pub(crate) fn take(file: File, path: &Path) -> Result<Self, OpenError> {
        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => {
                // A file that is too short for a header cannot be read through a mapping.
                let whole = file.metadata().is_ok_and(|found| found.len() >= HEADER_BYTES as u64);
                let header = whole.then(|| Memory::read_only(&file, HEADER_BYTES)).and_then(Result::ok);
                let pid = header.map_or(0, |memory| Header(&memory).pid());
                Err(OpenError::InUse { path: path.to_path_buf(), pid })
            }
            Err(TryLockError::Error(source)) => Err(failed("lock", path)(source)),
        }
    }
}

impl Deref for Locked {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        // It cannot fail for an open file, and closing it is all that could be done then.
        let _ = self.0.unlock();
    }
}

/// Opens the file at a path for this process alone.
pub(crate) fn open_locked(path: &Path) -> Result<Locked, OpenError> {
    loop {
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(failed("open", path))?;
        let file = Locked::take(file, path)?;
        // Another file may have taken its place before it was locked: then that one is the store.
        let identity = |found: fs::Metadata| (found.dev(), found.ino());
        let (here, there) = (file.metadata().map(identity), fs::metadata(path).map(identity));
        if here.is_ok() && here.ok() == there.ok() {
            return Ok(file);
        }
    }
}

/// Checks that a file is a whole store, and says where everything is in it.
pub(crate) fn inspect(file: &File, path: &Path) -> Result<Geometry, OpenError> {
    let (description, file_bytes) = describe(file, path)?;
    description.geometry(path, file_bytes)
}

/// Returns a file's unchecked description, and its length.
pub(crate) fn describe(file: &File, path: &Path) -> Result<(Description, u64), OpenError> {
    let file_bytes = file.metadata().map_err(failed("examine", path))?.len();
    if file_bytes < HEADER_BYTES as u64 {
        return Err(OpenError::Truncated {
            path: path.to_path_buf(),
            wanted_bytes: HEADER_BYTES as u64,
            found_bytes: file_bytes,
        });
    }
    let header = Memory::read_only(file, HEADER_BYTES).map_err(failed("map", path))?;
    Ok((Header(&header).description(), file_bytes))
}

/// Checks a file for its server, which knows what the description should be: damage to one word of it is mended.
pub(crate) fn inspect_and_mend(file: &File, options: &Options, wanted: &Geometry) -> Result<Geometry, OpenError> {
    let path = options.path.as_path();
    migrate::inspect(file, path).or_else(|error| {
        let is_long_enough = file.metadata().is_ok_and(|found| found.len() == wanted.file_bytes as u64);
        let header = is_long_enough.then(|| Memory::writable(file, HEADER_BYTES)).and_then(Result::ok);
        if header.is_some_and(|header| Header(&header).mend(wanted, &options.cluster)) {
            warn!(path = %path.display(), "repaired the damaged header of the object store from the configuration");
            return Ok(*wanted);
        }
        Err(error)
    })
}

/// A store that is about to be replaced; locked, so that no writer starts on it meanwhile.
#[derive(Debug)]
pub(crate) struct OldFile {
    _file: Locked,
    /// Its header, unless the file is too short for one.
    header: Option<Memory>,
}

impl OldFile {
    /// The store at the path, if there is a file. Anything but a store, and a store that is in use, is refused.
    pub(crate) fn claim(path: &Path) -> Result<Option<Self>, OpenError> {
        let file = match open_locked(path) {
            Ok(file) => file,
            Err(error) if error.at_path() == AtPath::Nothing => return Ok(None),
            Err(error) => return Err(error),
        };
        let bytes = file.metadata().map_err(failed("examine", path))?.len();
        if bytes < HEADER_BYTES as u64 {
            // Too short to be mapped; an empty file, or a store that was cut, is still ours to replace.
            if !starts_as_store(path)? {
                return Err(OpenError::Foreign { path: path.to_path_buf() });
            }
            return Ok(Some(Self { _file: file, header: None }));
        }
        let memory = Memory::writable(&file, HEADER_BYTES).map_err(failed("map", path))?;
        if !Header(&memory).was_store() {
            return Err(OpenError::Foreign { path: path.to_path_buf() });
        }
        Ok(Some(Self { _file: file, header: Some(memory) }))
    }

    /// Tells the readers that still map the file.
    pub(crate) fn supersede(&self) {
        let Some(header) = self.header.as_ref().map(Header) else { return };
        // A file of an unknown format is left to its lease.
        if header.has_format(FORMAT) { header.supersede() } else { migrate::supersede(header) }
    }
}

fn starts_as_store(path: &Path) -> Result<bool, OpenError> {
    let bytes = fs::read(path).map_err(failed("read", path))?;
    let magic = crate::layout::MAGIC.to_ne_bytes();
    let known = bytes.len().min(magic.len());
    Ok(bytes[..known] == magic[..known])
}

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// What names the machine's present run: the lease in a file is of a clock that begins anew with each.
pub(crate) fn boot_id() -> Result<[u64; 2], OpenError> {
    let path = Path::new(BOOT_ID);
    let text = fs::read_to_string(path).map_err(failed("read", path))?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    u128::from_str_radix(&digits, 16)
        .map(|id| [(id >> 64) as u64, id as u64])
        .map_err(|_| failed("read a number from", path)(io::ErrorKind::InvalidData.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_lock_is_free_though_another_has_the_same_open_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let open = || OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).unwrap();
        let locked = Locked::take(open(), &path).unwrap();
        // What a process has that was forked and has not started its program.
        let inherited = locked.try_clone().unwrap();
        assert!(matches!(Locked::take(open(), &path), Err(OpenError::InUse { pid: 0, .. })));
        drop(locked);
        assert!(Locked::take(open(), &path).is_ok());
        drop(inherited);
    }
}
