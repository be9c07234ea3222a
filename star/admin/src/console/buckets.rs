//! Lists the buckets in which the caller has a right.

use hyper::Method;
use serde_json::{Value, json};

use super::{Error, gateway::Session};

/// What is public, and the quota, are `null` unless the caller may read those settings through S3.
pub(super) async fn list(session: &Session) -> Result<Value, Error> {
    let summaries = Box::pin(session.service.summaries()).await.map_err(|error| Error::unavailable(error.message()))?;
    let mut buckets = Vec::new();
    for summary in summaries {
        let name = &summary.name;
        if !session.rights.has_any_under(&format!("{name}/")) {
            continue;
        }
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
        buckets.push(bucket);
    }
    Ok(buckets.into())
}
