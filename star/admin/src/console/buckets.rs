//! Lists the buckets in which the caller has a right.

use std::collections::BTreeSet;

use http_body_util::BodyExt;
use hyper::Method;
use serde_json::{Value, json};
use star_core::security::Rights;
use star_s3::buckets::Summary;

use super::{Error, gateway::Session, s3};

/// Returns the buckets that `ListBuckets` shows to the caller. A key's policies may refuse that.
async fn visible(session: &Session) -> Result<Vec<Summary>, Error> {
    let listed = if session.has_policies { Some(Box::pin(listed_names(session)).await?) } else { None };
    let mut summaries =
        Box::pin(session.service.summaries()).await.map_err(|error| Error::unavailable(error.message()))?;
    summaries.retain(|Summary { name, .. }| match &listed {
        Some(names) => names.contains(name),
        None => session.rights.has_any_under(&format!("{name}/")),
    });
    Ok(summaries)
}

async fn listed_names(session: &Session) -> Result<BTreeSet<String>, Error> {
    let response = s3::successful(session.send(Method::GET, "/").await?).await?;
    let body = response.into_body().collect().await.map_err(|error| Error::unavailable(error.message()))?.to_bytes();
    let document = String::from_utf8_lossy(&body);
    // A bucket's name has no character that XML escapes.
    let names = document.split("<Name>").skip(1).filter_map(|rest| rest.split_once("</Name>"));
    Ok(names.map(|(name, _)| name.to_owned()).collect())
}

/// What is public, and the quota, are `null` unless the caller may read those settings through S3.
pub(super) async fn list(session: &Session) -> Result<Value, Error> {
    let mut buckets = Vec::new();
    for summary in visible(session).await? {
        let name = &summary.name;
        let may_read = async |setting: &str| {
            let target = format!("/{name}?{setting}");
            session.rights.admin || session.send(Method::GET, &target).await.is_ok_and(|it| it.status().is_success())
        };
        let mut bucket = json!(summary);
        if !may_read("policyStatus").await {
            bucket["public"] = Value::Null;
        }
        if !may_read("quota").await {
            bucket["quota"] = Value::Null;
            bucket["usage"] = Value::Null;
        }
        // A policy allows each setting separately.
        if session.has_policies {
            if !summary.public.is_empty() && !may_read("policy").await {
                bucket["public"] = Value::Null;
            }
            bucket["is_versioned"] = (summary.is_versioned && may_read("versioning").await).into();
            bucket["has_object_lock"] = (summary.has_object_lock && may_read("object-lock").await).into();
        }
        buckets.push(bucket);
    }
    Ok(buckets.into())
}

/// Returns the folders that a listing omits while they are empty: S3 buckets, and the prefixes that the caller may write.
pub(super) async fn folders(session: &Session) -> Result<Value, Error> {
    let Rights { write, add, put, manage, .. } = &session.rights;
    let writable: BTreeSet<_> = [write, add, put, manage].into_iter().flatten().collect();
    let summaries = match visible(session).await {
        // A key's policies may refuse the list, and still let it write.
        Err(error) if error.is_forbidden() => Vec::new(),
        result => result?,
    };
    let names: Vec<_> = summaries.into_iter().map(|summary| summary.name).collect();
    Ok(json!({"buckets": names, "writable": writable, "has_policies": session.has_policies}))
}
