//! Lists the objects and versions that a key may read.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use star_client::ObjectInfo;
use star_core::security::Rights;

use super::{Bucket, Cluster, Entry, Name, Object, Position, Records, Versions};
use crate::error::Result;

pub(super) const PAGE_ENTRIES: u32 = 1000;

/// The rights of a listing that shows every key.
pub(crate) static READ_ALL: LazyLock<Rights> = LazyLock::new(|| {
    let mut rights = Rights::default();
    rights.read.push(String::new());
    rights
});

#[derive(Clone, Copy, Debug)]
pub(crate) struct Query<'a> {
    pub(crate) bucket: &'a Bucket,
    pub(crate) rights: &'a Rights,
    pub(crate) prefix: &'a str,
    /// Empty for none.
    pub(crate) delimiter: &'a str,
    /// The last key or common prefix of the previous page.
    pub(crate) after: &'a str,
    /// Fewer rows mean that no more follow.
    pub(crate) limit: usize,
}

impl<'a> Query<'a> {
    /// Returns the query for a full page of all keys with a prefix.
    pub(crate) fn all(bucket: &'a Bucket, prefix: &'a str, after: &'a str) -> Self {
        Self { bucket, rights: &READ_ALL, prefix, delimiter: "", after, limit: PAGE_ENTRIES as usize }
    }

    pub(super) fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        let rest = key.strip_prefix(self.prefix).filter(|_| !self.delimiter.is_empty())?;
        Some(&key[..self.prefix.len() + rest.find(self.delimiter)? + self.delimiter.len()])
    }

    pub(super) fn shows(&self, key: &str) -> bool {
        key.starts_with(self.prefix) && self.rights.may_read(Name::listed(&self.bucket.name, key).as_str())
    }
}

/// A key with its item, or a common prefix with none.
pub(crate) type Listed<T> = (String, Option<T>);

#[derive(Debug)]
pub(crate) struct VersionRow {
    pub(crate) entry: Entry,
    pub(crate) is_latest: bool,
    /// The `version-id-marker` of a page that follows it.
    pub(crate) marker: String,
}

/// Lists the keys of a bucket.
pub(crate) struct Listings<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) versions: Versions<'a>,
}

impl Listings<'_> {
    /// Lists the keys that follow `root` in the keys of Star.
    async fn scan(&self, root: &str, query: Query<'_>) -> Result<Vec<Listed<ObjectInfo>>> {
        let mut rows = Vec::<Listed<ObjectInfo>>::new();
        let wanted = Name::listed(&query.bucket.name, query.prefix);
        for part in query.rights.readable_under(wanted.as_str()) {
            let part = &part[query.bucket.name.len() + 1..];
            let prefix = [root, part].concat();
            let mut after = [root, query.after].concat();
            while rows.len() < query.limit {
                let count = PAGE_ENTRIES.min((query.limit - rows.len()) as u32);
                let page = self.cluster.client.scan(&prefix, query.delimiter, Some(&after), count).await?;
                for entry in page.entries {
                    after = entry.key;
                    // A readable part may lie inside a common prefix.
                    let key = &after[root.len()..];
                    let (key, info) = query.common_prefix(key).map_or((key, entry.object), |common| (common, None));
                    if key > rows.last().map_or(query.after, |(last, _)| last) {
                        rows.push((key.to_owned(), info));
                    }
                }
                if !page.more || query.common_prefix(part).is_some() {
                    break;
                }
            }
        }
        Ok(rows)
    }

    pub(crate) async fn list_objects(&self, query: Query<'_>) -> Result<Vec<Listed<Object>>> {
        self.list_objects_as(query, |object| object).await
    }

    /// Like [`Self::list_objects`], but keeps only what `summarize` returns. An [`Object`] is large.
    pub(crate) async fn list_objects_as<T>(
        &self,
        query: Query<'_>,
        summarize: impl Fn(Object) -> T,
    ) -> Result<Vec<Listed<T>>> {
        let root = format!("{}/", query.bucket.name);
        let describe = |(key, info): Listed<ObjectInfo>| {
            let summary = info.map(|info| summarize(Object::new(&[root.as_str(), &key].concat(), info)));
            (key, summary)
        };
        Ok(self.scan(&root, query).await?.into_iter().map(describe).collect())
    }

    /// Lists the keys that have a history.
    pub(crate) async fn list_histories(&self, query: Query<'_>) -> Result<Vec<Listed<ObjectInfo>>> {
        self.scan(&Records::Histories.key(&query.bucket.name, ""), query).await
    }

    /// Lists the keys that have an object, a history, or a record of removed versions.
    pub(crate) async fn list_past_keys(&self, query: Query<'_>) -> Result<Vec<String>> {
        let bucket = &query.bucket.name;
        let mut keys = BTreeSet::new();
        // In this order, because a key gets each of these before it loses the previous one.
        for root in [format!("{bucket}/"), Records::Histories.key(bucket, ""), Records::Removals.key(bucket, "")] {
            keys.extend(self.scan(&root, query).await?.into_iter().map(|(key, _)| key));
        }
        Ok(keys.into_iter().take(query.limit).collect())
    }

    /// Lists versions, the newest of each key first. With `after_version`, it begins inside the key `query.after`.
    pub(crate) async fn list_versions(
        &self,
        query: Query<'_>,
        after_version: Option<&str>,
    ) -> Result<Vec<Listed<VersionRow>>> {
        if !query.bucket.is_versioned() {
            let only = |object| {
                let entry = Entry::null(&object);
                VersionRow { marker: entry.id.clone(), entry, is_latest: true }
            };
            return self.list_objects_as(query, only).await;
        }
        let rows_of = async |key: &str, after: Option<&str>, limit: usize| -> Result<Vec<_>> {
            let name = Name::listed(&query.bucket.name, key);
            let history = self.versions.dated_history(query.bucket, &name).await?;
            let position = match after {
                Some(id) => history.position_of_marker(id).await?,
                None => Position::MAX,
            };
            let row = |entry: Entry| {
                let is_latest = history.newest() == Some(&entry);
                (key.to_owned(), Some(VersionRow { marker: history.marker_for(&entry), entry, is_latest }))
            };
            Ok(history.below(position, limit).await?.into_iter().map(row).collect())
        };
        let continues =
            after_version.is_some() && query.shows(query.after) && query.common_prefix(query.after).is_none();
        let mut rows = if continues { rows_of(query.after, after_version, query.limit).await? } else { Vec::new() };
        let mut after = query.after.to_owned();
        while rows.len() < query.limit {
            let next = Query { after: &after, ..query };
            // In this order, because a key gets a history before it loses its object.
            let mut keys: BTreeMap<_, _> =
                self.scan(&format!("{}/", query.bucket.name), next).await?.into_iter().collect();
            keys.extend(self.list_histories(next).await?);
            let is_last = keys.len() < query.limit;
            for (key, info) in keys.into_iter().take(query.limit) {
                match info {
                    _ if rows.len() >= query.limit => break,
                    Some(_) => rows.extend(rows_of(&key, None, query.limit - rows.len()).await?),
                    None => rows.push((key.clone(), None)),
                }
                after = key;
            }
            if is_last {
                break;
            }
        }
        rows.truncate(query.limit);
        Ok(rows)
    }
}
