//! Records outside a journal's disk which file system holds it, so that a start without that disk is not taken for a first start.
//!
//! An empty directory on the recorded file system was emptied on purpose. On any other, the server may only rejoin its cluster.

use std::{
    env,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use star_control::agent::ExpectedCluster;
use star_core::{Incarnation, damage::shell_quoted, durable_file};
use tracing::{debug, warn};
use xxhash_rust::xxh3::xxh3_64;

/// A directory with more records than this is pruned. Half as many may stay whose file systems are absent.
const PRUNE_ABOVE: usize = 256;

/// The content of a record.
#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    journal: String,
    /// Only for the error message.
    mount_point: String,
    file_system: String,
    cluster: String,
    incarnation: Incarnation,
}

/// The record of one journal.
#[derive(Debug)]
pub(crate) struct DiskRecord {
    /// The file's name: a hash of the journal's parent directory, and the server's name.
    name: String,
    /// The directories that may have the record, in order of preference.
    directories: Vec<PathBuf>,
    /// Those that would still be there without the journal's disk.
    targets: Vec<PathBuf>,
    /// What is true of this start. The cluster is not known yet.
    current: Entry,
    is_in_memory: bool,
}

impl DiskRecord {
    /// Examines the file system of a journal. Logs why that is impossible.
    pub(crate) fn of(journal: &Path) -> Option<Self> {
        let warn =
            |error: &io::Error| warn!(%error, "cannot identify the journal's disk, so its absence goes unnoticed");
        Self::with_directories(journal, directories()).inspect_err(warn).ok()
    }

    fn with_directories(journal: &Path, directories: Vec<PathBuf>) -> io::Result<Self> {
        let journal = std::path::absolute(journal)?;
        let mounts = Mounts::read()?;
        let location =
            mounts.locate(&journal).ok_or_else(|| io::Error::other("/proc/self/mountinfo lacks its mount"))?;
        let outlasts_disk = |directory: &&PathBuf| {
            mounts.locate(directory).is_some_and(|own| {
                !own.is_in_memory() && (own.mount != location.mount || own.mount.point == Path::new("/"))
            })
        };
        let parent = xxh3_64(journal.parent().unwrap_or(&journal).as_os_str().as_encoded_bytes());
        Ok(Self {
            name: format!("{parent:016x}-{}", journal.file_name().unwrap_or_default().display()),
            targets: directories.iter().filter(outlasts_disk).cloned().collect(),
            directories,
            current: Entry {
                journal: journal.display().to_string(),
                mount_point: location.mount.point.display().to_string(),
                file_system: location.identity()?,
                cluster: String::new(),
                incarnation: Incarnation::default(),
            },
            is_in_memory: location.is_in_memory(),
        })
    }

    /// Returns the server's last registration, if its journal was on another file system then.
    pub(crate) fn expected_cluster(&self) -> Option<ExpectedCluster> {
        let mut own = self.directories.iter().filter(|directory| is_own(directory));
        let (directory, entry) = own.find_map(|directory| Some((directory, read(&directory.join(&self.name))?)))?;
        if entry.file_system == self.current.file_system {
            return None;
        }
        let (hash, _) = self.name.split_once('-')?;
        let refusal = format!(
            "the journal {} was on another file system, mounted at {}, and this start does not find its cluster. Mount that disk, and \
             start again. If the disk is permanently lost, run `rm {}-*`: the next start then continues without its objects",
            entry.journal,
            entry.mount_point,
            shell_quoted(&directory.join(hash).to_string_lossy()),
        );
        Some(ExpectedCluster { cluster: entry.cluster, incarnation: entry.incarnation, refusal })
    }

    /// Records that the server has registered. A server that can write no record still serves.
    pub(crate) fn save(mut self, cluster: &str, incarnation: Incarnation) {
        cluster.clone_into(&mut self.current.cluster);
        self.current.incarnation = incarnation;
        let is_written = |directory: &&PathBuf| {
            let written = self.write(directory);
            written
                .inspect_err(|error| debug!(%error, directory = %directory.display(), "cannot record the disk"))
                .is_ok()
        };
        // A journal in memory is expected to vanish.
        let written = self.targets.iter().filter(|_| !self.is_in_memory).find(is_written);
        if written.is_none() && !self.is_in_memory {
            warn!(
                "found no writable directory outside the journal's disk, so a start without that disk may create an empty cluster. Set \
                 XDG_STATE_HOME to one"
            );
        }
        for other in self.directories.iter().filter(|directory| Some(*directory) != written && is_own(directory)) {
            remove(&other.join(&self.name));
        }
    }

    fn write(&self, directory: &Path) -> io::Result<()> {
        let is_new = !directory.exists();
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        if !is_own(directory) {
            return Err(io::Error::other("it belongs to another user"));
        }
        if is_new {
            durable_file::sync_parent(directory)?;
        }
        if let Err(error) = prune(directory) {
            debug!(%error, "cannot prune the records of disks");
        }
        let temporary = directory.join(format!("{}.new", self.name));
        durable_file::replace(&directory.join(&self.name), &temporary, &serde_json::to_vec(&self.current)?)
    }
}

/// Returns the directories for records. The second serves users whose home is absent, read-only, or on the journal's disk.
fn directories() -> Vec<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = || Some(absolute("HOME").filter(|home| home.is_dir())?.join(".local/state"));
    let of_user = absolute("XDG_STATE_HOME").or_else(home).map(|state| state.join("star-disks"));
    let shared = format!("/var/tmp/star-disks-{}", rustix::process::geteuid().as_raw());
    of_user.into_iter().chain([shared.into()]).collect()
}

/// Returns whether a directory belongs to this user. Any user can take a name in `/var/tmp`.
fn is_own(directory: &Path) -> bool {
    directory.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw())
}

/// Reads a record. A missing or damaged one says nothing, and the next registration replaces it.
fn read(path: &Path) -> Option<Entry> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        debug!(%error, path = %path.display(), "cannot remove an outdated record of a disk");
    }
}

/// Removes the records of deleted journals, and the oldest of those whose file systems are absent.
fn prune(directory: &Path) -> io::Result<()> {
    let paths: Vec<PathBuf> = fs::read_dir(directory)?.flatten().map(|file| file.path()).collect();
    if paths.len() <= PRUNE_ABOVE {
        return Ok(());
    }
    let mounts = Mounts::read()?;
    let mut absent = Vec::new();
    for (path, entry) in paths.iter().filter_map(|path| Some((path, read(path)?))) {
        let journal = Path::new(&entry.journal);
        if mounts.locate(journal).and_then(|location| location.identity().ok()) != Some(entry.file_system) {
            absent.push((entry.incarnation, path));
        } else if matches!(journal.try_exists(), Ok(false)) {
            remove(path);
        }
    }
    absent.sort();
    absent.iter().rev().skip(PRUNE_ABOVE / 2).for_each(|(_, path)| remove(path));
    Ok(())
}

// Tells which file system holds a path, in terms that outlast a reboot.

/// The mounts that this process sees.
pub(crate) struct Mounts(Vec<Mount>);

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    /// The directory of the file system that appears at `point`.
    root: PathBuf,
    /// The type of the file system.
    kind: String,
}

/// Where a path is, or would be created.
pub(crate) struct Location<'a> {
    pub(crate) mount: &'a Mount,
    /// The path within the file system, which a bind mount does not change.
    inner: PathBuf,
}

impl Mounts {
    pub(crate) fn read() -> io::Result<Self> {
        Ok(Self::parse(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?)))
    }

    fn parse(text: &str) -> Self {
        let mount = |line: &str| {
            let mut fields = line.split(' ').skip(3);
            let root = unescape(fields.next()?);
            let point = unescape(fields.next()?);
            Some(Mount { point, root, kind: fields.skip_while(|field| *field != "-").nth(1)?.to_owned() })
        };
        Self(text.lines().filter_map(mount).collect())
    }

    /// Locates an absolute path, which need not exist.
    pub(crate) fn locate(&self, path: &Path) -> Option<Location<'_>> {
        let resolve = |known: &Path| Some(known.canonicalize().ok()?.join(path.strip_prefix(known).ok()?));
        let path = path.ancestors().find_map(resolve)?;
        // Of several mounts at one point, the last hides the others.
        let above = self.0.iter().filter(|mount| path.starts_with(&mount.point));
        let mount = above.max_by_key(|mount| mount.point.as_os_str().len())?;
        let inner = mount.root.join(path.strip_prefix(&mount.point).ok()?).components().collect();
        Some(Location { mount, inner })
    }
}

impl Location<'_> {
    pub(crate) fn is_in_memory(&self) -> bool {
        matches!(self.mount.kind.as_str(), "tmpfs" | "ramfs" | "devtmpfs")
    }

    /// Returns a text that differs for another file system. It contains no device number, because those change at a reboot.
    pub(crate) fn identity(&self) -> io::Result<String> {
        let Mount { point, root, kind } = self.mount;
        let id = match kind.as_str() {
            // These derive the id from their UUID, and most others from the device number.
            "ext2" | "ext3" | "ext4" | "btrfs" | "zfs" => rustix::fs::statvfs(point)?.f_fsid,
            // The time of `mkfs`. Older formats have none.
            "xfs" if root == Path::new("/") => {
                let created = point.metadata()?.created().ok();
                created.and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok()).map_or(0, |age| age.as_secs())
            }
            _ => 0,
        };
        Ok(format!("{kind} {id:x} {}", self.inner.display()))
    }
}

fn unescape(field: &str) -> PathBuf {
    field.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_bounds_the_records_and_keeps_those_of_existing_journals_and_recent_disks() {
        let place = tempfile::tempdir_in("/var/tmp").unwrap();
        let records = place.path().join("records");
        fs::create_dir(&records).unwrap();
        let record =
            |name: &str| DiskRecord::with_directories(&place.path().join(name), vec![records.clone()]).unwrap();
        let add = |name: &str, incarnation: usize, is_absent: bool| {
            let mut record = record(name);
            record.current.incarnation = Incarnation(incarnation as u64);
            record.current.file_system.push_str(if is_absent { " elsewhere" } else { "" });
            fs::write(records.join(&record.name), serde_json::to_vec(&record.current).unwrap()).unwrap();
        };
        fs::create_dir(place.path().join("kept")).unwrap();
        add("kept", 0, false);
        add("unmounted", 2 * PRUNE_ABOVE, true);
        for number in 1..=PRUNE_ABOVE {
            add(&format!("deleted-{number}"), 3 * PRUNE_ABOVE, false);
            add(&format!("temporary-{number}"), number, true);
        }
        prune(&records).unwrap();
        assert_eq!(fs::read_dir(&records).unwrap().count(), 1 + PRUNE_ABOVE / 2);
        assert!(records.join(record("kept").name).exists() && record("kept").expected_cluster().is_none());
        assert!(record("unmounted").expected_cluster().is_some());
    }

    fn identity(mounts: &[&str]) -> String {
        Mounts::parse(&mounts.join("\n")).locate(Path::new("/no such/disk/journal")).unwrap().identity().unwrap()
    }

    #[test]
    fn an_identity_ignores_device_numbers_and_bind_mounts_and_notices_an_unmounted_disk() {
        let root = "1 0 8:1 / / rw shared:1 - f2fs /dev/sda1 rw";
        let disk = "2 1 8:17 / /no\\040such rw - f2fs /dev/sdb1 rw";
        let mounted = identity(&[root, disk]);
        assert_eq!(identity(&[root, "7 1 8:33 / /no\\040such rw - f2fs /dev/sdc1 rw"]), mounted);
        assert_eq!(identity(&[root, disk, "3 2 8:17 /disk /no\\040such/disk rw - f2fs /dev/sdb1 rw"]), mounted);
        assert_ne!(identity(&["1 0 8:17 / / rw - f2fs /dev/sdb1 rw"]), mounted, "the root has the disk's number");
    }
}
