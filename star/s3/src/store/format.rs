//! Which format of version records a cluster writes, and the switch to the newer one.

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use star_client::Version;
use star_core::{compat::Feature, object::SYSTEM_PREFIX, status::ServerStatus};

use super::{Backoff, Name, Records, Space, Store, listing::PAGE_ENTRIES, object::is_default};
use crate::error::{Code, Result};

const MIGRATIONS_IN_FLIGHT: usize = 16;

/// It is stored as its number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub(crate) enum Format {
    /// One list for each key, as in 0.1.2.
    #[default]
    List = 1,
    /// One record for each version.
    Index = 2,
}

/// The format number of a record that only [`Format::Index`] has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub(super) struct FormatTwo;

#[derive(Debug, thiserror::Error)]
#[error("this release does not know its format {0}; upgrade this program")]
pub(crate) struct UnknownFormat(u32);

impl TryFrom<u32> for Format {
    type Error = UnknownFormat;

    fn try_from(number: u32) -> Result<Self, UnknownFormat> {
        [Self::List, Self::Index].into_iter().find(|format| *format as u32 == number).ok_or(UnknownFormat(number))
    }
}

impl From<Format> for u32 {
    fn from(format: Format) -> Self {
        format as Self
    }
}

impl TryFrom<u32> for FormatTwo {
    type Error = UnknownFormat;

    fn try_from(number: u32) -> Result<Self, UnknownFormat> {
        (number == Format::Index as u32).then_some(Self).ok_or(UnknownFormat(number))
    }
}

impl From<FormatTwo> for u32 {
    fn from(_: FormatTwo) -> Self {
        Format::Index.into()
    }
}

/// The format of new buckets.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClusterRecord {
    format: Format,
    /// Whether the switch to `format` has begun, and some records may not be converted yet.
    #[serde(default, skip_serializing_if = "is_default")]
    is_converting: bool,
}

pub(crate) fn cluster_record_key() -> String {
    [SYSTEM_PREFIX, "#format"].concat()
}

impl Store {
    async fn cluster_record(&self) -> Result<Option<(Version, ClusterRecord)>> {
        self.read_record(&cluster_record_key()).await
    }

    /// Returns the format that a new bucket gets.
    pub(crate) async fn cluster_format(&self) -> Result<Format> {
        match self.cluster_record().await? {
            Some((_, record)) => Ok(record.format),
            None => self.first_format().await,
        }
    }

    /// Like [`Self::cluster_format`], but also makes sure that only [`Self::finalize`] changes the result.
    pub(super) async fn fix_cluster_format(&self) -> Result<Format> {
        loop {
            if let Some((_, record)) = self.cluster_record().await? {
                return Ok(record.format);
            }
            let record = ClusterRecord { format: self.first_format().await?, is_converting: false };
            self.write_record(&cluster_record_key(), &record, Version(0), Space::Ordinary).await?;
        }
    }

    /// A cluster is new if it has neither a bucket nor a server of an earlier release.
    async fn first_format(&self) -> Result<Format> {
        let is_forced = star_core::planted::test_variable("STAR_S3_FORMAT").is_some_and(|text| text == "1");
        let is_new = !is_forced && self.buckets().await?.is_empty() && self.has_only_new_servers().await?;
        Ok(if is_new { Format::Index } else { Format::List })
    }

    pub(crate) async fn has_only_new_servers(&self) -> Result<bool> {
        let statuses = self.client.status().await.into_iter().filter_map(|(_, text)| text.ok());
        let states = statuses.filter_map(|text| serde_json::from_str::<ServerStatus>(&text).ok()?.cluster);
        let is_supported = states.map(|state| state.supports(Feature::S3Format2)).max();
        let unknown = || Code::SlowDown.because("no server reports the cluster's state. Check `star status`");
        is_supported.ok_or_else(unknown)
    }

    /// Returns whether [`Self::finalize`] has begun, and the conversion has not ended.
    pub(crate) async fn is_converting(&self) -> Result<bool> {
        Ok(self.cluster_record().await?.is_some_and(|(_, record)| record.is_converting))
    }

    /// Makes future buckets use [`Format::Index`], and records whether lists may remain.
    pub(crate) async fn set_converting(&self, is_converting: bool) -> Result<()> {
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let version = self.cluster_record().await?.map_or(Version(0), |(version, _)| version);
            let record = ClusterRecord { format: Format::Index, is_converting };
            if self.write_record(&cluster_record_key(), &record, version, Space::Reserve).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// Makes all buckets, also future ones, use [`Format::Index`]. From then on, gateways of 0.1.2 refuse them.
    pub(crate) async fn finalize(&self) -> Result<()> {
        self.set_converting(true).await?;
        for bucket in self.buckets().await?.iter().filter(|bucket| bucket.format == Format::List) {
            match self.configure_bucket(&bucket.name, |bucket| bucket.format = Format::Index).await {
                Err(error) if error.code != Code::NoSuchBucket => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Converts a bucket's lists to [`Format::Index`]. `visited` is called for each key, with whether it was converted.
    pub(crate) async fn migrate_bucket(&self, bucket: &str, mut visited: impl FnMut(bool)) -> Result<()> {
        let prefix = Records::Histories.key(bucket, "");
        let migrate = async |key: &String| {
            let name = Name::listed(bucket, &key[prefix.len()..]);
            self.migrate_key(&name).await.map_err(|error| error.about(name.as_str()))
        };
        let mut after = None;
        loop {
            let page = self.client.list(&prefix, after.as_deref(), PAGE_ENTRIES).await?;
            {
                let mut results = stream::iter(&page.keys).map(migrate).buffer_unordered(MIGRATIONS_IN_FLIGHT);
                while let Some(is_converted) = results.try_next().await? {
                    visited(is_converted);
                }
            }
            if !page.more {
                return Ok(());
            }
            after = page.keys.into_iter().next_back();
        }
    }

    async fn migrate_key(&self, name: &Name) -> Result<bool> {
        let mut backoff = Backoff::default();
        let mut was_list = false;
        loop {
            backoff.wait().await?;
            let history = self.history(name).await?;
            if !history.is_list() {
                return Ok(was_list);
            }
            was_list = true;
            history.migrate().await?;
        }
    }
}
