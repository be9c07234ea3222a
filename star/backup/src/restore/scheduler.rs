//! Schedules the writes of a restore with bounded memory: small objects in concurrent batches, and large ones one at a time as streams.

use std::rc::Rc;

use bytes::Bytes;
use futures_util::{TryStreamExt, future::try_join_all, stream::FuturesOrdered};
use star_client::{ClientError, ListEntry, Object, ObjectInfo, StarClient, Version};
use star_core::object::is_system;
use star_s3::restore::content_of_copy;
use tokio::task::JoinSet;

use super::{
    Outcome, Value, fetch_all,
    object::{Found, Target, Wanted},
    sharing::{Earlier, Original, Started},
};
use crate::{
    Error,
    fetch::{self, Fetcher},
};

/// The maximum number of batches in flight.
const IN_FLIGHT_BATCHES: usize = 8;
/// The maximum number of value bytes in flight. A single larger object may exceed it.
const IN_FLIGHT_BYTES: u64 = 16 << 20;
/// The maximum number of objects in a batch.
const BATCH_OBJECTS: usize = 64;
const BATCH_BYTES: u64 = 1 << 20;
const PAGE_KEYS: u32 = 1000;

type Batch = Vec<(Wanted, Bytes)>;

/// The value bytes of a batch, and the outcomes of its objects.
type BatchResult = (u64, Vec<Outcome>);

/// It must be used inside a `LocalSet`.
pub(super) struct Scheduler {
    target: Rc<Target>,
    fetcher: Fetcher,
    descriptions: Descriptions,
    earlier: Earlier,
    /// The last key of the previous batches that is not a system key.
    last_key: Option<String>,
    /// The objects of the next batch, and their value bytes.
    batch: Batch,
    batch_bytes: u64,
    in_flight: JoinSet<Result<BatchResult, Error>>,
    in_flight_bytes: u64,
    outcomes: Vec<Outcome>,
}

impl Scheduler {
    pub(super) fn new(target: Rc<Target>) -> Self {
        Self {
            fetcher: Fetcher::new(&target.client),
            target,
            descriptions: Descriptions::default(),
            earlier: Earlier::default(),
            last_key: None,
            batch: Vec::new(),
            batch_bytes: 0,
            in_flight: JoinSet::new(),
            in_flight_bytes: 0,
            outcomes: Vec::new(),
        }
    }

    /// Adds a small object to the next batch, or restores a large one.
    pub(super) async fn add(&mut self, wanted: Wanted, value: &impl Value) -> Result<(), Error> {
        if self.target.is_shareable(&wanted.info) && !self.target.is_dry_run {
            return Box::pin(self.add_shareable(wanted, value)).await;
        }
        if !self.target.is_one_write(&wanted.info) {
            return Box::pin(self.stream(wanted, value)).await;
        }
        let size = wanted.info.size;
        self.make_space(size).await?;
        let value = fetch_all(value, size).await.map_err(|error| wanted.failed(error))?;
        self.batch_bytes += size;
        self.batch.push((wanted, value));
        Ok(())
    }

    /// Like [`Self::add`], and notes where the cluster may have the object's bytes. The copy of a content needs no read of the source.
    async fn add_shareable(&mut self, mut wanted: Wanted, value: &impl Value) -> Result<(), Error> {
        self.target.relocate(&mut wanted).await?;
        let content = content_of_copy(&wanted.key, &wanted.info);
        if !self.target.is_one_write(&wanted.info) {
            if let Some(key) = content {
                wanted.original = Original::Content(key);
                return self.stream(wanted, value).await;
            }
            let first = value.fetch_at(0).await.map_err(|error| wanted.failed(error))?;
            wanted.original = self.candidates(&wanted, &first).await?;
            return self.stream(wanted, &Started { first, value }).await;
        }
        let size = wanted.info.size;
        self.make_space(size).await?;
        let read = match content {
            Some(key) => self.target.read_content(key, &wanted.info).await,
            None => None,
        };
        let (original, bytes) = match read {
            Some(read) => read,
            None => {
                let bytes = fetch_all(value, size).await.map_err(|error| wanted.failed(error))?;
                (self.candidates(&wanted, &bytes).await?, bytes)
            }
        };
        wanted.original = original;
        self.batch_bytes += size;
        self.batch.push((wanted, bytes));
        Ok(())
    }

    /// Returns the earlier objects that may have the same bytes, once they are written. `first` is the beginning of the value.
    async fn candidates(&mut self, wanted: &Wanted, first: &[u8]) -> Result<Original, Error> {
        let (keys, may_be_unwritten) = self.earlier.add(self.target.fingerprint(wanted, first), &wanted.key);
        if may_be_unwritten {
            self.finish().await?;
        }
        Ok(Original::Candidates(keys))
    }

    /// Writes the last batch, and waits for all writes.
    pub(super) async fn finish(&mut self) -> Result<(), Error> {
        self.start_batch().await?;
        while !self.in_flight.is_empty() {
            self.finish_batch().await?;
        }
        Ok(())
    }

    /// Returns the outcomes since the last call.
    pub(super) fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    /// Waits until a value of this size fits the limits of the next batch and of the writes in flight.
    async fn make_space(&mut self, value_bytes: u64) -> Result<(), Error> {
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

    async fn stream(&mut self, mut wanted: Wanted, value: &impl Value) -> Result<(), Error> {
        let mut status = self.target.plan(&mut wanted).await?;
        if status.is_none() {
            let put = async { self.target.put(&wanted, value, self.target.compare(&wanted, value).await?).await };
            status = put.await.map_err(|error| wanted.failed(error))?;
        }
        self.outcomes.extend(status.map(|status| Outcome::new(wanted.key, status)));
        Ok(())
    }

    /// Compares a batch with the cluster, and starts its writes.
    async fn start_batch(&mut self) -> Result<(), Error> {
        let bytes = std::mem::take(&mut self.batch_bytes);
        let batch = self.plan_batch().await?;
        let mut found = self.compare_values(&batch).await?;
        self.compare_descriptions(&batch, &mut found).await?;
        let target = Rc::clone(&self.target);
        self.in_flight_bytes += bytes;
        self.in_flight.spawn_local(async move { Ok((bytes, put_all(&target, batch, found).await?)) });
        Ok(())
    }

    /// Takes the next batch, and adapts its objects to the versions of their keys.
    async fn plan_batch(&mut self) -> Result<Batch, Error> {
        let mut batch = std::mem::take(&mut self.batch);
        let failures = try_join_all(batch.iter_mut().map(|(wanted, _)| self.target.plan(wanted))).await?;
        let mut planned = Vec::with_capacity(batch.len());
        for ((wanted, value), failure) in batch.into_iter().zip(failures) {
            match failure {
                Some(status) => self.outcomes.push(Outcome::new(wanted.key, status)),
                None => planned.push((wanted, value)),
            }
        }
        Ok(planned)
    }

    /// Reads the cluster's objects. Only one response with their values is in memory at a time.
    async fn compare_values(&mut self, batch: &Batch) -> Result<Vec<Found>, Error> {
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
                    found.push(self.target.compare(wanted, value).await.map_err(|error| wanted.failed(error))?);
                }
                Err(error) => return Err(Error::ReadObject { key: wanted.key.clone(), error }),
            }
        }
        Ok(found)
    }

    /// Decides about the objects with equal bytes, with at most one listing. Those that it misses are compared one by one later.
    async fn compare_descriptions(&mut self, batch: &Batch, found: &mut [Found]) -> Result<(), Error> {
        let mut previous = self.last_key.as_deref();
        let mut has_listed = false;
        // The listing has no system keys.
        for ((wanted, _), found) in batch.iter().zip(found).filter(|((wanted, _), _)| !is_system(&wanted.key)) {
            let after = previous.replace(wanted.key.as_str());
            let Found::SameBytes(version) = *found else { continue };
            if wanted.rule.only_repairs() {
                *found = Found::Equal(version);
                continue;
            }
            if !has_listed && self.descriptions.ends_before(&wanted.key) {
                self.descriptions = Descriptions::after(&self.target.client, after).await?;
                has_listed = true;
            }
            if let Some(info) = self.descriptions.get(&wanted.key, version) {
                let is_equal = wanted.is_described_by(info);
                *found = if is_equal { Found::Equal(version) } else { Found::Different(version) };
            }
        }
        self.last_key = previous.map(str::to_owned);
        Ok(())
    }

    async fn finish_batch(&mut self) -> Result<(), Error> {
        let Some(done) = self.in_flight.join_next().await else { return Ok(()) };
        let (bytes, outcomes) = done.expect("write tasks neither panic nor are aborted")?;
        self.in_flight_bytes -= bytes;
        self.outcomes.extend(outcomes);
        Ok(())
    }
}

fn compare_value(object: &Object, wanted: &Wanted, value: &Bytes) -> Found {
    let is_same = object.encoding == wanted.info.encoding && object.value == *value;
    if is_same { Found::SameBytes(object.version) } else { Found::Different(object.version) }
}

async fn put_all(target: &Target, batch: Batch, found: Vec<Found>) -> Result<Vec<Outcome>, Error> {
    let writes = batch.into_iter().zip(found).map(async |((wanted, value), found)| {
        let status = target.put(&wanted, &value, found).await.map_err(|error| wanted.failed(error))?;
        Ok::<_, Error>(status.map(|status| Outcome::new(wanted.key, status)))
    });
    let outcomes: Vec<_> = writes.collect::<FuturesOrdered<_>>().try_collect().await?;
    Ok(outcomes.into_iter().flatten().collect())
}

/// One page of the cluster's listing. Taking attributes and expiry times from it saves one request for each key.
#[derive(Default)]
struct Descriptions {
    entries: Vec<ListEntry>,
    is_last: bool,
}

impl Descriptions {
    /// Returns whether a key sorts after this page.
    fn ends_before(&self, key: &str) -> bool {
        !self.is_last && self.entries.last().is_none_or(|last| last.key.as_str() < key)
    }

    /// Fetches the page that follows a key.
    async fn after(client: &StarClient, key: Option<&str>) -> Result<Self, ClientError> {
        let page = client.scan("", "", key, PAGE_KEYS).await?;
        Ok(Self { entries: page.entries, is_last: !page.more })
    }

    /// Returns the description of one version of a key, if the page has it.
    fn get(&self, key: &str, version: Version) -> Option<&ObjectInfo> {
        let at = self.entries.binary_search_by(|entry| entry.key.as_str().cmp(key)).ok()?;
        self.entries[at].object.as_ref().filter(|info| info.version == version)
    }
}
