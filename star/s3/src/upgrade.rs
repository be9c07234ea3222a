//! Switches a cluster to the version records of this release.

use star_client::StarClient;

use crate::{
    error::{S3Error, ensure},
    store::{Format, Store},
};

/// How far a cluster's upgrade is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The lowest format of version records that gateways write.
    pub format: u32,
    /// Whether that is the newest, and all records are converted.
    pub is_finalized: bool,
    /// Whether [`finalize`] has begun and not ended. Unless it still runs, it must be repeated.
    pub is_unfinished: bool,
    /// Whether all servers run 0.2.0 or later.
    pub has_only_new_servers: bool,
}

/// What [`finalize`] has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The keys with versions that it has read.
    pub keys: u64,
    /// Those of them that it has converted.
    pub converted: u64,
}

/// Reads the status of the upgrade. The client needs admin rights.
pub async fn status(client: &StarClient) -> Result<Status, S3Error> {
    let store = Store::new(client.clone());
    let has_begun = store.cluster_format().await? == Format::Index;
    let is_switched = has_begun && store.buckets().await?.iter().all(|bucket| bucket.format == Format::Index);
    let is_finalized = is_switched && !store.is_converting().await?;
    let format = if is_switched { Format::Index } else { Format::List };
    Ok(Status {
        format: format.into(),
        is_finalized,
        is_unfinished: has_begun && !is_finalized,
        has_only_new_servers: store.has_only_new_servers().await?,
    })
}

/// Makes gateways write the newest format, and converts the existing records. Gateways of 0.1.2 refuse all buckets afterwards.
///
/// Requests continue meanwhile. It may be interrupted, and repeated.
pub async fn finalize(client: &StarClient, mut report: impl FnMut(Progress)) -> Result<Progress, S3Error> {
    let store = Store::new(client.clone());
    ensure!(store.has_only_new_servers().await?, InvalidRequest, "a server runs a release before 0.2.0");
    store.finalize().await?;
    let mut progress = Progress::default();
    for bucket in store.buckets().await? {
        let visited = |is_converted| {
            progress.keys += 1;
            progress.converted += u64::from(is_converted);
            report(progress);
        };
        Box::pin(store.migrate_bucket(&bucket.name, visited)).await?;
    }
    store.set_converting(false).await?;
    Ok(progress)
}
