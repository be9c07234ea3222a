//! The manifest of an index, and its second copy. Only the manifest has the order of the tables, so they cannot be read without it.
//!
//! A change writes `v<n>`, and then `current` with that number and a checksum. The copy follows before a change has any other effect,
//! and its tables stay until then. So an index that is opened from the copy is as after a crash just before that change.

#[cfg(test)]
mod tests;

use std::{
    fs,
    io::{self, Read, Write},
    path::Path,
};

use lsm_tree::Table;
use serde::{Deserialize, Serialize};
use star_core::{
    durable_file,
    message::{from_postcard, to_postcard},
    planted::is_planted,
};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::{is_transient, malformed, tree::Version};
use crate::{
    contents::Uncached,
    fs::{Os, if_found},
};

const CURRENT: &str = "current";
pub(super) const COPY: &str = "manifest-copy";

/// A file has this name until it is complete.
const UNFINISHED: &str = "manifest.new";

/// The next `current`, until it replaces that.
const STAGED: &str = "current.new";

/// The library expects this many levels. The last has the oldest run, and the first all others.
const LEVELS: u8 = 7;

/// The last byte of `current`.
const CHECKSUM_IS_XXH3: u8 = 0;

/// A manifest whose checksum is right. The library does not check that.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) number: u64,
    bytes: Vec<u8>,
}

impl Manifest {
    pub(super) fn read(directory: &Path) -> io::Result<Self> {
        let current = fs::read(directory.join(CURRENT))?;
        let (number, rest) = current.split_first_chunk().ok_or_else(|| malformed("the file `current`"))?;
        let number = u64::from_le_bytes(*number);
        let bytes = fs::read(directory.join(format!("v{number}")))?;
        let is_intact = rest.starts_with(&xxh3_128(&bytes).to_le_bytes()) || is_planted("index-manifest-unchecked");
        if is_intact { Ok(Self { number, bytes }) } else { Err(malformed("the manifest")) }
    }

    /// Fails with `Interrupted` unless this is still the manifest on disk. The library reads it a second time.
    pub(super) fn check_unchanged(&self, directory: &Path) -> io::Result<()> {
        match Self::read(directory) {
            Ok(found) if found == *self => Ok(()),
            Err(error) if is_transient(&error) => Err(error),
            _ => Err(io::Error::new(
                io::ErrorKind::Interrupted,
                "its manifest was damaged during this start, just after it was checked or restored. Check the disk, and start again",
            )),
        }
    }

    /// Makes it the one that the library opens.
    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        replace_file(directory, &format!("v{}", self.number), &self.bytes)?;
        replace_file(directory, CURRENT, &self.current())
    }

    /// Returns the contents of the file `current` that names it.
    fn current(&self) -> Vec<u8> {
        [&self.number.to_le_bytes()[..], &xxh3_128(&self.bytes).to_le_bytes(), &[CHECKSUM_IS_XXH3]].concat()
    }

    /// Lists the tables of a version in the library's format.
    pub(super) fn encode(version: &Version) -> io::Result<Self> {
        let (newer, oldest) = version.runs.split_at(version.runs.len().saturating_sub(1));
        let mut tables = vec![LEVELS];
        for runs in [newer, &[], &[], &[], &[], &[], oldest] {
            tables.push(u8::try_from(runs.len()).map_err(|_| io::Error::other("the key index has too many runs"))?);
            for run in runs {
                tables.extend((run.tables.len() as u32).to_le_bytes());
                for table in &run.tables {
                    tables.extend(table.id().to_le_bytes());
                    tables.push(CHECKSUM_IS_XXH3);
                    tables.extend(table.checksum().into_u128().to_le_bytes());
                    tables.extend(table.global_seqno().to_le_bytes());
                }
            }
        }
        let sections: [(&str, &[u8]); 8] = [
            ("format_version", &[lsm_tree::FormatVersion::V3.into()]),
            ("crate_version", b"3.1.10"),
            ("tree_type", &[lsm_tree::TreeType::Standard.into()]),
            ("level_count", &[LEVELS]),
            ("filter_hash_type", &[CHECKSUM_IS_XXH3]),
            ("tables", &tables),
            ("blob_files", &0_u32.to_le_bytes()),
            ("blob_gc_stats", &0_u32.to_le_bytes()),
        ];
        let mut output = io::Cursor::new(Vec::new());
        let mut archive = sfa::Writer::from_writer(&mut output);
        for (name, bytes) in sections {
            archive.start(name)?;
            archive.write_all(bytes)?;
        }
        archive.finish().map_err(io::Error::other)?;
        Ok(Self { number: version.id(), bytes: output.into_inner() })
    }

    /// Writes it durably under a new number. A start still opens the earlier one.
    pub(super) fn stage(&self, directory: &Path) -> io::Result<()> {
        durable_file::write(fs::File::create(directory.join(format!("v{}", self.number)))?, &self.bytes)?;
        durable_file::write(fs::File::create(directory.join(STAGED))?, &self.current())?;
        durable_file::sync_directory(directory)
    }

    /// Makes the staged manifest the one that a start opens. After a failure, a start may open either.
    pub(super) fn publish_staged(directory: &Path) -> io::Result<()> {
        durable_file::rename(&directory.join(STAGED), &directory.join(CURRENT))
    }
}

fn replace_file(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    durable_file::replace(&directory.join(name), &directory.join(UNFINISHED), bytes)
}

/// What the file `manifest-copy` has after its checksum.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ManifestCopy {
    pub(super) manifest: Manifest,
    /// The tree's [header](super::Header), which is needed to open it too.
    pub(super) header: Vec<u8>,
}

impl ManifestCopy {
    pub(super) fn read(directory: &Path) -> io::Result<Self> {
        let file = fs::read(directory.join(COPY))?;
        let intact = file.split_first_chunk().filter(|(checksum, body)| **checksum == xxh3_128(body).to_le_bytes());
        intact.and_then(|(_, body)| from_postcard(body).ok()).ok_or_else(|| malformed("the copy of the manifest"))
    }

    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        let mut body = Vec::new();
        to_postcard(self, &mut body);
        replace_file(directory, COPY, &[&xxh3_128(&body).to_le_bytes()[..], &body].concat())
    }
}

/// What the two copies of a manifest yield.
pub(super) struct RecoveredManifest {
    pub(super) manifest: Manifest,
    /// The tree's header, if the copy has this manifest.
    pub(super) header: Option<Vec<u8>>,
    pub(super) damaged: Option<DamagedFile>,
}

/// The one of the two that is not intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DamagedFile {
    Original,
    Copy,
}

impl DamagedFile {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Original => "its manifest is not intact, but `manifest-copy` is, so nothing is lost",
            Self::Copy => "`manifest-copy` is not intact, but the manifest is, so nothing is lost",
        }
    }
}

impl RecoveredManifest {
    /// Reads the manifest, or else its copy. Refuses numbers below `oldest`, because the library removes the tables that they lack.
    pub(super) fn read(directory: &Path, oldest: u64) -> io::Result<Self> {
        let copy = ManifestCopy::read(directory);
        // The copy is written last. An original that is older has come back, or is the empty one that the library creates.
        let oldest = copy.as_ref().map_or(oldest, |copy| oldest.max(copy.manifest.number));
        let is_recent = |manifest: &Manifest| manifest.number >= oldest || is_planted("index-old-manifest-used");
        let original = Manifest::read(directory).and_then(|manifest| {
            if is_recent(&manifest) { Ok(manifest) } else { Err(io::Error::other("it is older than its snapshot")) }
        });
        match (original, copy) {
            (Err(error), _) | (_, Err(error)) if is_transient(&error) => Err(error),
            (Ok(manifest), Ok(copy)) => {
                Ok(Self { header: (copy.manifest == manifest).then_some(copy.header), manifest, damaged: None })
            }
            (Ok(manifest), Err(error)) => {
                // A crash or a full disk can leave an index without a copy.
                let damaged = (error.kind() != io::ErrorKind::NotFound).then_some(DamagedFile::Copy);
                Ok(Self { manifest, header: None, damaged })
            }
            (Err(_), Ok(ManifestCopy { manifest, header })) if is_recent(&manifest) => {
                Ok(Self { manifest, header: Some(header), damaged: Some(DamagedFile::Original) })
            }
            (Err(error), _) => {
                Err(io::Error::other(format!("neither its manifest nor `manifest-copy` is usable: {error}")))
            }
        }
    }
}

// The files of an index's directory: its manifest names those in `tables`.

pub(super) const TABLES: &str = "tables";

/// Creates `to`, and calls `link` for each table in `from`.
fn link_tables(from: &Path, to: &Path, link: impl Fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    fs::create_dir_all(to.join(TABLES))?;
    for entry in if_found(fs::read_dir(from.join(TABLES)))?.into_iter().flatten() {
        let entry = entry?;
        link(&entry.path(), &to.join(TABLES).join(entry.file_name()))?;
    }
    Ok(())
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut copy = fs::File::create(to)?;
    io::copy(&mut fs::File::open(from)?, &mut copy)?;
    copy.sync_all()
}

/// Copies an index that nothing writes to. Tables never change, so they are hard links where that is possible.
pub(crate) fn link_copy(from: &Path, to: &Path) -> io::Result<()> {
    link_tables(from, to, |table, link| fs::hard_link(table, link).or_else(|_| copy_file(table, link)))?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            copy_file(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    [to.join(TABLES), to.to_owned()].iter().try_for_each(|directory| fs::File::open(directory)?.sync_all())
}

/// Creates a temporary directory with symbolic links to an index's tables. Opening an index removes unused files, which a tool must not.
pub(super) fn mirror(from: &Path, manifest: &Manifest) -> io::Result<tempfile::TempDir> {
    let mirror = tempfile::tempdir()?;
    link_tables(&std::path::absolute(from)?, mirror.path(), |table, link| std::os::unix::fs::symlink(table, link))?;
    manifest.write(mirror.path())?;
    Ok(mirror)
}

pub(super) fn verify_table(table: &Table, pace: impl FnMut(usize) -> io::Result<()>) -> io::Result<()> {
    if checksum_of(&table.path, pace)? != table.checksum().into_u128() {
        return Err(io::Error::other(format!("table {} has a wrong checksum", table.id())));
    }
    Ok(())
}

fn checksum_of(path: &Path, pace: impl FnMut(usize) -> io::Result<()>) -> io::Result<u128> {
    let mut reader = Uncached::open(&Os, path, 0..fs::metadata(path)?.len(), pace)?;
    let mut hasher = Xxh3::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            bytes => hasher.update(&buffer[..bytes]),
        }
    }
}
