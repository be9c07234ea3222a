//! The folders that a listing omits while they are empty: S3 buckets, and the prefixes that the caller may write.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use star_core::security::Rights;

use super::{Error, buckets, gateway::Session};

pub(super) async fn get(session: &Session) -> Result<Value, Error> {
    let Rights { write, add, put, manage, .. } = &session.rights;
    let writable: BTreeSet<_> = [write, add, put, manage].into_iter().flatten().collect();
    let summaries = match buckets::visible(session).await {
        // A key's policies may refuse the list, and still let it write.
        Err(error) if error.is_forbidden() => Vec::new(),
        result => result?,
    };
    let names: Vec<_> = summaries.into_iter().map(|summary| summary.name).collect();
    Ok(json!({"buckets": names, "writable": writable, "has_policies": session.has_policies}))
}
