//! Lists the objects of a backup with their descriptions, one page ahead of the copying.

use star::{ClientError, ErrorCode, ListEntry, StarClient};
use tokio::task::JoinHandle;

const PAGE_KEYS: u32 = 1000;

/// The pages of a listing. If a server is older than 0.1.2, all objects are plain, and the entries have no descriptions.
pub(super) struct Listing {
    client: StarClient,
    prefix: String,
    lacks_descriptions: bool,
    next: Option<JoinHandle<Result<Page, ClientError>>>,
}

struct Page {
    entries: Vec<ListEntry>,
    more: bool,
    lacks_descriptions: bool,
}

impl Listing {
    pub(super) fn new(client: &StarClient, prefix: &str) -> Self {
        let lacks_descriptions = client.value_bytes_max().is_none();
        let mut listing = Self { client: client.clone(), prefix: prefix.to_owned(), lacks_descriptions, next: None };
        listing.request(None);
        listing
    }

    /// Returns whether some page came without descriptions.
    pub(super) fn lacks_descriptions(&self) -> bool {
        self.lacks_descriptions
    }

    pub(super) async fn next(&mut self) -> Result<Option<Vec<ListEntry>>, ClientError> {
        let Some(next) = self.next.take() else { return Ok(None) };
        let page = next.await.expect("list tasks neither panic nor are aborted")?;
        self.lacks_descriptions = page.lacks_descriptions;
        if let Some(last) = page.entries.last().filter(|_| page.more) {
            self.request(Some(last.key.clone()));
        }
        Ok(Some(page.entries))
    }

    fn request(&mut self, after: Option<String>) {
        let client = self.client.clone();
        let prefix = self.prefix.clone();
        let only_keys = self.lacks_descriptions;
        self.next = Some(tokio::spawn(async move {
            if !only_keys {
                match client.scan(&prefix, "", after.as_deref(), PAGE_KEYS).await {
                    Ok(page) => return Ok(Page { entries: page.entries, more: page.more, lacks_descriptions: false }),
                    Err(error) if error.has_code(ErrorCode::Disabled) => {}
                    Err(error) => return Err(error),
                }
            }
            let page = client.list(&prefix, after.as_deref(), PAGE_KEYS).await?;
            let entries = page.keys.into_iter().map(|key| ListEntry::new(key, None)).collect();
            Ok(Page { entries, more: page.more, lacks_descriptions: true })
        }));
    }
}
