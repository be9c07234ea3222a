//! Recognizes Star's own keys and data, which commands that copy files must leave alone, and keeps single files out of Git.
//!
//! Earlier releases wrote no `.gitignore`, so directories are also recognized by their contents.

use std::{
    ffi::OsStr,
    fs::{self, File, Metadata},
    io::{self, Read, Write},
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
    process::{Command, Stdio},
};

use star_core::{
    git_ignore::{self, EVERYTHING, HEADER, SERVICE_ENTRIES},
    security::{KeyFile, KeyFolder},
};

use crate::output;

/// Why a path is left alone.
pub(crate) const REASON: &str = "it holds Star's own keys or data";
/// The entries of a data directory of `star s3 --single`.
pub(crate) const SINGLE_ENTRIES: [&str; 9] =
    ["star-s3", "journal", "control", "keys", "keys.new", "client.key", "s3-key.json", "config.toml", "*.damaged-*"];
const CONTROL_FILE: &str = "control.redb";
/// The first bytes of a mapped store.
const STORE_MAGIC: &[u8] = b"STARSTOR";
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// The entries of one directory that are Star's.
#[derive(Debug, Default)]
pub struct PrivateEntries(Vec<glob::Pattern>);

impl PrivateEntries {
    /// Examines a directory. A missing one has no such entries.
    pub fn of(directory: &Path) -> Self {
        let ignored = ignore_file(directory);
        let mut names = Vec::new();
        if ignored.starts_with(HEADER) {
            names.push(git_ignore::FILE);
        }
        names.extend(SERVICE_ENTRIES.into_iter().filter(|name| git_ignore::has(&ignored, name)));
        if directory.join("cluster.secret").exists() {
            names.extend(KeyFolder::FILES);
        }
        if directory.join("star-s3").is_file() && directory.join("journal").is_dir() {
            names.extend(SINGLE_ENTRIES);
        }
        Self(names.into_iter().map(|name| glob::Pattern::new(name).expect("a constant pattern")).collect())
    }

    /// Returns whether Star uses the name of an entry, which need not exist.
    pub(crate) fn has_name(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        self.0.iter().any(|pattern| pattern.matches(&name))
    }

    /// Returns whether an entry of the directory is Star's.
    pub fn contains(&self, path: &Path, found: &Metadata) -> bool {
        self.has_name(path)
            || if found.is_dir() { is_data_directory(path) } else { found.is_file() && is_private_file(path, found) }
    }
}

/// Returns whether a path, which need not exist, is one of Star's files or lies in one of its directories.
pub(crate) fn is_private(path: &Path) -> bool {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let real = absolute.ancestors().find_map(|existing| existing.canonicalize().ok()).unwrap_or_default();
    real.ancestors().any(|path| {
        let entries = PrivateEntries::of(path.parent().unwrap_or(path));
        path.metadata().is_ok_and(|found| entries.contains(path, &found))
    })
}

fn ignore_file(directory: &Path) -> String {
    let path = directory.join(git_ignore::FILE);
    // Reading a pipe would block. Without the file, the directory's contents decide.
    if path.is_file() { fs::read_to_string(path).unwrap_or_default() } else { String::new() }
}

fn is_data_directory(path: &Path) -> bool {
    let has = |name: &str| path.join(name).exists();
    has(CONTROL_FILE)
        || has("lock") && star_journal::has_recoverable_data(path)
        || path.ends_with(".star") && ["journal", "control", "redis"].into_iter().any(has)
        || git_ignore::has(&ignore_file(path), EVERYTHING)
}

/// Recognizes key files, mapped stores, and a server's records beside its control plane.
fn is_private_file(path: &Path, found: &Metadata) -> bool {
    let extension = path.extension().and_then(OsStr::to_str).unwrap_or_default();
    if ["keys", "ports", "protocol"].contains(&extension) {
        return path.with_extension("").join(CONTROL_FILE).exists();
    }
    // Star creates these with access only for their owner, so most files need not be opened.
    if extension != "key" && found.mode() & 0o044 != 0 {
        return false;
    }
    let length = if found.len() <= KEY_FILE_BYTES_MAX { found.len() } else { STORE_MAGIC.len() as u64 };
    let mut start = Vec::new();
    // The copy itself reports a file that it cannot read.
    File::open(path).and_then(|file| file.take(length).read_to_end(&mut start)).is_ok()
        && (start.starts_with(STORE_MAGIC) || KeyFile::parse(&start).is_ok())
}

/// Lists a path in `info/exclude` of the Git repository around it, if there is one. The user's `.gitignore` stays as it is.
pub(crate) fn exclude_from_git(path: &Path) {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { return };
    if directory.ancestors().any(|above| above.join(".git").exists())
        && let Err(error) = exclude(directory, name)
        // Without Git, nothing can add the file.
        && error.kind() != io::ErrorKind::NotFound
    {
        output::note(format!("warning: cannot make Git ignore {}: {error}. Add it to .gitignore", path.display()));
    }
}

fn exclude(directory: &Path, name: &OsStr) -> io::Result<()> {
    let git = |args: &[&OsStr]| {
        // A repository's configuration could name a program for the monitor.
        let mut command = Command::new("git");
        command.args(["-c", "core.fsmonitor=false"]).args(args).current_dir(directory).stdin(Stdio::null()).output()
    };
    // Code 1 means that the path is in a repository, and is not ignored.
    if git(&["check-ignore".as_ref(), "--no-index".as_ref(), Path::new(".").join(name).as_ref()])?.status.code()
        != Some(1)
    {
        return Ok(());
    }
    let answer = git(&["rev-parse", "--git-path", "info/exclude", "--show-prefix"].map(OsStr::new))?.stdout;
    let mut lines = answer.split(|byte| *byte == b'\n');
    let file = directory.join(OsStr::from_bytes(lines.next().unwrap_or_default()));
    let mut pattern = b"\n/".to_vec();
    for byte in lines.next().unwrap_or_default().iter().chain(name.as_bytes()) {
        pattern.extend(b"\\*?[ ".contains(byte).then_some(b'\\'));
        pattern.push(if *byte == b'\n' { b'?' } else { *byte });
    }
    pattern.push(b'\n');
    file.parent().into_iter().try_for_each(fs::create_dir_all)?;
    File::options().append(true).create(true).open(file)?.write_all(&pattern)
}
