//! Removes the expired versions of one key.

use super::scan::Scan;
use crate::{
    error::Result,
    store::{Change, Entry, History, Name, Position, REMOVALS_MAX},
};

const PAGE_ENTRIES: usize = 1000;

impl Scan<'_> {
    /// Removes the noncurrent versions that have expired, and then a delete marker that is alone.
    pub(super) async fn prune(&self, name: &Name) -> Result<()> {
        let mut history = self.store.dated_history(self.bucket, name).await?;
        if self.rule.expires_noncurrent() && history.count() > 1 {
            history.date_native_write().await?;
            self.prune_noncurrent(name, &history).await?;
        }
        if history.newest().is_some_and(|newest| self.is_expired_marker(name, newest)) {
            let remove = async |history: &History<'_>| {
                let mut change = Change::freeing_space();
                let alone = history.newest().filter(|_| history.count() == 1);
                change.removed.extend(alone.filter(|marker| self.is_expired_marker(name, marker)).cloned());
                Ok((change, ()))
            };
            self.store.change_versions(self.bucket, name, remove).await?;
        }
        Ok(())
    }

    fn is_expired_marker(&self, name: &Name, entry: &Entry) -> bool {
        self.rule.removes_lone_marker(name.key(), entry, self.now_ms, self.day_ms)
    }

    async fn prune_noncurrent(&self, name: &Name, history: &History<'_>) -> Result<()> {
        let Some(mut successor) = self.oldest_retained(history).await? else { return Ok(()) };
        loop {
            let page = history.below(successor.position, PAGE_ENTRIES).await?;
            let is_last = page.len() < PAGE_ENTRIES;
            let mut expired = Vec::new();
            for entry in page {
                if self.rule.removes_noncurrent(name.key(), &entry, successor.added_ms, self.now_ms, self.day_ms) {
                    expired.push(entry.clone());
                }
                successor = entry;
            }
            for batch in expired.chunks(REMOVALS_MAX) {
                self.remove(name, batch).await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Removes those entries that clients have neither changed nor made recent meanwhile.
    async fn remove(&self, name: &Name, expired: &[Entry]) -> Result<()> {
        let remove = async |history: &History<'_>| {
            let mut change = Change::freeing_space();
            let bound = self.oldest_retained(history).await?.map_or(Position::MIN, |entry| entry.position);
            for old in expired {
                let is_unchanged = |entry: &Entry| entry.content == old.content && entry.labels == old.labels;
                let entry = history.find(&old.id).await?;
                change.removed.extend(entry.filter(|entry| entry.position < bound && is_unchanged(entry)));
            }
            Ok((change, ()))
        };
        self.store.change_versions(self.bucket, name, remove).await
    }

    /// Returns the oldest entry that stays at any age: the current one, or the last of the rule's newer versions. `None` if all stay.
    async fn oldest_retained(&self, history: &History<'_>) -> Result<Option<Entry>> {
        let Some(mut oldest) = history.newest().cloned() else { return Ok(None) };
        let mut missing = self.rule.newer_versions;
        while missing > 0 {
            let mut page = history.below(oldest.position, missing.min(PAGE_ENTRIES as u64) as usize).await?;
            missing -= page.iter().filter(|entry| entry.content.is_some()).count() as u64;
            let Some(last) = page.pop() else { return Ok(None) };
            oldest = last;
        }
        Ok(Some(oldest))
    }
}
