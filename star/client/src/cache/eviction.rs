//! Keeps a cache within its size limit, by removing the files that were not used for longest.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use star_core::collections::Set;

use super::{
    CacheUsage,
    directory::{Locked, is_in_use, remove_if_unused, unless_missing},
    folder,
};

/// A file counts as a multiple of this, and never as nothing.
const BLOCK_BYTES: u64 = 4096;
/// Beside a download of this size, listing the directory costs little.
const LIST_FROM_BYTES: u64 = 16 << 20;

struct Listed {
    path: PathBuf,
    inode: u64,
    bytes: u64,
    used_at: SystemTime,
}

fn occupied(size: u64) -> u64 {
    size.max(1).next_multiple_of(BLOCK_BYTES)
}

fn list(directory: &Path) -> io::Result<Vec<Listed>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // A failed download removes its file without the lock.
        if let Some(found) = unless_missing(entry.metadata())?.filter(fs::Metadata::is_file) {
            let bytes = occupied(found.len());
            files.push(Listed { path: entry.path(), inode: found.ino(), bytes, used_at: found.accessed()? });
        }
    }
    Ok(files)
}

fn list_all(locked: &Locked<'_>) -> io::Result<Vec<Listed>> {
    let mut files = list(&locked.objects())?;
    files.extend(list(&locked.downloads())?);
    Ok(files)
}

fn total(files: &[Listed]) -> u64 {
    files.iter().map(|file| file.bytes).sum()
}

/// Returns the files that no process maps or writes, and that no folder in use links to.
fn unused(locked: &Locked<'_>, files: Vec<Listed>) -> io::Result<Vec<Listed>> {
    let linked: Set<u64> = folder::inodes_in_use(locked)?;
    let mut unused = Vec::new();
    for file in files {
        if !linked.contains(&file.inode) && !is_in_use(&file.path)? {
            unused.push(file);
        }
    }
    Ok(unused)
}

/// Returns the size limit of a cache that has `used_bytes`. It never takes the last twentieth of the space.
fn limit(locked: &Locked<'_>, used_bytes: u64, bytes_max: Option<u64>) -> io::Result<u64> {
    let space = used_bytes.saturating_add(locked.available_bytes()?);
    Ok(bytes_max.unwrap_or(space / 2).min(space - space / 20))
}

/// Makes space for a new file. If that is impossible, it fails without evicting in vain.
pub(super) fn reserve(locked: &Locked<'_>, size: u64, bytes_max: Option<u64>) -> io::Result<()> {
    let bytes = occupied(size);
    if let Some(used) = locked.used_bytes().filter(|_| bytes < LIST_FROM_BYTES)
        && used.saturating_add(bytes) <= limit(locked, used, bytes_max)?
        && bytes <= locked.available_bytes()?
    {
        return locked.set_used_bytes(used + bytes);
    }
    for download in list(&locked.downloads())? {
        remove_if_unused(&download.path)?;
    }
    let files = list_all(locked)?;
    let mut used = total(&files);
    let limit = limit(locked, used, bytes_max)?;
    if used + bytes > limit {
        let mut candidates = unused(locked, files)?;
        let in_use = used - total(&candidates);
        let full = |in_use: u64| {
            let [size, limit, in_use] = [size, limit, in_use].map(|bytes| bytes as f64 / f64::from(1 << 20));
            let text =
                format!("{size:.1} MiB do not fit, because it may hold {limit:.1} MiB, and {in_use:.1} MiB are in use");
            Err(io::Error::new(io::ErrorKind::StorageFull, text))
        };
        if in_use + bytes > limit {
            return full(in_use);
        }
        // Their links would keep the space. They are quick to make again.
        folder::remove_unused(locked, 0)?;
        candidates.sort_by_key(|file| file.used_at);
        // Many small files must not each cost a listing.
        let target = limit - (limit / 100).min(LIST_FROM_BYTES);
        let target = if bytes < limit - target { target } else { limit };
        for file in candidates {
            if used + bytes <= target {
                break;
            }
            // A reader may have mapped it since the listing.
            if remove_if_unused(&file.path)? {
                used -= file.bytes;
            }
        }
        if used + bytes > limit {
            return full(used);
        }
    }
    locked.set_used_bytes(used + bytes)
}

/// Removes all folders and files that are not in use.
pub(super) fn clear(locked: &Locked<'_>) -> io::Result<()> {
    folder::remove_unused(locked, 0)?;
    for file in unused(locked, list_all(locked)?)? {
        remove_if_unused(&file.path)?;
    }
    locked.set_used_bytes(total(&list_all(locked)?))
}

pub(super) fn usage(locked: &Locked<'_>, bytes_max: Option<u64>) -> io::Result<CacheUsage> {
    let all = list_all(locked)?;
    let files = all.len() as u64;
    let bytes = total(&all);
    let unused = unused(locked, all)?;
    Ok(CacheUsage {
        files,
        bytes,
        files_in_use: files - unused.len() as u64,
        bytes_in_use: bytes - total(&unused),
        bytes_max: limit(locked, bytes, bytes_max)?,
    })
}
