//! The operations on a notification configuration.

use super::Call;
use crate::{
    error::Result,
    http::{Response, xml::Element},
    notify::{Target, feeds, rules},
    store::Bucket,
};

pub(super) fn get(bucket: &Bucket) -> Response {
    Response::xml(&rules::describe(&bucket.notifications))
}

pub(super) async fn set(call: &Call, bucket: &Bucket, body: &Element) -> Result<Response> {
    let cluster = &call.store().cluster;
    let rules = rules::parse(body)?;
    for rule in &rules {
        Target::check_exists(cluster, rule.target()).await?;
    }
    feeds::check_count(&cluster.client, &bucket.name, &rules).await?;
    if bucket.notifications.iter().any(|old| !rules.contains(old)) {
        feeds::wait_for_delivery(&cluster.client, bucket).await?;
    }
    call.configure(|bucket| bucket.notifications.clone_from(&rules)).await?;
    if bucket.notifications == rules {
        // An earlier attempt may have failed between the record and the feeds.
        call.store().buckets().align_feeds(&bucket.name).await?;
    }
    Ok(Response::default())
}
