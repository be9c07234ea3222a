//! The folders that a listing omits while they are empty: S3 buckets, and the prefixes that the caller may write.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use star_core::security::Rights;

use super::{Error, gateway::Session};

pub(super) async fn get(session: &Session) -> Result<Value, Error> {
    let Rights { write, add, put, .. } = &session.rights;
    let writable: BTreeSet<_> = [write, add, put].into_iter().flatten().collect();
    let summaries = Box::pin(session.service.summaries()).await.unwrap_or_default();
    let names = summaries.into_iter().map(|summary| summary.name);
    let buckets: Vec<_> = names.filter(|name| session.rights.has_any_under(&format!("{name}/"))).collect();
    Ok(json!({"buckets": buckets, "writable": writable}))
}
