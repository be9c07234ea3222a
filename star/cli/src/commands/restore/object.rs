//! Restores one object: compares it with the cluster's, and writes it by compare-and-set.

use bytes::Bytes;
use star::{CasOutcome, Condition, ErrorCode, Expiry, ObjectInfo, ObjectReader, StarClient, Version, WriteOptions};
use star_core::object::CHUNK_BYTES;

use crate::{
    backup_file::{ObjectHeader, is_plain},
    error::CliError,
    fetch::is_damaged,
};

/// The value of an object to restore. It may be read several times.
pub(super) trait Source {
    /// Returns at least one byte from `offset` on, unless the value is empty.
    fn read_at(&self, offset: u64) -> Result<Bytes, CliError>;
}

impl Source for Bytes {
    fn read_at(&self, offset: u64) -> Result<Bytes, CliError> {
        Ok(self.slice(offset as usize..))
    }
}

/// How objects are written.
#[derive(Clone, Copy)]
pub(super) struct Mode {
    pub(super) overwrites: bool,
    pub(super) only_damaged: bool,
    /// The generation of the new versions; `None` if some server cannot restore versions.
    pub(super) generation: Option<u32>,
    /// Some server stores no attributes, times or chunks.
    pub(super) only_plain: bool,
    /// The longest value of one request.
    pub(super) value_bytes_max: u64,
}

impl Mode {
    /// Returns whether an object is written in one request. A plain one stays plain, so that older clients still read it in place.
    pub(super) fn is_one_write(self, info: &ObjectInfo) -> bool {
        info.size <= self.value_bytes_max && (info.size <= CHUNK_BYTES as u64 || self.only_plain || is_plain(info))
    }

    /// Returns whether a key is restored at all.
    pub(super) fn selects(self, found: Found) -> bool {
        !self.only_damaged || matches!(found, Found::Unreadable | Found::Damaged(_))
    }
}

/// What a key holds in the cluster, compared with the backup.
#[derive(Clone, Copy)]
pub(super) enum Found {
    Nothing,
    /// A damaged object whose version is not known yet.
    Unreadable,
    /// An object with the same bytes, whose description is not known yet.
    SameBytes(Version),
    Equal(Version),
    Different(Version),
    /// An object whose value is unreadable at every server.
    Damaged(Version),
}

/// Returns whether two objects are equal if their bytes are. Versions and modification times only tell when they were written.
pub(super) fn is_same_description(one: &ObjectInfo, other: &ObjectInfo) -> bool {
    (one.size, one.encoding, one.expires_ms) == (other.size, other.encoding, other.expires_ms)
        && one.attributes == other.attributes
}

pub(super) enum Outcome {
    Restored,
    Unchanged,
    /// The key holds a different object, of this version.
    Different {
        key: String,
        version: Version,
    },
    /// The key holds a damaged object of this version, which is not the backup's.
    Damaged {
        key: String,
        version: Version,
    },
}

/// The next step for a key.
pub(super) enum Step {
    Done(Outcome),
    Compare,
    /// Replace this version.
    Write(Version),
}

pub(super) fn next_step(wanted: &ObjectHeader, found: Found, mode: Mode) -> Step {
    let version = wanted.info.version;
    match found {
        // Another client has written or deleted the key meanwhile.
        _ if !mode.selects(found) => Step::Done(Outcome::Unchanged),
        Found::SameBytes(_) => Step::Compare,
        Found::Equal(has) if has >= version || mode.generation.is_none() => Step::Done(Outcome::Unchanged),
        Found::Different(has) if !mode.overwrites => {
            Step::Done(Outcome::Different { key: wanted.key.clone(), version: has })
        }
        Found::Damaged(has) if has != version && !mode.overwrites => {
            Step::Done(Outcome::Damaged { key: wanted.key.clone(), version: has })
        }
        Found::Equal(has) | Found::Different(has) | Found::Damaged(has) => Step::Write(has),
        Found::Nothing => Step::Write(Version(0)),
        // No object has this version, so the conflict returns the real one.
        Found::Unreadable => Step::Write(Version(u64::MAX)),
    }
}

/// Writes an object by compare-and-set, unless its key holds it already, or holds another one that must stay.
pub(super) async fn put(
    client: &StarClient,
    wanted: &ObjectHeader,
    value: &impl Source,
    mut found: Found,
    mode: Mode,
) -> Result<Outcome, CliError> {
    // The futures of the rare steps are boxed, so that they do not enlarge the task of every small object.
    loop {
        let expected = match next_step(wanted, found, mode) {
            Step::Done(outcome) => return Ok(outcome),
            Step::Write(expected) => expected,
            Step::Compare => {
                found = Box::pin(compare(client, wanted, value, mode)).await?;
                continue;
            }
        };
        let condition = match mode.generation {
            Some(generation) => Condition::Restore { expected, generation },
            None => Condition::IfVersion(expected),
        };
        let written = if is_plain(&wanted.info) && mode.is_one_write(&wanted.info) {
            client.write(&wanted.key, value.read_at(0)?, wanted.info.encoding, condition).await?
        } else {
            Box::pin(upload(client, wanted, value, condition)).await?
        };
        found = match written {
            CasOutcome::Written(_) => return Ok(Outcome::Restored),
            CasOutcome::Conflict(Version(0)) => Found::Nothing,
            CasOutcome::Conflict(has) if mode.overwrites && !mode.only_damaged => Found::Different(has),
            CasOutcome::Conflict(has) => match Box::pin(compare(client, wanted, value, mode)).await? {
                Found::Unreadable => Found::Damaged(has),
                found => found,
            },
        };
    }
}

async fn upload(
    client: &StarClient,
    ObjectHeader { key, info }: &ObjectHeader,
    value: &impl Source,
    condition: Condition,
) -> Result<CasOutcome, CliError> {
    let mut options = WriteOptions::default();
    options.encoding = info.encoding;
    options.attributes = info.attributes.clone();
    options.expiry = info.expires_ms.map_or(Expiry::Never, Expiry::AtMs);
    options.modified_ms = Some(info.modified_ms.unwrap_or(0));
    let mut writer = client.writer(key, options);
    let mut offset = 0;
    while offset < info.size {
        let piece = value.read_at(offset)?;
        writer.append(&piece).await?;
        offset += piece.len() as u64;
    }
    Ok(writer.commit(condition).await?)
}

/// Compares a key's object with the backup's, as streams.
pub(super) async fn compare(
    client: &StarClient,
    wanted: &ObjectHeader,
    value: &impl Source,
    mode: Mode,
) -> Result<Found, CliError> {
    let mut was_replaced = false;
    loop {
        let reader = match client.reader(&wanted.key, ..).await {
            Ok(Some(reader)) => reader,
            Ok(None) => return Ok(Found::Nothing),
            Err(error) if is_damaged(&error) => return Ok(Found::Unreadable),
            Err(error) => return Err(error.into()),
        };
        if was_replaced {
            // The read may succeed without a hold.
            let _ = reader.hold().await;
        }
        match compare_version(reader, &wanted.info, value, mode).await? {
            Some(found) => return Ok(found),
            None => was_replaced = true,
        }
    }
}

/// Compares one version. Returns `None` if it was replaced during the read.
async fn compare_version(
    mut reader: ObjectReader,
    wanted: &ObjectInfo,
    value: &impl Source,
    mode: Mode,
) -> Result<Option<Found>, CliError> {
    let version = reader.info().version;
    let mut is_equal = is_same_description(reader.info(), wanted);
    let mut ours = Bytes::new();
    let mut offset = 0;
    // Only a read of all its bytes shows that an object is not damaged.
    while is_equal || mode.only_damaged {
        let mut theirs = match reader.next_bytes().await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => break,
            Err(error) if is_damaged(&error) => return Ok(Some(Found::Damaged(version))),
            Err(error) if error.has_code(ErrorCode::Replaced) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        while is_equal && !theirs.is_empty() {
            if ours.is_empty() {
                ours = value.read_at(offset)?;
                offset += ours.len() as u64;
            }
            let length = ours.len().min(theirs.len());
            is_equal = length > 0 && ours.split_to(length) == theirs.split_to(length);
        }
    }
    Ok(Some(if is_equal { Found::Equal(version) } else { Found::Different(version) }))
}
