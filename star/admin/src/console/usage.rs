//! Scans a bucket for its usage, but only while the browser waits for the result.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::Method;
use serde_json::json;
use tokio::time::timeout;

use super::{
    Error, Request, Response,
    gateway::{Session, bucket_path},
    http,
};

/// The port notices a closed connection only when a write fails.
const WRITE_EVERY: Duration = Duration::from_millis(250);

/// Responds with spaces during the scan, and then with S3's status and document as JSON. Dropping the response ends the scan.
pub(super) fn get(session: Session, request: &Request) -> Result<Response, Error> {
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
