//! The requests and responses of watches and feeds. `DESIGN/changes.md` describes both.

use compact_str::CompactString;
use serde::{Deserialize, Serialize};

use super::{Cursor, ShardPosition};
use crate::{
    admission::PREFIXES_MAX,
    bounded,
    ids::{Seq, StarId, Version},
};

/// The most shards or changes that are decoded.
const LIST_MAX: usize = 1 << 14;

/// A committed write, delete or expiry of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The key.
    pub key: CompactString,
    /// The version that the write or the delete has created.
    pub version: Version,
    /// The size of the new object in bytes; `None` for a delete or an expiry.
    pub value_bytes: Option<u64>,
    /// When it happened, in milliseconds since 1970.
    pub time_ms: u64,
    /// Its place in the order of its key's shard.
    pub seq: Seq,
    /// The new object's [S3 entry](crate::object::Attributes::S3_ENTRY). It is recorded only in shards with a feed or a watcher.
    pub s3_entry: Option<String>,
}

/// Asks one server for the changes after a cursor. The server waits if there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// What the keys begin with. System keys match only a prefix that begins like them. A feed has its own prefixes instead.
    pub prefix: CompactString,
    /// The feed to read.
    pub feed: Option<FeedName>,
    /// Where to continue. Without a cursor, a watch starts now, and also waits. A feed starts at its acknowledged position in each shard that has none.
    pub after: Option<Cursor>,
    /// The shards to read, which the server must serve; all if it is empty.
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    pub stars: Vec<StarId>,
    /// The most changes in the response, up to [`Self::LIMIT_MAX`].
    pub limit: u32,
    /// After how many milliseconds without a change the server responds anyway, up to [`Self::WAIT_MS_MAX`].
    pub wait_ms: u32,
}

impl WatchRequest {
    /// The highest `limit`.
    pub const LIMIT_MAX: u32 = 1000;
    /// The highest `wait_ms`.
    pub const WAIT_MS_MAX: u32 = 10_000;
}

/// The response to a [`WatchRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeBatch {
    /// The changes, in the order of each shard.
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    pub changes: Vec<Change>,
    /// The shards with a gap: this server lacks changes between the request's cursor and `changes`. Another one may still have them.
    #[serde(deserialize_with = "bounded::list::<_, _, LIST_MAX>")]
    pub missed: Vec<StarId>,
    /// The request's cursor, with new positions in the shards that were read.
    pub next: Cursor,
}

/// Names a feed, and who asks for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedName {
    /// 1 to [`Self::BYTES_MAX`] letters, digits, and characters of `-_.:/`.
    pub name: CompactString,
    /// The name of the client's key, unless it has admin rights. The server sets it, and compares it with [`FeedConfig::consumer`].
    pub caller: Option<CompactString>,
}

impl FeedName {
    /// The longest name.
    pub const BYTES_MAX: usize = 200;

    /// Names a feed.
    pub fn new(name: &str) -> Self {
        Self { name: name.into(), caller: None }
    }
}

/// What a feed keeps, and for whom.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedConfig {
    /// What the keys begin with. They cannot be changed later.
    #[serde(deserialize_with = "bounded::list::<_, _, PREFIXES_MAX>")]
    pub prefixes: Vec<CompactString>,
    /// How long an unacknowledged change is kept, in milliseconds.
    pub age_ms_max: u64,
    /// The most bytes of unacknowledged changes. Each shard gets an equal share.
    pub bytes_max: u64,
    /// The name of the client key that may read and acknowledge the feed. Admins always may.
    pub consumer: Option<CompactString>,
}

impl FeedConfig {
    /// The most feeds of a cluster.
    pub const FEEDS_MAX: usize = 256;
    /// The highest `bytes_max`.
    pub const BYTES_LIMIT: u64 = 4 << 30;

    /// Describes a feed of one prefix with the default limits: 7 days and 256 MiB.
    pub fn new(prefix: &str) -> Self {
        Self { prefixes: vec![prefix.into()], age_ms_max: 7 * 86_400_000, bytes_max: 256 << 20, consumer: None }
    }
}

/// A change of a feed in one shard. Each is idempotent.
///
/// The response is `Written` or `Done`, `NotFound` for a feed that does not exist, or `Conflict`, after which it must be sent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeedAction {
    /// Creates the feed, or changes its limits and its consumer. It needs admin rights.
    Create(FeedConfig),
    /// Deletes the feed and its changes. It needs admin rights.
    Delete,
    /// Releases the changes up to a position. An earlier position than the acknowledged one changes nothing.
    Acknowledge {
        /// The mark of the cursor's cluster.
        cluster: u64,
        /// The cursor's position in the shard.
        position: ShardPosition,
    },
}

/// The state of a feed, in one shard or in several.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedStatus {
    /// Its name.
    pub name: CompactString,
    /// Its settings.
    pub config: FeedConfig,
    /// The number of unacknowledged changes.
    pub pending: u64,
    /// Their bytes.
    pub pending_bytes: u64,
    /// The age of the oldest one, in milliseconds.
    pub lag_ms: u64,
    /// How much of its share of `bytes_max` the fullest shard uses, or of `age_ms_max` the oldest change, whichever is more.
    pub used_percent: u32,
    /// Whether unacknowledged changes were dropped, so that the consumer has a gap ahead.
    pub has_gap: bool,
}

impl FeedStatus {
    /// Adds the state of the same feed in another shard.
    pub fn add(&mut self, other: &Self) {
        self.pending += other.pending;
        self.pending_bytes += other.pending_bytes;
        self.lag_ms = self.lag_ms.max(other.lag_ms);
        self.used_percent = self.used_percent.max(other.used_percent);
        self.has_gap |= other.has_gap;
    }
}
