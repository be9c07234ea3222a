//! The S3 buckets that are public or have a quota.

use std::time::Duration;

use serde::Serialize;
use star_client::{Options, StarClient};
use star_s3::buckets::{Summary, summaries};

use super::ClusterStatus;
use crate::format;

/// The most lines of each kind in the text form.
const LINES_MAX: usize = 20;

/// The field `buckets` of `star status --json`.
#[derive(Debug, Serialize)]
pub struct Buckets {
    /// The number of all buckets.
    pub count: usize,
    /// Those that are public or have a quota, in ascending order.
    pub listed: Vec<Summary>,
}

/// Why the buckets are not known.
#[derive(Debug, thiserror::Error)]
pub enum Unknown {
    /// Some stars are not served.
    #[error("the cluster does not serve all keys")]
    Unavailable,
    /// The caller may not read the buckets' records.
    #[error("that needs the key folder, or a key that may read everything")]
    NoRights,
    /// The servers were too slow.
    #[error("the servers did not respond within {0:?}. Try `star s3 buckets`")]
    TimedOut(Duration),
    /// A request failed.
    #[error("{0}")]
    Failed(String),
}

impl Buckets {
    /// Reads the buckets' records within `timeout`. In a degraded cluster it waits only a quarter of that.
    pub async fn gather(cluster: &ClusterStatus, options: Options, timeout: Duration) -> Result<Self, Unknown> {
        let read = async |client: StarClient| summaries(&client).await.map_err(|error| error.message().to_owned());
        let mut listed = super::read_system_key(cluster, options, timeout, read).await?;
        let count = listed.len();
        listed.retain(|bucket| !bucket.public.is_empty() || bucket.quota.is_some());
        Ok(Self { count, listed })
    }

    /// Returns a line for each public bucket, and one for each quota. Those that are not reached are details.
    pub fn lines(&self, has_details: bool) -> Vec<String> {
        let public =
            self.listed.iter().filter(|bucket| !bucket.public.is_empty()).map(|Summary { name, public, .. }| {
                format!("public bucket {name}: anybody may {}", format::printable(&public.join("; ")))
            });
        let quotas = self.listed.iter().filter_map(|bucket| quota_line(bucket, has_details));
        [shortened(public.collect(), "public buckets"), shortened(quotas.collect(), "quotas")].concat()
    }
}

fn quota_line(bucket: &Summary, has_details: bool) -> Option<String> {
    let (quota, usage) = bucket.quota.zip(bucket.usage)?;
    let bytes = match quota.bytes {
        Some(limit) => format!("{} of {}", format::bytes(usage.bytes), format::bytes(limit)),
        None => format::bytes(usage.bytes),
    };
    let objects = match quota.objects {
        Some(limit) => format!("{} of {}", format::count(usage.objects), format::objects(limit)),
        None => format::objects(usage.objects),
    };
    let is_full = quota.bytes.is_some_and(|limit| usage.bytes >= limit)
        || quota.objects.is_some_and(|limit| usage.objects >= limit);
    let advice = if is_full { ". It is full: delete objects, or raise it with `star s3 quota`" } else { "" };
    (is_full || has_details).then(|| format!("quota of bucket {}: {bytes}, {objects}{advice}", bucket.name))
}

fn shortened(mut lines: Vec<String>, kind: &str) -> Vec<String> {
    if lines.len() > LINES_MAX {
        let omitted = lines.split_off(LINES_MAX).len();
        lines.push(format!("further {kind}: {omitted}. `star s3 buckets` lists all"));
    }
    lines
}
