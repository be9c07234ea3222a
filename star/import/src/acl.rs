//! Maps access control lists to the canned ones that Star has.

use std::collections::BTreeSet;

use star_s3::import::Element;

pub(crate) const PRIVATE: &str = "private";
pub(crate) const NOT_CANNED: &str =
    "its ACL has grants that Star lacks, so it is private. Use a bucket policy, or `star keys add`";

/// Returns the name of the canned ACL that an `AccessControlPolicy` equals. `key_id` is that of the key that has read it.
pub(crate) fn canned(policy: &Element, key_id: &str) -> Option<&'static str> {
    // Garage names no owner, and shows the rights of the key that asks.
    let owner = policy.child("Owner").map_or(key_id, |owner| owner.text_of("ID").unwrap_or_default());
    let mut grants = BTreeSet::new();
    for grant in policy.all("AccessControlList").flat_map(|list| &list.children) {
        let field = |name| grant.child("Grantee").and_then(|grantee| grantee.text_of(name)).unwrap_or_default();
        match field("URI").rsplit_once('/') {
            Some((_, group)) => grants.extend([(group, grant.text_of("Permission")?)]),
            None if field("ID") == owner && field("EmailAddress").is_empty() => {}
            None => return None,
        }
    }
    match Vec::from_iter(grants)[..] {
        [] => Some(PRIVATE),
        [("AuthenticatedUsers", "READ")] => Some("authenticated-read"),
        [("AllUsers", "READ")] => Some("public-read"),
        [("AllUsers", "READ"), ("AllUsers", "WRITE")] => Some("public-read-write"),
        _ => None,
    }
}

/// Returns whether the first canned ACL allows more than the second.
pub(crate) fn is_wider(first: &str, second: &str) -> bool {
    let rank = |name| ["authenticated-read", "public-read", "public-read-write"].iter().position(|it| *it == name);
    rank(first) > rank(second)
}
