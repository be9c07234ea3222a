//! Looks up the attributes and expiry times of ascending keys in the pages of a listing, which is cheaper than one request for each key.

use star_client::{ClientError, ListEntry, ObjectInfo, StarClient, Version};

const PAGE_KEYS: u32 = 1000;

/// One page of the cluster's listing.
#[derive(Default)]
pub(super) struct Descriptions {
    entries: Vec<ListEntry>,
    is_last: bool,
}

impl Descriptions {
    /// Returns whether a key sorts after this page.
    pub(super) fn ends_before(&self, key: &str) -> bool {
        !self.is_last && self.entries.last().is_none_or(|last| last.key.as_str() < key)
    }

    /// Fetches the page that follows a key.
    pub(super) async fn after(client: &StarClient, key: Option<&str>) -> Result<Self, ClientError> {
        let page = client.scan("", "", key, PAGE_KEYS).await?;
        Ok(Self { entries: page.entries, is_last: !page.more })
    }

    /// Returns the description of one version of a key, if the page has it.
    pub(super) fn get(&self, key: &str, version: Version) -> Option<&ObjectInfo> {
        let at = self.entries.binary_search_by(|entry| entry.key.as_str().cmp(key)).ok()?;
        self.entries[at].object.as_ref().filter(|info| info.version == version)
    }
}
