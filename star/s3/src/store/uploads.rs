//! Multipart uploads. A part is an object in the star of its future object, which then shares the part's chunks.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use star_client::{Condition, Expiry, ListEntry, Staged, Version, WriteOptions};

use super::{
    Backoff, Buckets, Changes, Cluster, Listed, Name, Object, Query, Quotas, Records, Usage, WRITES_IN_FLIGHT, encode,
    listing::PAGE_ENTRIES, object::Meta, written,
};
use crate::{
    body::checksum::{Checksum, Method},
    error::{Code, Result, S3Error, ensure},
    http::text::{DAY_MS, hex, random_id},
};

/// After this time, the servers delete an unfinished upload.
const LIFETIME_MS: u64 = 7 * DAY_MS;
/// How long a repeated completion gets the result of the first.
const RESULT_LIFETIME_MS: u64 = 3_600_000;
/// After this time, an upload can be aborted although a gateway has begun to complete it.
const COMPLETION_MS_MAX: u64 = 120_000;
/// The content type of a completed upload's record, by which listings skip it.
const COMPLETED: &str = "completed";
/// The digits of an upload's id that hold its time and a random number.
const UNIQUE_DIGITS: usize = 36;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) enum UploadState {
    #[default]
    Open,
    Completing {
        since_ms: u64,
    },
    Completed(Completed),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Completed {
    pub(crate) etag: String,
    pub(crate) checksum: Option<Checksum>,
    pub(crate) version_id: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Upload {
    pub(crate) id: String,
    #[serde(skip)]
    version: Version,
    began_ms: u64,
    /// The future object's headers, metadata and labels.
    #[serde(serialize_with = "FutureObject::write", deserialize_with = "FutureObject::read")]
    pub(crate) object: Object,
    pub(crate) checksum: Option<Method>,
    pub(crate) state: UploadState,
}

/// The stored form of [`Upload::object`], which does not change with the types of the servers' protocol.
#[derive(Serialize, Deserialize)]
struct FutureObject {
    info: FutureInfo,
    meta: Meta,
}

#[derive(Serialize, Deserialize)]
struct FutureInfo {
    attributes: FutureAttributes,
}

#[derive(Serialize, Deserialize)]
struct FutureAttributes {
    content_type: Option<String>,
    metadata: BTreeMap<String, String>,
}

impl FutureObject {
    fn write<S: Serializer>(object: &Object, serializer: S) -> Result<S::Ok, S::Error> {
        let Object { info, meta } = object.clone();
        let attributes =
            FutureAttributes { content_type: info.attributes.content_type, metadata: info.attributes.metadata };
        Self { info: FutureInfo { attributes }, meta }.serialize(serializer)
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Object, D::Error> {
        let Self { info: FutureInfo { attributes }, meta } = Self::deserialize(deserializer)?;
        let mut object = Object { meta, ..Object::default() };
        object.info.attributes.content_type = attributes.content_type;
        object.info.attributes.metadata = attributes.metadata;
        Ok(object)
    }
}

impl Upload {
    pub(crate) fn missing() -> S3Error {
        Code::NoSuchUpload.because("the upload does not exist: it was completed or aborted, or is older than 7 days")
    }
}

#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) number: u64,
    /// Its key in Star.
    pub(crate) key: String,
    pub(crate) object: Object,
}

impl Part {
    pub(crate) const NUMBER_MAX: u64 = 10_000;
}

/// Returns the id of an upload: the first of these digits, and a hash of the key that begins it.
fn upload_id(digits: &str, key_id: Option<&str>) -> String {
    let unique = &digits[..UNIQUE_DIGITS];
    let hash = digest(&SHA256, format!("{unique}{}", key_id.unwrap_or_default()).as_bytes());
    format!("{unique}{}", hex(&hash.as_ref()[..4]))
}

pub(crate) fn is_upload_of(id: &str, key_id: Option<&str>) -> bool {
    id.get(..UNIQUE_DIGITS).is_some_and(|unique| id == upload_id(unique, key_id))
}

/// Begins, lists and ends multipart uploads, and stores their parts.
pub(crate) struct Uploads<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) buckets: Buckets<'a>,
    pub(super) quotas: Quotas<'a>,
}

impl Uploads<'_> {
    /// Returns the new upload's id. Ids sort by time.
    pub(crate) async fn create(
        &self,
        name: &Name,
        object: Object,
        checksum: Option<Method>,
        key_id: Option<&str>,
    ) -> Result<String> {
        let began_ms = self.cluster.time().await?.now_ms;
        let id = upload_id(&format!("{began_ms:012x}{}", random_id()), key_id);
        let mut upload = Upload { id, began_ms, object, checksum, ..Upload::default() };
        self.set_state(name, &mut upload, UploadState::Open).await?;
        Ok(upload.id)
    }

    /// Returns an upload, also a completed one.
    pub(crate) async fn get(&self, name: &Name, id: &str) -> Result<Upload> {
        let is_id = id.len() == 44 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let found = if is_id { self.cluster.read_record(&name.upload(id)).await? } else { None };
        found.map(|(version, upload)| Upload { version, ..upload }).ok_or_else(Upload::missing)
    }

    pub(crate) async fn unfinished(&self, name: &Name, id: &str) -> Result<Upload> {
        Some(self.get(name, id).await?)
            .filter(|upload| !matches!(upload.state, UploadState::Completed(_)))
            .ok_or_else(Upload::missing)
    }

    /// Returns `false` if the record has changed since it was read. A completion is recorded in any case, and deletes the parts.
    pub(crate) async fn set_state(&self, name: &Name, upload: &mut Upload, state: UploadState) -> Result<bool> {
        let mut options = WriteOptions::default();
        let mut condition = Condition::IfVersion(upload.version);
        options.modified_ms = Some(upload.began_ms);
        options.expiry = Expiry::AtMs(upload.began_ms + LIFETIME_MS);
        let is_completed = matches!(state, UploadState::Completed(_));
        if is_completed {
            options.expiry = Expiry::AtMs(self.cluster.time().await?.now_ms + RESULT_LIFETIME_MS);
            condition = Condition::Always;
            options = options.content_type(COMPLETED);
        }
        // A full cluster must not leave an upload in a state in which it cannot be aborted.
        options.uses_reserve = upload.version != Version(0) && !matches!(state, UploadState::Completing { .. });
        upload.state = state;
        let version =
            written(self.cluster.client.put(&name.upload(&upload.id), encode(upload), options, condition).await?);
        upload.version = version.unwrap_or(upload.version);
        if is_completed {
            self.delete_parts(name, &upload.id).await?;
        }
        Ok(version.is_some())
    }

    pub(crate) async fn abort(&self, name: &Name, id: &str) -> Result<()> {
        let mut backoff = Backoff::default();
        loop {
            backoff.wait().await?;
            let upload = self.unfinished(name, id).await?;
            if let UploadState::Completing { since_ms } = upload.state {
                ensure!(
                    self.cluster.time().await?.now_ms > since_ms + COMPLETION_MS_MAX,
                    OperationAborted,
                    "the upload is being completed"
                );
            }
            if self.cluster.delete_version(&name.upload(id), upload.version).await? {
                return self.delete_parts(name, id).await;
            }
        }
    }

    async fn delete_parts(&self, name: &Name, upload_id: &str) -> Result<()> {
        let prefix = name.parts(upload_id);
        let Some(bucket) = self.buckets.find(name.bucket()).await?.filter(|bucket| bucket.quota.is_some()) else {
            return Ok(self.cluster.client.delete_prefix(&prefix).await.map(drop)?);
        };
        let delete = async |entry: ListEntry| -> Result<()> {
            // Two requests may delete the same parts.
            if let Some(info) = entry.object
                && self.cluster.delete_version(&entry.key, info.version).await?
            {
                self.quotas.count(&bucket, Changes::removal(Usage::part(info.size))).await;
            }
            Ok(())
        };
        let deletes = stream::iter(self.cluster.scan_all(&prefix, "").await?).map(delete);
        deletes.buffer_unordered(WRITES_IN_FLIGHT).try_collect::<()>().await?;
        Ok(self.cluster.client.delete_prefix(&prefix).await.map(drop)?)
    }

    /// Stores a part, and sets its size and time.
    pub(crate) async fn put_part(
        &self,
        name: &Name,
        (upload, number): (&Upload, u64),
        staged: &Staged,
        part: &mut Object,
    ) -> Result<()> {
        part.info.size = staged.size();
        part.info.modified_ms = Some(self.cluster.time().await?.now_ms);
        part.info.expires_ms = Some(upload.began_ms + LIFETIME_MS);
        let key = self.cluster.client.colocated_key(format!("{}{number:05}", name.parts(&upload.id)), name.as_str())?;
        let bucket = self.buckets.get(name.bucket()).await?;
        let mut changes = Changes { added: Usage::part(staged.size()), removed: Usage::default() };
        if bucket.quota.is_some() {
            changes.removed = Usage::part(self.cluster.client.stat(&key).await?.map_or(0, |old| old.size));
        }
        let reservation = self.quotas.reserve(&bucket, changes.added - changes.removed).await?;
        staged.commit(&key, part.options(), Condition::Always).await?;
        self.quotas.count(&bucket, changes).await;
        drop(reservation);
        let still_open = self.unfinished(name, &upload.id).await;
        if still_open.as_ref().is_err_and(|error| error.code == Code::NoSuchUpload) {
            self.delete_parts(name, &upload.id).await?;
        }
        still_open.map(drop)
    }

    /// Returns an upload's parts in ascending order.
    pub(crate) async fn parts(&self, name: &Name, upload: &Upload) -> Result<Vec<Part>> {
        let prefix = name.parts(&upload.id);
        let entries = self.cluster.scan_all(&prefix, "").await?.into_iter();
        let mut parts: Vec<_> = entries
            .filter_map(|entry| {
                let number = entry.key[prefix.len()..].split('.').next()?.parse().ok()?;
                Some(Part { number, object: Object::new(&entry.key, entry.object?), key: entry.key })
            })
            .collect();
        // After a restore into other stars, a part that is sent again gets another key.
        parts.sort_by_key(|part| (part.number, std::cmp::Reverse(part.object.info.modified_ms)));
        parts.dedup_by_key(|part| part.number);
        Ok(parts)
    }

    /// Lists unfinished uploads with their ids and start times. With `after_id`, it begins inside the key `query.after`.
    pub(crate) async fn list(&self, query: Query<'_>, after_id: Option<&str>) -> Result<Vec<Listed<(String, u64)>>> {
        let root = Records::Uploads.key(&query.bucket.name, "");
        let mut rows = Vec::<Listed<_>>::new();
        let mut after = Name::listed(&query.bucket.name, query.after).upload(after_id.unwrap_or("~"));
        loop {
            let page =
                self.cluster.client.scan(&[&root, query.prefix].concat(), "", Some(&after), PAGE_ENTRIES).await?;
            for entry in page.entries {
                after = entry.key;
                let Some((key, id)) = after[root.len()..].rsplit_once('\0') else { continue };
                let Some(info) = entry.object else { continue };
                match query.common_prefix(key) {
                    _ if info.attributes.content_type.as_deref() == Some(COMPLETED) || !query.shows(key) => {}
                    Some(common) if common <= rows.last().map_or(query.after, |(last, _)| last) => {}
                    Some(common) => rows.push((common.to_owned(), None)),
                    None => rows.push((key.to_owned(), Some((id.to_owned(), info.modified_ms.unwrap_or(0))))),
                }
            }
            if !page.more || rows.len() >= query.limit {
                rows.truncate(query.limit);
                return Ok(rows);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_id_names_its_key_in_44_digits() {
        let id = upload_id(&"0".repeat(44), Some("app"));
        assert_eq!(id, "0000000000000000000000000000000000001a6a5e55");
        assert!(is_upload_of(&id, Some("app")));
        assert!(!is_upload_of(&id, Some("other")));
        assert!(!is_upload_of("short", Some("app")));
    }
}
