//! The webhooks that an admin has named. Only admin keys can read their records.

use std::collections::BTreeMap;

use hyper::Uri;
use serde::{Deserialize, Serialize};
use star_client::{Condition, StarClient, WriteOptions};
use star_core::{object::SECRET_PREFIX, security::Secret};

use super::feeds;
use crate::{
    S3Error,
    error::{Code, Result, ensure},
    store::{Cluster, FormatTwo, Space, Store},
};

const NAME_BYTES_MAX: usize = 64;
const URL_BYTES_MAX: usize = 2048;
const TOKEN_BYTES_MAX: usize = 8192;

/// A receiver of notifications. Its `Debug` form hides the token.
#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    name: String,
    url: Uri,
    token: Option<Secret>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    format: FormatTwo,
    url: String,
    token: Option<String>,
}

fn record_key(name: &str) -> String {
    [SECRET_PREFIX, "webhook/", name].concat()
}

impl Target {
    /// Checks the parts of a target. No error repeats the URL or the token.
    pub fn new(name: &str, url: &str, token: Option<&str>) -> Result<Self, S3Error> {
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        ensure!(
            is_name && (1..=NAME_BYTES_MAX).contains(&name.len()),
            InvalidArgument,
            "a webhook's name must have 1 to {NAME_BYTES_MAX} letters, digits, hyphens or underscores"
        );
        ensure!(url.len() <= URL_BYTES_MAX, InvalidArgument, "a webhook's URL may have {URL_BYTES_MAX} bytes");
        let is_usable = |url: &Uri| {
            // This refuses a user name, and a port that is no number.
            let address = url.host().filter(|host| !host.is_empty()).map(|host| match url.port() {
                Some(port) => format!("{host}:{}", port.as_str()),
                None => host.to_owned(),
            });
            matches!(url.scheme_str(), Some("http" | "https"))
                && address.is_some_and(|address| url.authority().is_some_and(|all| all.as_str() == address))
        };
        let url = url.parse().ok().filter(is_usable).ok_or_else(|| {
            Code::InvalidArgument
                .because("a webhook's URL must look like https://HOST[:PORT]/PATH or http://..., without a user name")
        })?;
        let is_token = |token: &str| {
            (1..=TOKEN_BYTES_MAX).contains(&token.len()) && token.bytes().all(|byte| matches!(byte, b' '..=b'~'))
        };
        ensure!(
            token.is_none_or(is_token),
            InvalidArgument,
            "a webhook's token must be one line of 1 to {TOKEN_BYTES_MAX} printable ASCII characters"
        );
        Ok(Self { name: name.to_owned(), url, token: token.map(|token| Secret::new(token.to_owned())) })
    }

    /// Returns its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its URL.
    pub fn url(&self) -> &Uri {
        &self.url
    }

    /// Returns whether its requests carry a token.
    pub fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Returns this target with the token of another, or without one if that has none.
    #[must_use]
    pub fn with_token_of(&self, other: &Self) -> Self {
        Self { token: other.token.clone(), ..self.clone() }
    }

    /// Returns the text by which a bucket's configuration names it.
    pub fn arn(&self) -> String {
        format!("arn:minio:sqs::{}:webhook", self.name)
    }

    fn token(&self) -> Option<&str> {
        self.token.as_ref().map(Secret::expose)
    }

    /// Returns the header `Authorization`. As in `MinIO`, a token with a space names its own scheme.
    pub(super) fn authorization(&self) -> Option<String> {
        self.token().map(|token| if token.contains(' ') { token.to_owned() } else { format!("Bearer {token}") })
    }

    pub(super) async fn read(cluster: &Cluster, name: &str) -> Result<Option<Self>> {
        let Some(found) = cluster.client.get(&record_key(name)).await? else { return Ok(None) };
        // The parser's error might quote the token.
        let record: Record = serde_json::from_slice(&found.value).map_err(|_| {
            Code::InternalError.because(format!("the record of the webhook {name} has an unknown format. Add it again"))
        })?;
        Self::new(name, &record.url, record.token.as_deref()).map(Some)
    }

    /// Fails unless a target has this name.
    pub(crate) async fn check_exists(cluster: &Cluster, name: &str) -> Result<()> {
        let exists = name.len() <= NAME_BYTES_MAX && Self::read(cluster, name).await?.is_some();
        ensure!(exists, InvalidArgument, "no webhook has the name {name:?}. An admin adds it with `star webhook add`");
        Ok(())
    }
}

/// Returns all targets, in the order of their names.
pub async fn targets(client: &StarClient) -> Result<Vec<Target>, S3Error> {
    let Store { cluster, .. } = Store::new(client.clone());
    let prefix = record_key("");
    let mut targets = Vec::new();
    for entry in cluster.scan_all(&prefix, "").await? {
        targets.extend(Target::read(&cluster, &entry.key[prefix.len()..]).await?);
    }
    Ok(targets)
}

/// Adds a target, or replaces the one with its name. Events that wait for that name go to the new one.
pub async fn set_target(client: &StarClient, target: &Target) -> Result<(), S3Error> {
    let record = Record { format: FormatTwo, url: target.url.to_string(), token: target.token().map(str::to_owned) };
    let value = serde_json::to_string(&record).expect("a record is valid JSON");
    // Delivery frees space, so a full cluster must accept a corrected URL.
    let options = Space::Reserve.apply(WriteOptions::default());
    client.put(&record_key(&target.name), value, options, Condition::Always).await?;
    feeds::signal_change(client).await
}

/// Returns the names of the buckets that send events to each target.
pub async fn target_users(client: &StarClient) -> Result<BTreeMap<String, Vec<String>>, S3Error> {
    let mut users = BTreeMap::<_, Vec<_>>::new();
    for bucket in Store::new(client.clone()).buckets().all().await? {
        for target in bucket.notified_targets() {
            users.entry(target).or_default().push(bucket.name.clone());
        }
    }
    Ok(users)
}

/// Removes a target, and returns whether it existed. Fails while a bucket sends events to it.
pub async fn remove_target(client: &StarClient, name: &str) -> Result<bool, S3Error> {
    let buckets = target_users(client).await?.remove(name).unwrap_or_default();
    ensure!(
        buckets.is_empty(),
        InvalidRequest,
        "the webhook {name} is in use. First remove it from the notification configuration of {}",
        buckets.join(", ")
    );
    let existed = client.delete(&record_key(name), Condition::Always).await?.is_some();
    if existed {
        feeds::signal_change(client).await?;
    }
    Ok(existed)
}
