//! Reads whole values, and checks them against their keys and digests.

use std::{
    io::{self, Read},
    sync::Arc,
};

use star_core::{
    Key, Version,
    store::{Object, StoredEncoding, ValueFault, ValueFiles, ValueRef},
};
use tracing::warn;

use super::{Spot, Stored, ValueLog, location};
use crate::{
    ValueRead,
    contents::Uncached,
    directory::Name,
    fs::{File, Mode, is_damage, is_io_error},
};

impl ValueLog {
    pub(super) fn reader(&self, number: u32) -> io::Result<Arc<dyn File>> {
        if let Some(file) = self.state.lock().open_file(number) {
            return Ok(file);
        }
        let directory = self.disk_of(number).directory()?;
        let file = self.open_with(|| directory.fs.open(&directory.path_of(Name::Values(number)), Mode::Read))?;
        file.disable_readahead();
        let mut state = self.state.lock();
        if state.files.get(number).is_some() {
            state.keep_open(number, Arc::clone(&file));
        }
        Ok(file)
    }

    /// Reads a value, and checks it against its key and digest.
    pub fn read(
        &self,
        key: &Key,
        version: Version,
        encoding: StoredEncoding,
        stored: Stored,
    ) -> Result<Vec<u8>, ValueFault> {
        let mut record = self.buffer_for(key, stored)?;
        self.read_record(stored.spot, 0, &mut record)?;
        self.check(key, version, encoding, stored, &record)?;
        record.drain(..key.len());
        Ok(record)
    }

    /// Checks a value as the disk has it, bypassing the page cache.
    pub(crate) fn verify(&self, read: &ValueRead) -> Result<(), ValueFault> {
        let &ValueRead { ref key, version, encoding, stored, .. } = read;
        let spot = stored.spot;
        let mut record = self.buffer_for(key, stored)?;
        let path = self.path_of(spot.file);
        let open = || Uncached::open(&*self.directory.fs, &path, spot.at.into()..stored.end(key.len()), |_| Ok(()));
        match self.open_with(open).and_then(|mut file| file.read_exact(&mut record)) {
            Err(error) if is_damage(&error) => return Err(self.fault(spot, &error, true)),
            // A buffered read distinguishes a missing file from one that is still open, or inaccessible.
            Err(_) => self.read_record(spot, 0, &mut record)?,
            Ok(()) => {}
        }
        self.check(key, version, encoding, stored, &record)
    }

    /// Allocates a record's buffer. If that is larger than a usual file, the file must first prove to have the record's last byte.
    fn buffer_for(&self, key: &Key, stored: Stored) -> Result<Vec<u8>, ValueFault> {
        let bytes = stored.record_bytes(key.len());
        if bytes > location::FILE_BYTES as usize {
            self.read_record(stored.spot, bytes as u64 - 1, &mut [0])?;
        }
        Ok(vec![0; bytes])
    }

    fn read_record(&self, spot: Spot, offset: u64, record: &mut [u8]) -> Result<(), ValueFault> {
        if spot.file == 0 {
            return Err(ValueFault::Damaged);
        }
        let file = self
            .reader(spot.file)
            .map_err(|error| self.fault(spot, &error, error.kind() == io::ErrorKind::NotFound))?;
        // A second attempt keeps a transient error from counting as damage.
        let at = u64::from(spot.at) + offset;
        let read = file.read_exact_at(record, at).or_else(|_| file.read_exact_at(record, at));
        read.map_err(|error| self.fault(spot, &error, is_damage(&error)))
    }

    /// Classifies an error. Any error is damage if the file's disk turns out to have failed.
    fn fault(&self, spot: Spot, error: &io::Error, is_damage: bool) -> ValueFault {
        let path = self.path_of(spot.file);
        let has_disk_failed = !self.check_disk(&self.disk_of(spot.file), true);
        self.state.lock().has_io_error |= is_io_error(error) && !has_disk_failed;
        // Another thread may have noticed the failure first.
        let is_listed = self.state.lock().files.get(spot.file).is_some();
        if is_damage || has_disk_failed || (!is_listed && self.has_failed_disks()) {
            return self.damaged(spot, error);
        }
        ValueFault::Inaccessible(format!("cannot read {}: {error}", path.display()))
    }

    pub(crate) fn path_of(&self, number: u32) -> std::path::PathBuf {
        self.disk_of(number).path.join(Name::Values(number).text())
    }

    fn check(
        &self,
        key: &Key,
        version: Version,
        encoding: StoredEncoding,
        stored: Stored,
        record: &[u8],
    ) -> Result<(), ValueFault> {
        let value = record.strip_prefix(key.as_str().as_bytes());
        let is_intact = value.is_some_and(|value| Object { value, encoding, version }.digest() == stored.digest);
        if is_intact { Ok(()) } else { Err(self.damaged(stored.spot, &"its checksum is wrong")) }
    }

    /// Logs the first damage of each file.
    fn damaged(&self, spot: Spot, cause: &dyn std::fmt::Display) -> ValueFault {
        let mut state = self.state.lock();
        if state.files.get(spot.file).is_some() && state.reported.insert(spot.file) {
            drop(state);
            let file = self.path_of(spot.file);
            warn!(file = %file.display(), offset = spot.at, %cause, "a value on disk is damaged; check the kernel's log for disk errors");
        }
        ValueFault::Damaged
    }
}

impl ValueFiles for ValueLog {
    fn read_value(&self, key: &Key, encoding: StoredEncoding, reference: &ValueRef) -> Result<Vec<u8>, ValueFault> {
        // A digest does not cover the version.
        self.read(key, Version(0), encoding, Stored::of_reference(reference))
    }
}
