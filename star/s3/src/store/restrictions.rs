//! The settings of a bucket that only an admin may lift. They outlast a delete of the bucket by any other key.

use std::rc::Rc;

use serde::{Deserialize, Serialize};
use star_client::Version;

use super::{Bucket, Records, Store};
use crate::error::Result;

/// A restriction that any key with `--manage` may set. It is an admin's unless it is in [`Bucket::not_by_admin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Restriction {
    ObjectLock,
    DefaultRetention,
    DisabledAcls,
    /// The statement with this fingerprint.
    Deny(u128),
}

impl Store {
    /// Sets a bucket's ownership controls with `change`. If that enables ACLs, the bucket and its objects stay private.
    pub(crate) async fn change_ownership(&self, name: &str, change: impl Fn(&mut Bucket)) -> Result<()> {
        let mut is_empty = true;
        for prefix in [format!("{name}/"), Records::Histories.key(name, ""), Records::Uploads.key(name, "")] {
            is_empty &= self.client.list(&prefix, None, 1).await?.keys.is_empty();
        }
        let change = |bucket: &mut Bucket| {
            let had_acls = bucket.access.enables_acls();
            change(bucket);
            if bucket.access.enables_acls() && !had_acls {
                bucket.access.reset_acls(is_empty);
            }
        };
        self.configure_bucket(name, change).await
    }

    /// Returns the restrictions that a deleted bucket has left under its name. They count only while the bucket does not exist.
    pub(super) async fn kept_restrictions(&self, name: &str) -> Result<Option<Bucket>> {
        let key = Records::Restrictions.key(name, "");
        let Some(found) = self.client.get(&key).await? else { return Ok(None) };
        let mut kept = Bucket::decode(&key, &found.value)?.reopened(name);
        kept.version = found.version;
        Ok(Some(kept))
    }

    /// Returns a bucket, or else the restrictions that it has left.
    pub(crate) async fn bucket_or_restrictions(&self, name: &str) -> Result<Option<Rc<Bucket>>> {
        if let Some(bucket) = self.find_bucket(name).await? {
            return Ok(Some(bucket));
        }
        match self.kept_restrictions(name).await? {
            Some(kept) => Ok(Some(Rc::new(kept))),
            // A new bucket may have taken them over since the first read.
            None => self.find_bucket(name).await,
        }
    }

    /// Removes the kept restrictions after the creation of their bucket, which has those of the `applied` version.
    pub(super) async fn take_over_restrictions(&self, name: &str, applied: Option<Version>) -> Result<()> {
        let Some(kept) = self.kept_restrictions(name).await? else { return Ok(()) };
        if applied != Some(kept.version) {
            // Another bucket of this name was deleted during the creation.
            self.configure_bucket(name, |bucket| drop(bucket.restrict(&kept))).await?;
        }
        self.delete_version(&Records::Restrictions.key(name, ""), kept.version).await.map(drop)
    }
}
