//! What S3 knows about an object, and how that is kept in its attributes.

use std::{collections::BTreeMap, ops::Range};

use serde::{Deserialize, Serialize};
use star_client::{Attributes, Expiry, ObjectInfo, WriteOptions};

use super::{Acl, Bucket, Cause, Retention, encode, import::Origin};
use crate::{
    body::checksum::Checksum,
    error::{Result, ensure},
    http::text::hex,
};

/// The name of [`Meta`] in the metadata. No header's name has a colon.
const ATTRIBUTE: &str = Attributes::S3_ENTRY;
/// The space for what is added after [`Object::check_size`]: digests, ids, a retention and a receipt.
const RESERVED_BYTES: usize = 512;
/// The standard headers that are stored beside the content type.
pub(crate) const STORED_HEADERS: [&str; 5] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "expires"];

pub(crate) type Tags = BTreeMap<String, String>;

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The properties of a version that can change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Labels {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) tags: Tags,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) retention: Option<Retention>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) legal_hold: Option<bool>,
    /// The ACL that was asked for. [`super::Access::acl_of`] returns the one that counts.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) acl: Acl,
    /// The bucket's generation of ACLs in which `acl` counts.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) acl_generation: u16,
    /// Set if an import has written the version.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) origin: Option<Origin>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Meta {
    /// The object that this describes. A native client may have copied the attribute to another.
    of: SizeAndTime,
    pub(crate) etag: String,
    /// Whether a native client wrote the bytes. The time may then be that of a file, or none.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_native: bool,
    /// Standard headers such as `cache-control`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) checksum: Option<Checksum>,
    /// The sizes of the parts, run-length encoded.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) parts: Vec<EqualParts>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) part_checksums: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) labels: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) version_id: Option<String>,
    /// The version's content that this object is a copy of.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) content_id: Option<String>,
    /// When a restore wrote it. It must stay just before `cause`. It is all that the entry of a restored native object has.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) restored_ms: u64,
    /// The kind of request that wrote it, without versioning. It must stay just before `receipt`.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) cause: Cause,
    /// Identifies the conditional request that wrote it. It must stay the last field, where `remove_receipt` finds it.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) receipt: Option<String>,
}

impl Meta {
    /// Decodes an `s3:` entry, unless it describes an object of another size.
    pub(crate) fn of_size(text: &str, size: u64) -> Option<Self> {
        serde_json::from_str::<Self>(text).ok().filter(|meta| meta.of.0 == size && !meta.has_only_restore_time())
    }

    fn has_only_restore_time(&self) -> bool {
        self.restored_ms > 0 && self.etag.is_empty()
    }
}

/// The size of an object, and its modification time or 0.
type SizeAndTime = (u64, u64);

fn size_and_time(info: &ObjectInfo) -> SizeAndTime {
    (info.size, info.modified_ms.unwrap_or(0))
}

/// Consecutive parts of the same size. It is stored as an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u16)", into = "(u64, u16)")]
pub(crate) struct EqualParts {
    pub(crate) size: u64,
    pub(crate) count: u16,
}

impl From<(u64, u16)> for EqualParts {
    fn from((size, count): (u64, u16)) -> Self {
        Self { size, count }
    }
}

impl From<EqualParts> for (u64, u16) {
    fn from(EqualParts { size, count }: EqualParts) -> Self {
        (size, count)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Object {
    /// Its metadata is only the user's.
    pub(crate) info: ObjectInfo,
    pub(crate) meta: Meta,
}

impl Object {
    /// Describes the object of a key in Star.
    pub(crate) fn new(key: &str, mut info: ObjectInfo) -> Self {
        let stored =
            info.attributes.metadata.remove(ATTRIBUTE).and_then(|text| serde_json::from_str::<Meta>(&text).ok());
        let of @ (size, modified_ms) = size_and_time(&info);
        let restored_ms = stored.as_ref().map_or(0, |meta| meta.restored_ms);
        let meta = stored.filter(|meta| meta.of == of && !meta.has_only_restore_time()).unwrap_or_else(|| {
            // Clients do not compare the entity tag of a multipart object with its bytes.
            let identity = format!("{key} {} {size} {modified_ms}", info.version.0);
            let etag = hex(&fast_md5::digest(identity.as_bytes())) + "-1";
            Meta { of, etag, is_native: true, restored_ms, ..Meta::default() }
        });
        Self { info, meta }
    }

    /// Checks that the attributes will fit.
    pub(crate) fn check_size(&self) -> Result<()> {
        let required = encode(&(&self.meta.headers, &self.meta.labels.tags)).len() + self.info.attributes.bytes();
        let limit = Attributes::BYTES_MAX - RESERVED_BYTES;
        ensure!(
            required <= limit,
            MetadataTooLarge,
            "the object's headers, metadata and tags exceed {limit} bytes together"
        );
        Ok(())
    }

    /// Returns the options that store this description. The details of parts are left out if they do not fit.
    pub(crate) fn options(&self) -> WriteOptions {
        let Self { info, mut meta } = self.clone();
        let mut options = WriteOptions::default();
        meta.of = size_and_time(&info);
        let space = Attributes::BYTES_MAX.saturating_sub(info.attributes.bytes() + ATTRIBUTE.len());
        let mut text = encode(&meta);
        while text.len() > space && !meta.parts.is_empty() {
            if std::mem::take(&mut meta.part_checksums).is_empty() {
                meta.parts.clear();
            }
            text = encode(&meta);
        }
        options.encoding = info.encoding;
        options.attributes = info.attributes;
        options.modified_ms = Some(info.modified_ms.unwrap_or(0));
        options.expiry = info.expires_ms.map_or(Expiry::Never, Expiry::AtMs);
        options.metadata(ATTRIBUTE, text)
    }

    /// Returns the id of a version that a native client has written.
    pub(super) fn unrecorded_id(&self) -> String {
        format!("{:032x}", self.info.version.0)
    }

    pub(crate) fn quoted_etag(&self) -> String {
        ["\"", &self.meta.etag, "\""].concat()
    }

    /// Returns the time that clients see.
    pub(crate) fn modified_ms(&self, bucket: &Bucket) -> u64 {
        self.info.modified_ms.unwrap_or(bucket.created_ms)
    }

    /// Returns the time of the write or of its restore, if that is known. A native writer may have chosen its object's time.
    pub(crate) fn written_ms(&self) -> Option<u64> {
        self.info.modified_ms.filter(|_| !self.meta.is_native).map(|own_ms| own_ms.max(self.meta.restored_ms))
    }

    /// Returns the offsets of its parts; none unless it is known to have parts.
    pub(crate) fn parts(&self) -> Vec<Range<u64>> {
        let sizes = self.meta.parts.iter().flat_map(|equal| std::iter::repeat_n(equal.size, usize::from(equal.count)));
        let ranges = sizes.scan(0_u64, |end, size| Some(std::mem::replace(end, end.checked_add(size)?)..*end));
        ranges.take(super::Part::NUMBER_MAX as usize).collect()
    }

    /// Returns whether it was written with this receipt, or with one that has this prefix.
    pub(super) fn has_receipt(&self, receipt: &str) -> bool {
        self.meta.receipt.as_ref().is_some_and(|own| own.starts_with(receipt))
    }
}
