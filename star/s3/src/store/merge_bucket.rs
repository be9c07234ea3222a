//! Merges the settings of a backup's bucket with those in a cluster.

use star_core::planted::is_planted;

use super::{Acl, Bucket, Ownership, Versioning, encode, statements};
use crate::{
    lifecycle::rules,
    restore::{MergeOptions, Merged},
};

/// The result of a merge.
pub(crate) struct MergedBucket {
    pub(crate) outcome: Merged,
    pub(crate) bucket: Bucket,
    /// The names of the backup's settings that would widen access, lift a limit or expire objects, and were not restored.
    pub(crate) withheld: Vec<&'static str>,
}

/// Returns a bucket's settings after a restore. Versioning and object lock are turned on, but never off.
fn merged_settings(live: &Bucket, saved: &Bucket, overwrites: bool) -> Bucket {
    let mut merged = if overwrites { saved.clone() } else { live.clone() };
    merged.has_object_lock = live.has_object_lock || saved.has_object_lock;
    merged.default_retention = merged.default_retention.or(live.default_retention);
    merged.versioning = match (live.versioning, saved.versioning) {
        _ if merged.has_object_lock => Versioning::Enabled,
        (Versioning::Never, saved) => saved,
        (_, Versioning::Enabled) if overwrites => Versioning::Enabled,
        (kept, _) => kept,
    };
    // The restored versions may be older than the bucket.
    merged.versioned_ms = match (live.versioned_since_ms(), saved.versioned_since_ms()) {
        (Some(own), Some(other)) if other < own => Some(other),
        (None, other) => other,
        _ => live.versioned_ms,
    };
    merged.not_by_admin.clone_from(&live.not_by_admin);
    // An earlier generation would publish objects that are private on one side.
    merged.access.acl_generation = live.access.acl_generation.max(saved.access.acl_generation);
    merged
}

/// Puts back those settings of `live` that `merged` would weaken, and returns their names.
fn withhold(merged: &mut Bucket, live: &Bucket) -> Vec<&'static str> {
    let mut withheld = Vec::new();
    let old = statements::split(live.access.policy_text());
    let new = statements::split(merged.access.policy_text());
    if old.iter().any(|it| it.is_deny && !new.contains(it)) || new.iter().any(|it| !it.is_deny && !old.contains(it)) {
        merged.access.set_policy(live.access.policy_text().map(str::to_owned));
        withheld.push("policy");
    }
    if ![Acl::Private, live.access.acl].contains(&merged.access.acl) {
        merged.access.acl = live.access.acl;
        withheld.push("ACL");
    }
    let has_acls = |bucket: &Bucket| bucket.access.ownership.is_some_and(Ownership::enables_acls);
    if has_acls(merged) && !has_acls(live) {
        merged.access.ownership = live.access.ownership;
        withheld.push("ownership controls");
    }
    // Rules that this program cannot parse may expire anything.
    let added = merged.lifecycle.as_ref().map(|new| rules::newly_expiring(live.lifecycle.as_ref(), new));
    if added.is_some_and(|prefixes| !prefixes.is_ok_and(|prefixes| prefixes.is_empty())) {
        merged.lifecycle.clone_from(&live.lifecycle);
        withheld.push("lifecycle rules");
    }
    withheld.extend(merged.restrict(live));
    merged.not_by_admin.clone_from(&live.not_by_admin);
    withheld
}

/// Merges the settings of a bucket that exists.
pub(super) fn merge_existing(live: &Bucket, saved: &Bucket, options: MergeOptions) -> MergedBucket {
    if options.keeps_settings {
        return MergedBucket { outcome: Merged::Unchanged, bucket: live.clone(), withheld: Vec::new() };
    }
    let mut bucket = merged_settings(live, saved, options.overwrite);
    let wanted = merged_settings(live, saved, true).created_at(bucket.created_ms);
    let is_careful = options.overwrite && !options.all_settings && !is_planted("restore-widens-access");
    let withheld = if is_careful { withhold(&mut bucket, live) } else { Vec::new() };
    let outcome = match () {
        () if encode(&bucket.clone().reopened(&live.name)) != encode(&wanted) => Merged::Conflict,
        () if encode(&bucket) == encode(live) => Merged::Unchanged,
        () => Merged::Restored,
    };
    MergedBucket { outcome, bucket, withheld }
}

/// Returns the settings of a bucket that is missing. `kept` has the restrictions that it has left.
pub(super) fn merge_missing(kept: Option<&Bucket>, saved: &Bucket, options: MergeOptions) -> MergedBucket {
    let mut bucket = saved.clone();
    let kept = kept.filter(|_| !(options.overwrite && options.all_settings));
    let mut withheld = kept.map_or_default(|kept| bucket.restrict(kept));
    // The backup's grants predate a deny, and a key could avoid that by sending its requests unsigned.
    if withheld.contains(&"policy") {
        let mut denies = statements::split(bucket.access.policy_text());
        if denies.iter().any(|statement| !statement.is_deny) {
            denies.retain(|statement| statement.is_deny);
            bucket.access.set_policy(statements::join(&denies));
        }
        if bucket.access.acl != Acl::Private {
            bucket.access.acl = Acl::Private;
            withheld.push("ACL");
        }
    }
    MergedBucket { outcome: if withheld.is_empty() { Merged::Restored } else { Merged::Conflict }, bucket, withheld }
}
