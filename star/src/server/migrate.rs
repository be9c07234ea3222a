//! Sets the guards of the buckets that releases up to 0.3.0 have stored. Until then, servers refuse native writes that may be in a bucket.

use std::{sync::Arc, time::Duration};

use serde_json::Value;
use star_client::{ClientError, Credentials, ErrorCode, Options, StarClient, Transport};
use star_control::{CasOutcome, ClusterState, ControlPlane, Plane, document::CLUSTER_KEY};
use star_core::{object::SYSTEM_PREFIX, planted::is_planted};
use tokio::{sync::watch, time::sleep};
use tracing::{debug, info};

const RETRY_AFTER: Duration = Duration::from_millis(100);
const PAGE_ENTRIES: u32 = 1000;

/// Returns once the cluster has its guards. Every server tries, because any may stop.
pub(super) async fn guard_old_buckets(
    plane: Plane,
    credentials: Credentials,
    mut cluster: watch::Receiver<Option<Arc<ClusterState>>>,
) {
    let mut options = Options { transport: Transport::Tcp, ..Options::default() };
    options.network.credentials = credentials;
    let can_list = |state: &ClusterState| state.stars.iter().all(|view| !view.members.is_empty());
    let is_due = |known: &Option<Arc<ClusterState>>| known.as_ref().is_some_and(|it| !it.lacks_guards || can_list(it));
    while let Ok(Some(state)) = cluster.wait_for(is_due).await.map(|known| known.clone())
        && state.lacks_guards
        && !is_planted("upgrade-sets-no-guards")
    {
        let addrs: Vec<_> = state.present().map(|server| server.addr.clone()).collect();
        if let Err(error) = Box::pin(attempt(&plane, &addrs, options.clone())).await {
            debug!(%error, "cannot set the guards of the buckets yet");
        }
        sleep(RETRY_AFTER).await;
    }
}

async fn attempt(plane: &Plane, addrs: &[String], options: Options) -> Result<(), Box<dyn std::error::Error>> {
    let client = StarClient::connect(addrs, options).await?;
    let mut after = None;
    loop {
        let page = client.scan(SYSTEM_PREFIX, "/", after.as_deref(), PAGE_ENTRIES).await?;
        for entry in page.entries {
            if let Some(bucket) = entry.key.strip_prefix(SYSTEM_PREFIX).and_then(|folder| folder.strip_suffix('/')) {
                set_guard(&client, bucket).await?;
            }
            after = Some(entry.key);
        }
        if !page.more {
            break;
        }
    }
    while let Some(found) = plane.get(CLUSTER_KEY).await? {
        let mut state = ClusterState::decode(&found.value)?;
        if !std::mem::take(&mut state.lacks_guards) {
            break;
        }
        if let CasOutcome::Done(_) = plane.compare_and_set(CLUSTER_KEY, found.revision, state.encode(), &[]).await? {
            info!("the upgrade is complete: servers now refuse native writes only in S3 buckets with rules");
            break;
        }
    }
    Ok(())
}

/// Guards a bucket if it has rules. Repeats that if a gateway changes them meanwhile.
async fn set_guard(client: &StarClient, bucket: &str) -> Result<(), ClientError> {
    let mut is_set = false;
    while has_rules(client, bucket).await? != is_set {
        is_set = !is_set;
        client.set_guard(bucket, is_set).await?;
    }
    Ok(())
}

/// Reads the fields that all formats of a bucket's record share. An unreadable record may have rules.
async fn has_rules(client: &StarClient, bucket: &str) -> Result<bool, ClientError> {
    let found = match client.get(&format!("{SYSTEM_PREFIX}{bucket}/#bucket")).await {
        Err(error) if error.has_code(ErrorCode::Damaged) => return Ok(true),
        found => found?,
    };
    let lacks_rules = |record: Value| {
        ["versioning", "quota", "lifecycle"].iter().all(|field| record[field].is_null() || record[field] == "Never")
    };
    Ok(found.is_some_and(|found| !serde_json::from_slice(&found.value).is_ok_and(lacks_rules)))
}
