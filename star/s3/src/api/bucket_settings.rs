//! Reads and validates the settings of buckets without changing them, so that `star apply` can plan its requests.

use bytes::Bytes;
use star_client::StarClient;
use star_core::security::DenyRule;

use super::{acl, buckets, cors, elements, lifecycle, lock, notification, policy, public_access, tagging};
use crate::{
    error::{Result, S3Error},
    http::{Response, xml::Element},
    lifecycle::rules,
    notify,
    policy::{Policy, Subject},
    store::{Bucket, Quota, Store},
};

/// The settings of a bucket at one moment.
#[derive(Debug)]
pub struct Stored {
    /// The bucket's name.
    pub name: String,
    /// The region that its creator has named.
    pub region: Option<String>,
    /// Its quota.
    pub quota: Option<Quota>,
    /// The query parameter of each further setting that it has, with the response to a GET.
    pub documents: Vec<(&'static str, Bytes)>,
}

impl Stored {
    fn new(bucket: &Bucket) -> Self {
        let responses: [(_, Result<Response>); 10] = [
            ("acl", Ok(acl::describe(bucket, bucket.access.acl))),
            ("cors", cors::get(bucket)),
            ("lifecycle", lifecycle::get(bucket)),
            ("notification", Ok(notification::get(bucket))),
            ("object-lock", lock::configuration(bucket)),
            ("ownershipControls", public_access::ownership(bucket)),
            ("policy", policy::get(bucket)),
            ("publicAccessBlock", public_access::block(bucket)),
            ("tagging", tagging::of_bucket(bucket)),
            ("versioning", Ok(buckets::versioning(bucket))),
        ];
        let documents = responses.into_iter().filter_map(|(name, response)| Some((name, response.ok()?.body.first)));
        Self {
            name: bucket.name.clone(),
            region: bucket.region.clone(),
            quota: bucket.quota,
            documents: documents.collect(),
        }
    }
}

/// Returns the settings of all buckets, also where a policy denies reading them. The client needs admin rights.
pub async fn read_all(client: &StarClient) -> Result<Vec<Stored>, S3Error> {
    Ok(Store::new(client.clone()).buckets().all().await?.iter().map(|bucket| Stored::new(bucket)).collect())
}

/// Fails if no bucket accepts these lifecycle rules, CORS rules, notifications or tags. It accepts any other document.
pub fn check_document(root: &Element) -> Result<(), S3Error> {
    match &*root.name {
        "LifecycleConfiguration" => {
            elements::check("PutBucketLifecycleConfiguration", root)?;
            rules::parse(root).map(drop)
        }
        "CORSConfiguration" => elements::check("PutBucketCors", root).and_then(|()| cors::validate(root)),
        "NotificationConfiguration" => notify::rules::parse(root).map(drop),
        "Tagging" => {
            elements::check("PutBucketTagging", root)?;
            tagging::from_xml(root, tagging::ON_BUCKET_MAX).map(drop)
        }
        _ => Ok(()),
    }
}

/// A valid policy of a bucket.
#[derive(Debug)]
pub struct CheckedPolicy {
    /// What it allows everybody, such as `read photos/*`; empty if it is private.
    pub public: Vec<String>,
    /// The ids of the client keys that it names, each with whether a deny is for that key.
    pub key_ids: Vec<(String, bool)>,
    /// The rules for the servers, if it has a deny.
    pub deny_rules: Option<Vec<DenyRule>>,
}

/// Parses a bucket's policy. It does not check whether the principals exist.
pub fn check_policy(bucket: &str, text: &str, is_versioned: bool) -> Result<CheckedPolicy, S3Error> {
    let policy = Policy::parse(text, Subject::Bucket(bucket))?;
    Ok(CheckedPolicy {
        public: policy.describe_public(bucket),
        key_ids: policy.key_ids().map(|(id, is_denied)| (id.clone(), is_denied)).collect(),
        deny_rules: policy.has_deny().then(|| policy.deny_rules(bucket, is_versioned)),
    })
}
