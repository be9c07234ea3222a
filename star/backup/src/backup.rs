//! Copies the objects of a running cluster into a backup.

pub(crate) mod copier;
pub(crate) mod listing;
mod replaced;
mod sink;

use std::{io::Write, time::Duration};

use star_client::{ErrorCode, StarClient};
use star_core::{ClusterState, StarId, planted::is_planted};
use star_s3::restore::{is_match, is_selected, record_prefixes};

pub use self::replaced::{Loss, Replaced};
use self::{copier::Copier, listing::Listing, sink::Sink};
use crate::{Error, Flaw, cluster_state};

/// The settings of a backup.
#[derive(Clone, Debug)]
pub struct Options {
    /// Selects the keys with this prefix, and their S3 records.
    pub prefix: String,
    /// How long to wait for a server that reports the cluster's state.
    pub timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { prefix: String::new(), timeout: cluster_state::DEFAULT_TIMEOUT }
    }
}

/// What a backup has and lacks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// The number of saved objects.
    pub objects: u64,
    /// The number of users' keys that were listed, which excludes the records of S3.
    pub user_objects: u64,
    /// The total size of the saved values.
    pub value_bytes: u64,
    /// The number of objects that could not be read.
    pub omitted: u64,
    /// The number of events because of which unknown objects may be missing.
    pub gaps: u64,
    /// Whether the client's key may not read S3 records, so that the backup has no buckets and no versions.
    pub lacks_records: bool,
    /// Whether the prefix matches a key or a whole bucket. The backup may have a bucket's settings without that.
    pub has_matches: bool,
}

impl Summary {
    /// Returns whether the backup has every selected key that existed throughout the run.
    pub fn is_complete(&self) -> bool {
        self.omitted == 0 && self.gaps == 0
    }
}

/// What a running backup reports.
#[derive(Debug)]
pub enum Event<'a> {
    /// This much is copied so far.
    Progress(Summary),
    /// The backup lacks something. The file records that too.
    Flaw(&'a Flaw),
}

/// Writes a backup of all readable objects to `out`, and returns `out` unsynced. `name` is its name in errors.
///
/// Check [`Summary::is_complete`] and [`Replaced`] before the backup replaces an earlier one. If the cluster fails during the run,
/// the backup keeps the objects so far, and is incomplete.
pub async fn write<W: Write + Send + 'static>(
    client: &StarClient,
    options: &Options,
    out: W,
    name: &str,
    on_event: &mut dyn FnMut(Event<'_>),
) -> Result<(Summary, W), Error> {
    // A list waits until every star has its first view.
    let unlisted = match client.list(&options.prefix, None, 1).await {
        Err(error) if !error.retry() => return Err(error.into()),
        listed => listed.err(),
    };
    let (before, is_open) = cluster_state::current_with_access(client, options.timeout).await?;
    let mut copier = Copier::new(client, Sink::new(out, name, &before.cluster, is_open)?, on_event);
    let mut stars = None;
    if let Some(error) = unlisted {
        let (served, unserved) = listing::probe_stars(client, &options.prefix, before.stars.len()).await;
        if served.is_empty() {
            return Err(error.into());
        }
        for star in unserved {
            copier.add_gap(format!("star {star} was not served")).await?;
        }
        stars = Some(served);
        copier.star_count = Some(before.stars.len() as u16);
    }
    match copy_all(client, options, stars, &before, &mut copier).await {
        Ok(()) => {}
        Err(error @ Error::Write { .. }) => return Err(error),
        Err(error) if copier.summary.objects == 0 || is_planted("backup-stops-at-damage") => return Err(error),
        Err(error) => copier.add_gap(format!("the run ended early: {error}")).await?,
    }
    copier.finish().await
}

/// Reads all objects of some shards, and stores none. The result shows whether any is damaged.
pub async fn read_back(client: &StarClient, state: &ClusterState, shards: Vec<StarId>) -> Result<Summary, Error> {
    let mut ignore = |_: Event<'_>| {};
    let mut copier = Copier::new(client, Sink::new(std::io::sink(), "nothing", &state.cluster, false)?, &mut ignore);
    copier.star_count = Some(state.stars.len() as u16);
    copy_all(client, &Options::default(), Some(shards), state, &mut copier).await?;
    Ok(copier.summary)
}

/// Copies the selected objects of `stars`, or of all stars. `before` is the cluster's state at the start.
async fn copy_all<W: Write + Send + 'static>(
    client: &StarClient,
    options: &Options,
    stars: Option<Vec<StarId>>,
    before: &ClusterState,
    copier: &mut Copier<'_, W>,
) -> Result<(), Error> {
    let mut listing = Listing::new(client, &options.prefix, stars.clone());
    while let Some(page) = listing.next().await? {
        copier.summary.has_matches |= !page.is_empty();
        copier.summary.user_objects += page.len() as u64;
        copier.copy_page(&page).await?;
    }
    for prefix in record_prefixes(&options.prefix) {
        let mut records = Listing::new(client, &prefix, stars.clone());
        loop {
            let mut page = match records.next().await {
                Ok(Some(page)) => page,
                // A backup has what its key may read.
                Err(error) if !error.has_code(ErrorCode::Forbidden) => return Err(error.into()),
                Err(_) => {
                    copier.summary.lacks_records = true;
                    break;
                }
                Ok(None) => break,
            };
            page.retain(|entry| is_selected(&entry.key, &options.prefix));
            copier.summary.has_matches |= page.iter().any(|entry| is_match(&entry.key, &options.prefix));
            copier.copy_page(&page).await?;
        }
    }
    let after = cluster_state::current(client, options.timeout).await?;
    match cluster_state::loss_between(before, &after) {
        Some(loss) => copier.add_gap(format!("{loss} during the run")).await,
        None => Ok(()),
    }
}
