//! Repairs damaged values from a copy of a data disk that is not in use, such as the original of a disk that was copied badly.

use std::{io, path::PathBuf, sync::Arc};

use super::{
    ValueLog,
    search::{Scan, is_intact, readable_bytes},
};
use crate::{
    ValueRead,
    directory::{Directory, Name},
    fs::{Mode, is_shortage},
};

/// A copy of a data directory that the journal does not use, and never changes.
#[derive(Clone, Debug)]
pub(crate) struct UnusedCopy {
    /// The listed directory.
    pub(crate) of: PathBuf,
    pub(crate) root: PathBuf,
    pub(crate) directory: PathBuf,
}

impl ValueLog {
    /// Returns whether the start has found another copy of a data disk in use.
    pub fn has_unused_copies(&self) -> bool {
        !self.state.lock().unused_copies.is_empty()
    }

    /// Returns the paths at which those are mounted.
    pub(crate) fn unused_roots(&self) -> Vec<String> {
        self.state.lock().unused_copies.iter().map(|copy| copy.root.display().to_string()).collect()
    }

    /// Gives each request its value, if an unused copy has that intact.
    pub(crate) fn search_unused_copies(
        &self,
        wanted: &mut [ValueRead],
        is_cancelled: impl Fn() -> bool,
    ) -> io::Result<()> {
        let copies = self.state.lock().unused_copies.clone();
        for copy in &copies {
            let is_open = |read: &&mut ValueRead| {
                read.stored.spot.file > 0 && !is_intact(read, read.value.as_deref().unwrap_or_default())
            };
            for read in wanted.iter_mut().filter(is_open) {
                match self.read_from(copy, read) {
                    Ok(value) if is_intact(read, &value) => read.value = Ok(value),
                    Err(error) if is_shortage(&error) => return Err(error),
                    // The copy may be older than the value, damaged too, or unmounted by now.
                    _ => {}
                }
            }
            let mut scan = Scan::new(wanted.iter_mut().filter(is_open))?;
            match self.scan_rewritten_files(copy, &mut scan, &is_cancelled) {
                Err(error) if is_shortage(&error) || is_cancelled() => return Err(error),
                // The copy may be unmounted by now.
                _ => {}
            }
        }
        Ok(())
    }

    /// Searches the files that only the copy still has. Their values have other locations by now, after a repair or a compaction.
    fn scan_rewritten_files(
        &self,
        copy: &UnusedCopy,
        scan: &mut Scan<'_>,
        is_cancelled: &impl Fn() -> bool,
    ) -> io::Result<()> {
        let directory = Directory::open(Arc::clone(&self.directory.fs), &copy.directory)?;
        let in_use = self.lengths();
        for number in directory.list()?.value_files().filter(|number| !in_use.contains_key(number)) {
            if scan.is_done() {
                break;
            }
            let file = directory.fs.open(&directory.path_of(Name::Values(number)), Mode::Read)?;
            let bytes = readable_bytes(&*file, file.stat()?.bytes)?;
            scan.search(&bytes, is_cancelled, |read, _, value| read.value = Ok(value.to_vec()))?;
        }
        Ok(())
    }

    fn read_from(&self, copy: &UnusedCopy, ValueRead { key, stored, .. }: &ValueRead) -> io::Result<Vec<u8>> {
        let path = copy.directory.join(Name::Values(stored.spot.file).text());
        let file = self.directory.fs.open(&path, Mode::Read)?;
        if file.stat()?.bytes < stored.end(key.len()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut value = vec![0; stored.value_bytes as usize];
        file.read_exact_at(&mut value, u64::from(stored.spot.at) + key.len() as u64)?;
        Ok(value)
    }
}
