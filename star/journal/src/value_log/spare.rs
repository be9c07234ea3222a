//! Reuses value files on a memory file system, where allocating a page costs several times as much as overwriting one.
//!
//! A spare file has a temporary name, so a start removes it. Its old bytes are harmless, because every read checks a digest.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use super::ValueLog;
use crate::{
    directory::Name,
    fs::{File, Mode},
};

/// The most spare files. One round of compaction frees about this many.
const SPARES_MAX: usize = 8;

/// Files are kept, and records written at once, only while the file system has this much free space.
const FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Debug, Default)]
pub(super) struct Spares {
    /// The numbers that the spare files had.
    numbers: Vec<u32>,
    /// The file that is being overwritten. It may be longer than its records.
    in_use: Option<(u32, Arc<dyn File>)>,
}

impl ValueLog {
    pub(super) fn has_spare_space(&self) -> bool {
        self.directory.fs.volume(&self.directory.path).is_ok_and(|volume| volume.free_bytes >= FREE_BYTES_MIN)
    }

    /// Keeps an unreferenced file as a spare if that is worthwhile, and returns whether it did.
    pub(super) fn keep_as_spare(&self, number: u32) -> bool {
        let directory = &self.directory;
        let name = Name::Values(number);
        let mut spares = self.spares.lock();
        spares.in_use.take_if(|(in_use, _)| *in_use == number);
        let is_kept = self.is_in_memory.load(Relaxed)
            && spares.numbers.len() < SPARES_MAX
            && self.has_spare_space()
            // A preserved journal has hard links to the files, and needs their bytes.
            && directory.fs.open(&directory.path_of(name), Mode::Read).is_ok_and(|file| !file.has_other_names())
            && directory.fs.rename(&directory.path_of(name), &directory.new_path_of(name)).is_ok();
        spares.numbers.extend(is_kept.then_some(number));
        is_kept
    }

    /// Opens a file with a number that no file has had. It is a spare one if there is any.
    pub(super) fn open_new(
        &self,
        number: u32,
        open: impl FnOnce() -> io::Result<Arc<dyn File>>,
    ) -> io::Result<Arc<dyn File>> {
        let directory = &self.directory;
        let mut spares = self.spares.lock();
        if let Some((previous, file)) = &spares.in_use {
            let known = self.state.lock().files.get(*previous);
            if let Some(known) = known.filter(|known| file.stat().is_ok_and(|stat| stat.bytes > known.bytes)) {
                file.set_len(known.bytes)?;
            }
        }
        let path = directory.path_of(Name::Values(number));
        if let Some(spare) = spares.numbers.pop() {
            // If this fails, a new file is created, and the next start removes the spare.
            let _ = directory.fs.rename(&directory.new_path_of(Name::Values(spare)), &path);
        }
        let file = open()?;
        spares.in_use =
            (self.journal_disk().is_in_memory && file.stat()?.bytes > 0).then(|| (number, Arc::clone(&file)));
        Ok(file)
    }

    /// Removes the spare files, and returns whether there were any.
    pub(crate) fn remove_spares(&self) -> io::Result<bool> {
        let numbers = std::mem::take(&mut self.spares.lock().numbers);
        let remove = |number: &u32| self.directory.remove(&self.directory.new_path_of(Name::Values(*number)));
        numbers.iter().try_for_each(remove)?;
        Ok(!numbers.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use star_core::{
        Key, Version,
        store::{Object, StoredEncoding, ValueFault},
    };

    use super::*;
    use crate::{Cursor, Stored, directory::Directory, fs::Os};

    #[test]
    fn a_reused_file_has_only_its_new_records() {
        let memory = tempfile::tempdir_in("/dev/shm").unwrap();
        let directory = Directory::open(Arc::new(Os), memory.path()).unwrap();
        let stat = |number| directory.fs.stat(&directory.path_of(Name::Values(number))).unwrap();
        let files = ValueLog::open(directory.clone(), &[], 0).unwrap();
        let mut cursor = Cursor::default();
        let encoding = StoredEncoding::Raw;
        let version = Version(1);
        let write = |cursor: &mut Cursor, value: &[u8]| {
            let spot = cursor.take(1 + value.len());
            let digest = Object { value, encoding, version }.digest();
            files.write(spot, &[b"k", value].concat()).unwrap();
            files.sync().unwrap();
            Stored { spot, value_bytes: value.len() as u32, digest }
        };
        let read = |stored| files.read(&Key::new("k"), version, encoding, stored);

        let old = write(&mut cursor, &[1; 10_000]);
        let first = stat(1);
        cursor.skip_past(1);
        files.remove(1).unwrap();
        let new = [write(&mut cursor, &[2; 2_000]), write(&mut cursor, &[3; 2_000])];
        assert_eq!(stat(2).is_same_file(&first), files.has_spare_space());
        assert_eq!(read(old), Err(ValueFault::Damaged));
        assert_eq!((files.bytes(), files.check_files(), files.take_lost()), (4_002, 0, vec![]));

        cursor.skip_past(2);
        write(&mut cursor, &[4; 2_000]);
        assert_eq!(stat(2).bytes, 4_002);
        assert_eq!(new.map(read), [Ok(vec![2; 2_000]), Ok(vec![3; 2_000])]);

        files.remove(2).unwrap();
        files.remove_spares().unwrap();
        assert_eq!(directory.fs.list(memory.path()).unwrap(), [directory.path_of(Name::Values(3))]);

        let preserved = memory.path().join("preserved");
        std::fs::hard_link(directory.path_of(Name::Values(3)), &preserved).unwrap();
        let before = std::fs::read(&preserved).unwrap();
        cursor.skip_past(3);
        files.remove(3).unwrap();
        write(&mut cursor, &[5; 2_000]);
        assert!(std::fs::read(&preserved).unwrap() == before, "a file with another name is not reused");
    }
}
