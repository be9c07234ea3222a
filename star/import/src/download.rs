//! Reads one version from the source, and verifies it.

use std::cell::Cell;

use hyper::HeaderMap;
use star_core::planted::is_planted;
use star_s3::import::{Description, Digest, Digester, Prepared, Slot, Upload};

use crate::{
    Failure, ProblemKind, Result, Setting, SourceError, Summary, acl,
    bucket::BucketImport,
    source::{Download, SourceObject, header},
};

const ACLS_IGNORED: &str = "objects have public ACLs, which SeaweedFS does not enforce. They stay private in Star";
pub(crate) const NOT_ENCRYPTED: &str = "Star does not encrypt stored data. Encrypt its disks";

/// What an entity tag says about the bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Etag {
    Md5,
    /// The MD5 of the MD5 hashes of this many parts.
    Parts(usize),
    Opaque,
}

impl Etag {
    fn of(etag: &str) -> Self {
        let (digits, count) = etag.split_once('-').map_or((etag, None), |(digits, count)| (digits, Some(count)));
        match count.map(str::parse) {
            _ if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) => Self::Opaque,
            None => Self::Md5,
            Some(Ok(count @ 1..=10_000)) => Self::Parts(count),
            Some(_) => Self::Opaque,
        }
    }
}

/// Records that the source lacks an operation on objects. Status 405 may be about one version only, such as a new delete marker.
fn stop_asking(may_have: &Cell<bool>, error: &SourceError) {
    if error.status() != 405 {
        may_have.set(false);
    }
}

/// Downloads a version, and once more if the bytes were wrong.
pub(crate) async fn run(bucket: &BucketImport<'_>, key: &str, slot: &Slot) -> Result<Prepared> {
    let object = bucket.object(key, &slot.version);
    match Box::pin(download_once(bucket, &object, slot)).await {
        Err(Failure::Mismatch(_)) => Box::pin(download_once(bucket, &object, slot)).await,
        result => result,
    }
}

async fn download_once(bucket: &BucketImport<'_>, object: &SourceObject<'_>, slot: &Slot) -> Result<Prepared> {
    let version = object.version;
    let etag = Etag::of(&version.etag);
    let reported = if let Etag::Parts(count) = etag { object.part_sizes(count).await? } else { None };
    let mut claims_md5 = !bucket.import.options.opaque_etags && (etag == Etag::Md5 || reported.is_some());
    // A tag that ends with -1 is of one part, or else opaque.
    let parts = reported.or((etag == Etag::Parts(1)).then(|| vec![version.size])).unwrap_or_default();
    let (download, headers) = object.open().await?;
    claims_md5 &= !header(&headers, "x-amz-server-side-encryption").starts_with("aws:kms");
    let mut description = Description::from_headers(&headers)?;
    let mut upload = bucket.target.upload(slot);
    let digest = receive(bucket, download, Digester::new(&description, &parts), Some(&mut upload)).await?;

    let count: fn(&mut Summary) = match digest.matches_checksum {
        _ if digest.etag.eq_ignore_ascii_case(&version.etag) || is_planted("import-skips-verification") => {
            |summary| summary.verified_by_etag += 1
        }
        Some(true) => |summary| summary.verified_by_checksum += 1,
        _ if claims_md5 => {
            return Err(Failure::Mismatch(format!(
                "its bytes have the ETag {}, but the source lists {}. Check the object there, or see --opaque-etags",
                digest.etag, version.etag
            )));
        }
        Some(false) => return Err(Failure::Mismatch("its bytes do not match the source's checksum".to_owned())),
        None => {
            let (again, _) = object.open().await?;
            if receive(bucket, again, Digester::new(&description, &parts), None).await? != digest {
                return Err(Failure::Mismatch("two downloads gave different bytes".to_owned()));
            }
            |summary| summary.verified_by_second_read += 1
        }
    };
    add_labels(bucket, object, &headers, &mut description).await?;
    if digest.matches_checksum == Some(false) {
        description.remove_checksum();
        omit(bucket, object, "its bytes match the ETag but not the source's checksum, so it has no checksum in Star");
    }
    let prepared = bucket.target.prepare(slot, upload, description, digest).await?;
    bucket.import.count(count);
    Ok(prepared)
}

async fn receive(
    bucket: &BucketImport<'_>,
    mut download: Download<'_>,
    mut digester: Digester,
    mut upload: Option<&mut Upload>,
) -> Result<Digest> {
    while let Some(bytes) = download.next().await? {
        bucket.import.count(|summary| summary.received_bytes += bytes.len() as u64);
        digester.update(&bytes);
        if let Some(upload) = &mut upload {
            upload.append(&bytes).await?;
        }
    }
    Ok(digester.finish())
}

/// Adds the tags and the ACL, and reports what Star lacks. Returns whether the source has shown everything.
pub(crate) async fn add_labels(
    bucket: &BucketImport<'_>,
    object: &SourceObject<'_>,
    headers: &HeaderMap,
    description: &mut Description,
) -> Result<bool> {
    report_unsupported(bucket, object, headers);
    let mut is_complete = true;
    let mut denied = |what: &str| {
        is_complete = false;
        let message = format!("the source's key may not read its {what}. Grant that right, and import again");
        bucket.report(Some(object.key), Some(&object.version.id), ProblemKind::Failed, message);
        // Lifecycle rules may depend on them.
        bucket.has_gaps.set(true);
    };
    // MinIO always counts the tags in a header, and has no ACLs.
    let is_minio = object.source.is_minio();
    let has_tags = !["", "0"].contains(&header(headers, "x-amz-tagging-count"));
    if has_tags || !is_minio && bucket.may_have_tags.get() {
        match object.tags().await {
            Ok(tags) => description.set_tags(tags),
            Err(error) if error.is_denied() => denied("tags"),
            Err(error) if error.is_not_implemented() && !has_tags => stop_asking(&bucket.may_have_tags, &error),
            Err(error) => return Err(error.into()),
        }
    }
    // Without the right to read a lock, its headers are left out silently.
    if bucket.must_probe_locks.get() {
        if object.may_read_lock().await? { bucket.must_probe_locks.set(false) } else { denied("lock") }
    }
    if !is_minio && bucket.may_have_acls.get() && !bucket.is_skipped(Setting::Acl) {
        match object.canned_acl().await {
            Ok(Some(acl::PRIVATE)) => {}
            Ok(Some(_)) if object.source.is_seaweedfs() => {
                bucket.report_setting(Setting::Acl, ProblemKind::Unsupported, ACLS_IGNORED);
            }
            Ok(Some(name)) => {
                description.set_acl(&bucket.target, name).await?;
                bucket.check_acls_enabled().await?;
            }
            Ok(None) => omit(bucket, object, &bucket.with_advice(Setting::Acl, acl::NOT_CANNED)),
            Err(error) if error.is_denied() => denied("ACL"),
            Err(error) if error.is_not_implemented() => stop_asking(&bucket.may_have_acls, &error),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(is_complete)
}

/// Fails if ACLs are skipped, and an earlier run has imported one that allows more than the source does now.
pub(crate) async fn check_kept_acl(bucket: &BucketImport<'_>, object: &SourceObject<'_>, kept: &str) -> Result<()> {
    if bucket.target.has_acls().await? && acl::is_wider(kept, object.canned_acl().await?.unwrap_or(acl::PRIVATE)) {
        let why =
            format!("ACLs are skipped, so it stays {kept}, which it no longer is at the source. Change it in Star");
        return Err(Failure::Conflict(why));
    }
    Ok(())
}

fn report_unsupported(bucket: &BucketImport<'_>, object: &SourceObject<'_>, headers: &HeaderMap) {
    if headers.contains_key("x-amz-server-side-encryption") {
        bucket.report_setting(Setting::Encryption, ProblemKind::Unsupported, NOT_ENCRYPTED);
    }
    if !["", "STANDARD"].contains(&header(headers, "x-amz-storage-class")) {
        let message = "Star has only the storage class STANDARD";
        bucket.report_setting(Setting::StorageClass, ProblemKind::Unsupported, message);
    }
    if headers.contains_key("x-amz-website-redirect-location") {
        let message = "objects have website redirects, which Star lacks";
        bucket.report_setting(Setting::Website, ProblemKind::Unsupported, message);
    }
    if headers.contains_key("x-amz-missing-meta") {
        omit(bucket, object, "the source cannot send some of its metadata as headers, so Star lacks those entries");
    }
}

/// Reports a part of a version that is not copied.
fn omit(bucket: &BucketImport<'_>, object: &SourceObject<'_>, message: &str) {
    bucket.report(Some(object.key), Some(&object.version.id), ProblemKind::Unsupported, message.to_owned());
}
