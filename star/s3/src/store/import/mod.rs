//! The bucket that an import writes to.

mod compare;
pub(super) mod copied;
mod description;
mod digest;
mod origin;
mod write;

use std::{collections::BTreeSet, rc::Rc};

use star_client::{ClientError, StarClient};

pub(crate) use self::origin::Origin;
pub use self::{
    compare::{Comparison, Cursor, Slot, State, Version},
    description::Description,
    digest::{Digest, Digester},
    origin::{SourceId, fingerprint},
    write::{Prepared, Refreshed, Upload},
};
use super::{Bucket, Query, Store};
use crate::error::{Code, S3Error};

/// The name under which a bucket records its [`SourceId`].
const SOURCE: &str = "source";

type Result<T, E = TargetError> = std::result::Result<T, E>;

/// Why an import could not read or change a bucket.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TargetError {
    /// The change would destroy what a client has written, or break a lock.
    #[error("{}", .0.message())]
    Conflict(S3Error),
    /// The cluster is full, or does not serve. The change may still take effect.
    #[error("{}", .0.message())]
    Unavailable(S3Error),
    /// Any other reason, such as a limit.
    #[error("{}", .0.message())]
    Refused(S3Error),
}

impl From<S3Error> for TargetError {
    fn from(error: S3Error) -> Self {
        match error.code {
            Code::OperationAborted | Code::AccessDenied => Self::Conflict(error),
            Code::SlowDown => Self::Unavailable(error),
            _ => Self::Refused(error),
        }
    }
}

impl From<ClientError> for TargetError {
    fn from(error: ClientError) -> Self {
        S3Error::from(error).into()
    }
}

/// A bucket of Star, as the target of one source. Its writes obey neither the quota nor the default retention.
#[derive(Debug)]
pub struct Target {
    store: Store,
    name: String,
    source: SourceId,
    is_dry_run: bool,
}

impl Target {
    /// Names the bucket. In a dry run it may be missing, and only [`Self::upload`] and [`Self::add`] write.
    pub fn new(client: &StarClient, name: &str, source: SourceId, is_dry_run: bool) -> Self {
        Self { store: Store::new(client.clone()), name: name.to_owned(), source, is_dry_run }
    }

    /// Creates the bucket, unless it exists.
    pub async fn create(&self) -> Result<()> {
        if !self.is_dry_run {
            self.store.create_bucket(&self.name, None, false, true).await?;
        }
        if self.recorded_setting(SOURCE).await? != Some(self.source.to_record()) {
            self.record_setting(SOURCE, self.source.to_record()).await?;
        }
        self.record_bucket().await
    }

    /// Returns the names of the buckets that were last imported from the server at `address`.
    pub async fn imported_buckets(client: &StarClient, address: &str) -> Result<Vec<String>> {
        let buckets = Store::new(client.clone()).buckets().await?;
        let is_from_there =
            |bucket: &&Rc<Bucket>| bucket.imported.get(SOURCE).is_some_and(|[it, _]| *it == fingerprint(address));
        Ok(buckets.iter().filter(is_from_there).map(|bucket| bucket.name.clone()).collect())
    }

    async fn bucket(&self) -> Result<Rc<Bucket>> {
        match self.store.find_bucket(&self.name).await? {
            Some(bucket) => Ok(bucket),
            None if self.is_dry_run => Ok(Rc::new(Bucket::default().reopened(&self.name))),
            None => Err(Bucket::missing(&self.name).into()),
        }
    }

    /// Returns whether the ACLs of the bucket and its objects take effect.
    pub async fn has_acls(&self) -> Result<bool> {
        Ok(self.bucket().await?.access.has_acls())
    }

    /// Returns whether the bucket has a quota. [`crate::buckets::measure`] must then count what was imported.
    pub async fn has_quota(&self) -> Result<bool> {
        Ok(self.bucket().await?.quota.is_some())
    }

    /// Returns the fingerprints that [`Self::record_setting`] has stored.
    pub async fn recorded_setting(&self, setting: &str) -> Result<Option<[u32; 2]>> {
        Ok(self.bucket().await?.imported.get(setting).copied())
    }

    /// Stores the fingerprints of a setting at the source and in Star, so that a later run can tell which side has changed.
    pub async fn record_setting(&self, setting: &str, fingerprints: [u32; 2]) -> Result<()> {
        if !self.is_dry_run {
            let record = |bucket: &mut Bucket| _ = bucket.imported.insert(setting.to_owned(), fingerprints);
            self.store.configure_bucket(&self.name, record).await?;
        }
        Ok(())
    }

    /// Returns the next keys that have an object or versions, in ascending order. An empty page is the end.
    pub async fn keys(&self, prefix: &str, after: &str) -> Result<Vec<String>> {
        let bucket = self.bucket().await?;
        let query = Query::all(&bucket, prefix, after);
        let mut keys: BTreeSet<_> = self.store.list_objects(query).await?.into_iter().map(|(key, _)| key).collect();
        keys.extend(self.store.list_histories(query).await?.into_iter().map(|(key, _)| key));
        Ok(keys.into_iter().take(query.limit).collect())
    }
}
