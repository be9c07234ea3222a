//! Copies the objects of a running cluster into a backup.
//!
//! It lists them with their descriptions, one page ahead of the copying.

pub(crate) mod copier;
mod replaced;

use std::{io::Write, time::Duration};

use futures_util::future::{join_all, try_join_all};
use star_client::{ClientError, Condition, ErrorCode, ListEntry, StarClient};
use star_core::{
    ClusterState, Key, StarId,
    message::{ListRequest, ObjectResponse, ResponseBody},
    object::{SYSTEM_PREFIX, is_secret},
    planted::is_planted,
};
use star_s3::restore::{is_match, is_selected, record_prefixes};
use tokio::task::JoinHandle;

use self::copier::{Copier, Sink};
pub use self::replaced::{Loss, Replaced};
use crate::{Error, Flaw, cluster_state};

/// Removes the secrets from a page, unless the client may read them. A backup has what its key may read.
pub(crate) async fn remove_forbidden_secrets(client: &StarClient, page: &mut Vec<ListEntry>) {
    // Only an admin may delete this key, which never exists. A read would not tell, because it may use shared memory.
    if page.iter().any(|entry| is_secret(&entry.key))
        && client.delete(SYSTEM_PREFIX, Condition::Always).await.is_err_and(|it| it.has_code(ErrorCode::Forbidden))
    {
        page.retain(|entry| !is_secret(&entry.key));
    }
}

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
        let (served, unserved) = probe_stars(client, &options.prefix, before.stars.len()).await;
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
            remove_forbidden_secrets(client, &mut page).await;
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

const PAGE_KEYS: u32 = 1000;
/// The least number of keys that are requested from one star.
const STAR_PAGE_KEYS_MIN: u32 = 16;

/// The pages of a listing.
pub(crate) struct Listing {
    client: StarClient,
    prefix: String,
    /// The stars to list, if not all are served.
    stars: Option<Vec<StarId>>,
    next: Option<JoinHandle<Result<Page, ClientError>>>,
}

struct Page {
    entries: Vec<ListEntry>,
    more: bool,
}

impl Listing {
    pub(crate) fn new(client: &StarClient, prefix: &str, stars: Option<Vec<StarId>>) -> Self {
        Self::after(client, prefix, stars, None)
    }

    /// Lists the keys that follow `after`.
    pub(crate) fn after(client: &StarClient, prefix: &str, stars: Option<Vec<StarId>>, after: Option<String>) -> Self {
        let mut listing = Self { client: client.clone(), prefix: prefix.to_owned(), stars, next: None };
        listing.request(after);
        listing
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Vec<ListEntry>>, ClientError> {
        let Some(next) = self.next.take() else { return Ok(None) };
        let page = next.await.expect("list tasks neither panic nor are aborted")?;
        if let Some(last) = page.entries.last().filter(|_| page.more) {
            self.request(Some(last.key.clone()));
        }
        Ok(Some(page.entries))
    }

    fn request(&mut self, after: Option<String>) {
        let client = self.client.clone();
        let prefix = self.prefix.clone();
        let stars = self.stars.clone();
        self.next = Some(tokio::spawn(async move {
            if let Some(stars) = stars {
                return scan_stars(&client, &prefix, after.as_deref(), &stars).await;
            }
            let page = client.scan(&prefix, "", after.as_deref(), PAGE_KEYS).await?;
            Ok(Page { entries: page.entries, more: page.more })
        }));
    }
}

/// Returns the stars that can be listed, and those that cannot. The cluster has `count` stars.
pub(crate) async fn probe_stars(client: &StarClient, prefix: &str, count: usize) -> (Vec<StarId>, Vec<StarId>) {
    let stars = (0..count).map(|star| StarId(star as u16));
    let pages = join_all(stars.clone().map(|star| scan_star(client, prefix, None, star, 1))).await;
    stars.partition(|star| pages[usize::from(star.0)].is_ok())
}

/// Returns whether a listing has this key. With `star_count`, only the key's own star must be served.
pub(crate) async fn is_listed(client: &StarClient, key: &str, star_count: Option<u16>) -> Result<bool, ClientError> {
    let Some(count) = star_count else {
        return Ok(client.list(key, None, 1).await?.keys.first().is_some_and(|first| first == key));
    };
    let page = scan_star(client, key, None, Key::new(key).star(count), 1).await?;
    Ok(page.entries.first().is_some_and(|first| first.key == key))
}

/// Lists each star by itself, and merges the pages up to the first key after which one of them continues.
async fn scan_stars(
    client: &StarClient,
    prefix: &str,
    after: Option<&str>,
    stars: &[StarId],
) -> Result<Page, ClientError> {
    let limit = (PAGE_KEYS / stars.len() as u32).max(STAR_PAGE_KEYS_MIN);
    let pages = try_join_all(stars.iter().map(|star| scan_star(client, prefix, after, *star, limit))).await?;
    let ends = pages.iter().filter(|page| page.more).filter_map(|page| page.entries.last());
    let end = ends.map(|entry| &entry.key).min().cloned();
    let mut entries: Vec<_> = pages.into_iter().flat_map(|page| page.entries).collect();
    entries.retain(|entry| end.as_ref().is_none_or(|end| entry.key <= *end));
    entries.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(Page { entries, more: end.is_some() })
}

async fn scan_star(
    client: &StarClient,
    prefix: &str,
    after: Option<&str>,
    star: StarId,
    limit: u32,
) -> Result<Page, ClientError> {
    let after = after.map(Into::into);
    let delimiter = Some("".into());
    let scan = ListRequest { prefix: prefix.into(), after, limit, stars: vec![star], delimiter, within: Vec::new() };
    if let ResponseBody::Object(response) = client.call(scan.into()).await?.body
        && let ObjectResponse::Entries { entries, more } = *response
    {
        return Ok(Page { entries, more });
    }
    Err(ClientError::Unexpected("a listing without entries".to_owned()))
}
