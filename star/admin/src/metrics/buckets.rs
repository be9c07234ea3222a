//! The metrics of S3 buckets. They name no prefix, and no private bucket without a quota.

use star_s3::buckets::Summary;

use super::Exposition;
use crate::{admission::Detail, status::buckets::Buckets};

/// The most buckets that have series of their own.
const NAMED_MAX: usize = 200;

pub(super) fn add(out: &mut Exposition, Buckets { count, listed }: &Buckets, detail: Detail) {
    let named = if detail == Detail::Complete { NAMED_MAX } else { 0 };
    out.add("star_buckets", "S3 buckets.", count);
    let public = listed.iter().filter(|bucket| !bucket.public.is_empty()).count();
    out.add("star_buckets_public", "Buckets that allow something without a key.", public);
    let omitted = listed.len().saturating_sub(named);
    out.add("star_buckets_omitted", "Buckets that are public or have a quota, but have no series.", omitted);
    for Summary { name, public, quota, usage, .. } in listed.iter().take(named) {
        let quota = quota.unwrap_or_default();
        for (metric, help, value) in [
            (
                "star_bucket_public",
                "Whether a bucket allows something without a key.",
                Some(u64::from(!public.is_empty())),
            ),
            ("star_bucket_used_bytes", "The bytes that count for a bucket's quota.", usage.map(|usage| usage.bytes)),
            ("star_bucket_used_objects", "The objects and versions in a bucket.", usage.map(|usage| usage.objects)),
            ("star_bucket_quota_bytes", "A bucket's limit of bytes.", quota.bytes),
            ("star_bucket_quota_objects", "A bucket's limit of objects.", quota.objects),
        ] {
            if let Some(value) = value {
                out.add_with(metric, help, &[("bucket", name)], value);
            }
        }
    }
}
