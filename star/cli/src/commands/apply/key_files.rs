//! Writes the files of the keys that `star apply` generates.
//!
//! An empty `FILE.pending` exists from before the key's creation until its file is written. So the next run completes an interrupted one,
//! but does not write a file again that the user has moved away.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use star_core::{
    durable_file::sync_parent,
    security::{KeyFile, KeyRecord},
};

use crate::{atomic_file::AtomicFile, error::CliError};

fn marker(path: &Path) -> PathBuf {
    path.with_added_extension("pending")
}

fn cannot_write(path: &Path, error: &io::Error) -> CliError {
    CliError::new(format!("cannot write {}: {error}", path.display()))
}

fn is_empty_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.len() == 0)
}

pub(super) fn is_pending(path: &Path) -> bool {
    is_empty_file(&marker(path))
}

pub(super) fn mark_pending(path: &Path) -> Result<(), CliError> {
    let marker = marker(path);
    if is_pending(path) {
        return Ok(());
    }
    File::create_new(&marker).and_then(|_| sync_parent(&marker)).map_err(|error| cannot_write(&marker, &error))
}

/// It needs no sync: a marker that returns only makes the next run check the file.
pub(super) fn clear_pending(path: &Path) -> Result<(), CliError> {
    let marker = marker(path);
    fs::remove_file(&marker).map_err(|error| CliError::new(format!("cannot remove {}: {error}", marker.display())))
}

pub(super) fn has_key(path: &Path, key: &KeyRecord) -> bool {
    path.is_file() && KeyFile::read(path).is_ok_and(|file| file.id == key.id && file.secret == key.secret)
}

/// Returns whether another file than this key's has the path.
pub(super) fn is_taken(path: &Path, key: &KeyRecord) -> bool {
    fs::symlink_metadata(path).is_ok() && !has_key(path, key) && !is_reserved(path)
}

/// Returns whether an interrupted run has left the empty file that reserves the name.
fn is_reserved(path: &Path) -> bool {
    is_pending(path) && is_empty_file(path)
}

/// Removes the temporary files of interrupted runs. The cluster has the secret in them.
fn remove_leftovers(path: &Path) -> io::Result<()> {
    if is_reserved(path) {
        fs::remove_file(path)?;
    }
    let prefix = format!("{}.", path.file_name().unwrap_or_default().to_string_lossy());
    for entry in fs::read_dir(Path::new(".").join(path.parent().unwrap_or(path)))? {
        let entry = entry?;
        let name = entry.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix(&prefix)?.strip_suffix(".part"));
        if pid.is_some_and(|pid| pid.parse::<u32>().is_ok()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Returns the file's path. That is another one if the planned name was taken meanwhile.
pub(super) fn write(path: &Path, content: &KeyFile) -> Result<PathBuf, CliError> {
    let text = serde_json::to_string_pretty(content)? + "\n";
    let write = || {
        remove_leftovers(path)?;
        let mut file = AtomicFile::create(path)?;
        file.write_all(text.as_bytes())?;
        file.finish_without_replacing("new")
    };
    let other = write().map_err(|error| cannot_write(path, &error))?;
    clear_pending(path)?;
    Ok(other.unwrap_or_else(|| path.to_owned()))
}
