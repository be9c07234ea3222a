//! Schedules the writes of a restore with bounded memory: small objects in concurrent batches, and large ones one at a time as streams.

use std::io;

use bytes::Bytes;
use indicatif::ProgressBar;
use serde_json::json;
use star::{Attributes, Object, StarClient};
use star_core::{Clock, Version};
use tokio::task::JoinSet;

use super::{
    Totals,
    descriptions::Descriptions,
    object::{Found, Mode, Outcome, Source, Step, compare, is_same_description, next_step, put},
};
use crate::{
    args::GlobalArgs,
    backup_file::ObjectHeader,
    error::CliError,
    fetch::{self, Fetcher},
    output,
};

/// The maximum number of batches in flight.
const IN_FLIGHT_BATCHES: usize = 8;
/// The maximum number of value bytes in flight. A single larger object may exceed it.
const IN_FLIGHT_BYTES: u64 = 16 << 20;
/// The maximum number of objects in a batch.
const BATCH_OBJECTS: usize = 64;
const BATCH_BYTES: u64 = 1 << 20;

type Batch = Vec<(ObjectHeader, Bytes)>;

/// The value bytes of a batch, and the outcome of each of its objects.
type BatchResult = (u64, Vec<Outcome>);

pub(super) struct Restorer<'g> {
    global: &'g GlobalArgs,
    client: StarClient,
    fetcher: Fetcher,
    descriptions: Descriptions,
    /// The last key of the previous batch.
    last_key: Option<String>,
    pub(super) mode: Mode,
    pub(super) totals: Totals,
    pub(super) progress: ProgressBar,
    /// The objects of the next batch, and their value bytes.
    batch: Batch,
    batch_bytes: u64,
    in_flight: JoinSet<Result<BatchResult, CliError>>,
    in_flight_bytes: u64,
}

impl<'g> Restorer<'g> {
    pub(super) fn new(global: &'g GlobalArgs, client: &StarClient, mode: Mode, progress: ProgressBar) -> Self {
        Self {
            global,
            client: client.clone(),
            fetcher: Fetcher::new(client),
            descriptions: Descriptions::default(),
            last_key: None,
            mode,
            totals: Totals::default(),
            progress,
            batch: Vec::new(),
            batch_bytes: 0,
            in_flight: JoinSet::new(),
            in_flight_bytes: 0,
        }
    }

    /// Waits until a value of this size fits the limits of the next batch and of the writes in flight.
    pub(super) async fn make_space(&mut self, value_bytes: u64) -> Result<(), CliError> {
        if self.batch.len() == BATCH_OBJECTS || self.batch_bytes + value_bytes > BATCH_BYTES {
            self.start_batch().await?;
        }
        while self.in_flight.len() >= IN_FLIGHT_BATCHES
            || !self.in_flight.is_empty() && self.in_flight_bytes + value_bytes > IN_FLIGHT_BYTES
        {
            self.finish_batch().await?;
        }
        Ok(())
    }

    /// Adds an object to the next batch.
    pub(super) fn add(&mut self, mut wanted: ObjectHeader, value: Bytes) -> io::Result<()> {
        if self.admit(&mut wanted)? {
            self.batch_bytes += value.len() as u64;
            self.batch.push((wanted, value));
        }
        Ok(())
    }

    /// Restores an object that is not [one write](Mode::is_one_write).
    pub(super) async fn stream(&mut self, mut wanted: ObjectHeader, value: &impl Source) -> Result<(), CliError> {
        if !self.admit(&mut wanted)? {
            return Ok(());
        }
        let failed = |error| not_restored(&wanted, error);
        let found = compare(&self.client, &wanted, value, self.mode).await.map_err(failed)?;
        if self.mode.selects(found) {
            let outcome = put(&self.client, &wanted, value, found, self.mode).await.map_err(failed)?;
            self.record(outcome)?;
        }
        Ok(())
    }

    /// Writes the last batch, and waits for all writes.
    pub(super) async fn finish(&mut self) -> Result<(), CliError> {
        self.start_batch().await?;
        while !self.in_flight.is_empty() {
            self.finish_batch().await?;
        }
        self.progress.finish_and_clear();
        Ok(())
    }

    /// Returns whether an object can be restored. For older servers, it removes the modification time.
    fn admit(&mut self, ObjectHeader { key, info }: &mut ObjectHeader) -> io::Result<bool> {
        if info.expires_ms.is_some_and(|deadline| deadline <= Clock.unix_ms()) {
            self.totals.expired += 1;
            return Ok(false);
        }
        if !self.mode.only_plain {
            return Ok(true);
        }
        let reason = if info.expires_ms.is_some() || info.attributes != Attributes::default() {
            "has attributes or an expiry time"
        } else if info.size > self.mode.value_bytes_max {
            "exceeds [limits] value_bytes_max"
        } else {
            self.totals.without_time += u64::from(info.modified_ms.take().is_some());
            return Ok(true);
        };
        self.totals.unsupported += 1;
        self.report_skipped(&json!({"status": "UNSUPPORTED", "key": key}), &format!("{key:?} {reason}"))?;
        Ok(false)
    }

    /// Compares a batch with the cluster, and starts its writes.
    async fn start_batch(&mut self) -> Result<(), CliError> {
        let batch = std::mem::take(&mut self.batch);
        let bytes = std::mem::take(&mut self.batch_bytes);
        let mut found = self.compare_values(&batch).await?;
        self.compare_descriptions(&batch, &mut found).await?;
        let client = self.client.clone();
        let mode = self.mode;
        self.in_flight_bytes += bytes;
        self.in_flight.spawn(async move { Ok((bytes, put_all(client, batch, found, mode).await?)) });
        Ok(())
    }

    /// Reads the cluster's objects. Only one response with their values is in memory at a time.
    async fn compare_values(&mut self, batch: &Batch) -> Result<Vec<Found>, CliError> {
        let keys: Vec<&str> = batch.iter().map(|(wanted, _)| wanted.key.as_str()).collect();
        let mut found = Vec::with_capacity(keys.len());
        while let Some((wanted, value)) = batch.get(found.len()) {
            let at = found.len();
            match self.fetcher.get_leading(&keys[at..]).await {
                Ok(objects) => found.extend(objects.iter().zip(&batch[at..]).map(|(object, (wanted, value))| {
                    object.as_ref().map_or(Found::Nothing, |object| compare_value(object, wanted, value))
                })),
                Err(error) if fetch::is_damaged(&error) => found.push(Found::Unreadable),
                Err(error) if fetch::needs_stream(&error) => {
                    let compared = compare(&self.client, wanted, value, self.mode).await;
                    found.push(compared.map_err(|error| not_restored(wanted, error))?);
                }
                Err(error) => return Err(fetch::unreadable(keys[at], error)),
            }
        }
        Ok(found)
    }

    /// Decides about the objects with equal bytes, with at most one listing. Those that it misses are compared one by one later.
    async fn compare_descriptions(&mut self, batch: &Batch, found: &mut [Found]) -> Result<(), CliError> {
        let mut previous = self.last_key.as_deref();
        let mut has_listed = false;
        for ((wanted, _), found) in batch.iter().zip(found) {
            let after = previous.replace(wanted.key.as_str());
            let Found::SameBytes(version) = *found else { continue };
            if self.mode.only_plain || self.mode.only_damaged {
                *found = Found::Equal(version);
                continue;
            }
            if !has_listed && self.descriptions.ends_before(&wanted.key) {
                self.descriptions = Descriptions::after(&self.client, after).await?;
                has_listed = true;
            }
            if let Some(info) = self.descriptions.get(&wanted.key, version) {
                let is_equal = is_same_description(info, &wanted.info);
                *found = if is_equal { Found::Equal(version) } else { Found::Different(version) };
            }
        }
        self.last_key = previous.map(str::to_owned);
        Ok(())
    }

    async fn finish_batch(&mut self) -> Result<(), CliError> {
        let Some(done) = self.in_flight.join_next().await else { return Ok(()) };
        let (bytes, outcomes) = done.expect("write tasks neither panic nor are aborted")?;
        self.in_flight_bytes -= bytes;
        Ok(outcomes.into_iter().try_for_each(|outcome| self.record(outcome))?)
    }

    fn record(&mut self, outcome: Outcome) -> io::Result<()> {
        match outcome {
            Outcome::Restored => self.totals.restored += 1,
            Outcome::Unchanged => self.totals.unchanged += 1,
            Outcome::Different { key, version } => self.report_conflict(&key, version, "holds a different object")?,
            Outcome::Damaged { key, version } => {
                self.report_conflict(&key, version, "holds a damaged object that differs from the backup")?;
            }
        }
        Ok(())
    }

    fn report_conflict(&mut self, key: &str, version: Version, reason: &str) -> io::Result<()> {
        self.totals.conflicts += 1;
        let line = json!({"status": "CONFLICT", "key": key, "version": version});
        let (kind, key) =
            key.strip_prefix(star_core::object::SYSTEM_PREFIX).map_or(("", key), |name| ("the S3 record ", name));
        self.report_skipped(&line, &format!("{kind}{key:?} {reason}, version {version}"))
    }

    fn report_skipped(&self, line: &serde_json::Value, text: &str) -> io::Result<()> {
        self.progress.suspend(|| {
            if self.global.json {
                return output::json_line(line);
            }
            output::note(format!("skipped: {text}"));
            Ok(())
        })
    }
}

fn compare_value(object: &Object, wanted: &ObjectHeader, value: &Bytes) -> Found {
    let is_same = object.encoding == wanted.info.encoding && object.value == *value;
    if is_same { Found::SameBytes(object.version) } else { Found::Different(object.version) }
}

fn not_restored(wanted: &ObjectHeader, error: CliError) -> CliError {
    error.context(format!("cannot restore {:?}", wanted.key))
}

async fn put_all(client: StarClient, batch: Batch, found: Vec<Found>, mode: Mode) -> Result<Vec<Outcome>, CliError> {
    let mut writes = JoinSet::new();
    let mut outcomes = Vec::with_capacity(batch.len());
    for ((wanted, value), found) in batch.into_iter().zip(found).filter(|(_, found)| mode.selects(*found)) {
        if let Step::Done(outcome) = next_step(&wanted, found, mode) {
            outcomes.push(outcome);
            continue;
        }
        let client = client.clone();
        writes.spawn(async move {
            put(&client, &wanted, &value, found, mode).await.map_err(|error| not_restored(&wanted, error))
        });
    }
    while let Some(done) = writes.join_next().await {
        outcomes.push(done.expect("write tasks neither panic nor are aborted")?);
    }
    Ok(outcomes)
}
