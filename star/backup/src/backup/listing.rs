//! Lists the objects of a backup with their descriptions, one page ahead of the copying.

use futures_util::future::{join_all, try_join_all};
use star_client::{ClientError, ListEntry, StarClient};
use star_core::{
    Key, StarId,
    message::{ListRequest, ObjectResponse, ResponseBody},
};
use tokio::task::JoinHandle;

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
