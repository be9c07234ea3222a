//! Multipart uploads, up to their completion.

use super::{Call, acl::owner, attributes::with_checksum, call::Target, headers, put};
use crate::{
    body::{
        Source,
        checksum::{Algorithm, Method, kind},
    },
    error::{Code, Result, ensure},
    http::{Response, text::iso_time, xml::Element},
    store::{Object, Part, Upload},
};

pub(super) const PARTS_PER_PAGE: u64 = 1000;

pub(super) fn upload_id(call: &Call) -> &str {
    call.request.parameter("uploadId").unwrap_or_default()
}

pub(super) async fn create(call: &Call, target: &Target) -> Result<Response> {
    let Target { bucket, name, .. } = target;
    let algorithm = call.request.header("x-amz-checksum-algorithm").map(Algorithm::parse).transpose()?;
    let checksum = match (algorithm, call.request.header("x-amz-checksum-type")) {
        (None, None) => None,
        (Some(algorithm), None) => Some(Method { algorithm, is_full: algorithm == Algorithm::Crc64Nvme }),
        (Some(algorithm), Some("FULL_OBJECT")) if algorithm.crc().is_some() => {
            Some(Method { algorithm, is_full: true })
        }
        (Some(algorithm), Some("COMPOSITE")) if algorithm != Algorithm::Crc64Nvme => {
            Some(Method { algorithm, is_full: false })
        }
        _ => return Err(Code::InvalidRequest.because("the checksum's type does not suit its algorithm")),
    };
    let object = headers::new_object(&call.request, bucket, call.store().cluster.time().await?.reached_ms)?;
    call.authorize_labels(target, &object.meta.labels)?;
    call.store().quotas().reserve_object(bucket, name, 0).await?;
    let id = call.store().uploads().create(name, object, checksum, call.key_id()).await?;
    let result = Element::new("InitiateMultipartUploadResult").field("Bucket", name.bucket()).field("Key", name.key());
    Ok(Response::xml(&result.field("UploadId", id))
        .with_optional("x-amz-checksum-algorithm", algorithm.map(Algorithm::name))
        .with_optional("x-amz-checksum-type", checksum.map(|method| kind(method.is_full))))
}

pub(super) async fn upload_and_number(call: &Call, target: &Target) -> Result<(Upload, u64)> {
    let number = call.request.number_parameter("partNumber")?.unwrap_or(0);
    ensure!((1..=Part::NUMBER_MAX).contains(&number), InvalidArgument, "partNumber must be 1 to {}", Part::NUMBER_MAX);
    Ok((call.store().uploads().unfinished(&target.name, upload_id(call)).await?, number))
}

pub(super) async fn put_part(call: &Call, target: &Target, source: &mut Source) -> Result<Response> {
    let (upload, number) = upload_and_number(call, target).await?;
    let mut part = Object::default();
    let algorithm = upload.checksum.map(|method| method.algorithm);
    let staged = put::receive(call, &target.name, source, algorithm, None, &mut part).await?;
    call.store().uploads().put_part(&target.name, (&upload, number), &staged, &mut part).await?;
    Ok(put::written(&part))
}

pub(super) async fn abort(call: &Call, target: &Target) -> Result<Response> {
    call.store().uploads().abort(&target.name, upload_id(call)).await.map(|()| Response::no_content())
}

pub(super) async fn list_parts(call: &Call, Target { bucket, name, .. }: &Target) -> Result<Response> {
    let after = call.request.number_parameter("part-number-marker")?.unwrap_or(0);
    let limit = call.request.number_parameter("max-parts")?.unwrap_or(PARTS_PER_PAGE).min(PARTS_PER_PAGE) as usize;
    let upload = call.store().uploads().unfinished(name, upload_id(call)).await?;
    let mut parts = call.store().uploads().parts(name, &upload).await?;
    parts.retain(|part| part.number > after);
    let is_truncated = limit > 0 && parts.len() > limit;
    parts.truncate(limit);
    let describe = |Part { number, object, .. }: &Part| {
        let part = Element::new("Part")
            .field("PartNumber", number)
            .field("LastModified", iso_time(object.modified_ms(bucket)));
        with_checksum(
            part.field("ETag", object.quoted_etag()).field("Size", object.info.size),
            object.meta.checksum.as_ref(),
        )
    };
    let result = Element::new("ListPartsResult")
        .field("Bucket", name.bucket())
        .field("Key", name.key())
        .field("UploadId", &upload.id)
        .with_all([owner("Initiator"), owner("Owner")])
        .field("StorageClass", "STANDARD")
        .optional("ChecksumAlgorithm", upload.checksum.map(|method| method.algorithm.name()))
        .optional("ChecksumType", upload.checksum.map(|method| kind(method.is_full)))
        .field("PartNumberMarker", after)
        .field("NextPartNumberMarker", parts.last().map_or(0, |part| part.number))
        .field("MaxParts", limit)
        .field("IsTruncated", is_truncated);
    Ok(Response::xml(&result.with_all(parts.iter().map(describe))))
}
