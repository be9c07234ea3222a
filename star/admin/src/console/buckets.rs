//! The console's operations on whole buckets. The list has those in which the caller has a right.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use star_core::security::Rights;
use star_s3::{buckets::Summary, notify, rollback::Rollback};
use tokio::time::timeout;

use super::{
    Error, Request, Response,
    gateway::{self, Session, bucket_path},
    http,
};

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
    let response = gateway::successful(session.send(Method::GET, "/").await?).await?;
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

/// Returns the webhooks to which a bucket can send events. It omits their URLs, which only an admin may see.
pub(super) async fn webhooks(session: &Session, request: &Request) -> Result<Value, Error> {
    if !session.rights.may_manage(&format!("{}/", request.required("bucket")?)) {
        return Err(Error::new(StatusCode::FORBIDDEN, "adding a notification needs the right to manage the bucket"));
    }
    let targets = Box::pin(notify::targets(session.service.client())).await;
    let targets = targets.map_err(|error| Error::unavailable(error.message()))?;
    Ok(targets.iter().map(|target| json!({"name": target.name(), "arn": target.arn()})).collect())
}

// Scans a bucket for its usage, but only while the browser waits for the result.

/// The port notices a closed connection only when a write fails.
const WRITE_EVERY: Duration = Duration::from_millis(250);

/// Responds with spaces during the scan, and then with S3's status and document as JSON. Dropping the response ends the scan.
pub(super) fn usage(session: Session, request: &Request) -> Result<Response, Error> {
    let target = format!("{}?usage", bucket_path(request)?);
    let scan = Box::pin(async move {
        let (head, body) = session.send(Method::GET, &target).await.ok()?.into_parts();
        let document = body.collect().await.ok()?.to_bytes();
        Some(json!({"status": head.status.as_u16(), "document": String::from_utf8_lossy(&document)}))
    });
    let chunks = stream::unfold(Some(scan), |scan| async move {
        let mut scan = scan?;
        let Ok(result) = timeout(WRITE_EVERY, &mut scan).await else {
            return Some((Bytes::from_static(b" "), Some(scan)));
        };
        Some((Bytes::from(result?.to_string()), None))
    });
    Ok(http::attachment("usage", chunks.map(Ok::<_, Infallible>)))
}

// Rolls a bucket back with the caller's rights. The browser asks for one page of keys after the other.

/// The response to the first page has the `began_ms` for the later ones.
pub(super) async fn roll_back_page(session: &Session, request: &Request) -> Result<Value, Error> {
    let time = |text: String| text.parse::<u64>().map_err(|_| Error::bad_request("the time is not one since 1970"));
    let mut rollback = Rollback::new(
        request.required("bucket")?,
        request.required("prefix")?,
        time(request.required("to_ms")?)?,
        session.service.now_ms().await.map_err(|error| Error::unavailable(error.message()))?,
        request.required("dry_run")? != "false",
    );
    if let Some(text) = request.parameter("began_ms") {
        rollback.began_ms = time(text)?;
    }
    let after = request.parameter("after").unwrap_or_default();
    let page = session.service.roll_back(&session.key, &rollback, &after).await.map_err(|error| {
        if error.is_refusal() { Error::bad_request(error.message()) } else { Error::unavailable(error.message()) }
    })?;
    let mut page = json!(page);
    page["began_ms"] = rollback.began_ms.into();
    Ok(page)
}
