//! Describes and administers buckets. Each function needs a client with admin rights.

use std::{error::Error, fmt::Debug};

use futures_util::future::LocalBoxFuture;
use serde::Serialize;
use star_client::StarClient;
use star_core::security::DenyRule;

pub use crate::store::{Quota, Usage};
use crate::{
    S3Error,
    error::Code,
    store::{Ownership, Store},
};

/// What an operator wants to know about a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// Its name.
    pub name: String,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: u64,
    /// Whether versioning is enabled or suspended.
    pub is_versioned: bool,
    /// Whether it has object lock.
    pub has_object_lock: bool,
    /// What anybody may do, such as `read photos/*`; empty if it is private. A deny may exclude a part of that.
    pub public: Vec<String>,
    /// Its quota.
    pub quota: Option<Quota>,
    /// The recorded usage, if it has a quota. [`measure`] finds that of any bucket.
    pub usage: Option<Usage>,
}

/// Describes all buckets, in ascending order. It reads one or two records for each.
pub async fn summaries(client: &StarClient) -> Result<Vec<Summary>, S3Error> {
    let store = Store::new(client.clone());
    let mut summaries = Vec::new();
    for bucket in store.buckets().all().await? {
        summaries.push(Summary {
            name: bucket.name.clone(),
            created_ms: bucket.created_ms,
            is_versioned: bucket.is_versioned(),
            has_object_lock: bucket.has_object_lock,
            public: bucket.describe_public(),
            quota: bucket.quota,
            usage: if bucket.quota.is_some() { Some(store.quotas().usage(&bucket.name).await?) } else { None },
        });
    }
    Ok(summaries)
}

/// Scans a bucket for its usage. With a quota, the result also corrects the recorded usage.
pub async fn measure(client: &StarClient, name: &str) -> Result<Usage, S3Error> {
    let store = Store::new(client.clone());
    let bucket = store.buckets().get(name).await?;
    if bucket.quota.is_some() {
        store.quotas().reconcile_usage(name).await
    } else {
        store.quotas().measure(&bucket).await
    }
}

/// Sets a bucket's quota and returns its usage, or with `None` removes the quota.
pub async fn set_quota(client: &StarClient, name: &str, quota: Option<Quota>) -> Result<Option<Usage>, S3Error> {
    Store::new(client.clone()).quotas().set(name, quota).await
}

/// Enables a bucket's ACLs, unless its ownership controls are set.
pub async fn enable_acls(client: &StarClient, name: &str) -> Result<(), S3Error> {
    let store = Store::new(client.clone());
    if store.buckets().get(name).await?.access.ownership.is_none() {
        store
            .buckets()
            .change_ownership(name, |bucket| _ = bucket.access.ownership.get_or_insert(Ownership::BucketOwnerPreferred))
            .await?;
    }
    Ok(())
}

/// Returns the rules that make servers enforce the denies of all buckets' policies.
///
/// A bucket whose record is damaged, or has an unknown format, keeps its rules in `previous`.
pub async fn deny_rules(client: &StarClient, previous: &[DenyRule]) -> Result<Vec<DenyRule>, S3Error> {
    let store = Store::new(client.clone());
    let of_bucket = async |name: &str| {
        let Some(bucket) = store.buckets().bucket_or_restrictions(name).await? else { return Ok(Vec::new()) };
        Ok::<_, S3Error>(bucket.policy()?.map_or_default(|policy| policy.deny_rules(name, bucket.is_versioned())))
    };
    let mut rules = Vec::new();
    for name in store.buckets().names().await? {
        match of_bucket(&name).await {
            Err(error) if error.code == Code::InternalError => {
                rules.extend(previous.iter().filter(|rule| rule.bucket == name).cloned());
            }
            found => rules.extend(found?),
        }
    }
    Ok(rules)
}

/// Returns the names under which a bucket may exist, or have left its restrictions, in ascending order.
pub async fn names_with_records(client: &StarClient) -> Result<Vec<String>, S3Error> {
    Store::new(client.clone()).buckets().names().await
}

/// Returns whether a bucket exists.
pub async fn exists(client: &StarClient, name: &str) -> Result<bool, S3Error> {
    Ok(Store::new(client.clone()).buckets().find(name).await?.is_some())
}

/// Returns the ids of the client keys that the denies in a bucket's policy name. A deleted bucket may have left such denies.
pub async fn denied_keys(client: &StarClient, name: &str) -> Result<Vec<String>, S3Error> {
    let Some(bucket) = Store::new(client.clone()).buckets().bucket_or_restrictions(name).await? else {
        return Ok(Vec::new());
    };
    let named = bucket.policy()?.into_iter().flat_map(|policy| policy.key_ids());
    Ok(named.filter(|(_, is_denied)| *is_denied).map(|(id, _)| id.clone()).collect())
}

/// Passes the denies of bucket policies on to the servers. A gateway without one refuses such policies.
pub trait DenyStore: Debug + Send + Sync {
    /// Fails, with the reason and a remedy, unless the servers can enforce these rules in place of the bucket's present ones.
    fn check<'a>(&'a self, bucket: &'a str, rules: &'a [DenyRule]) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>>;

    /// Returns once the servers enforce [`deny_rules`], as they were at some time after the call.
    fn publish<'a>(&'a self, client: &'a StarClient) -> LocalBoxFuture<'a, Result<(), Box<dyn Error>>>;
}
