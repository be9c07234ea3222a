//! `GetObjectAttributes`.

use super::{Call, call::Target, headers, multipart::PARTS_PER_PAGE};
use crate::{
    body::checksum::Checksum,
    error::{Code, Result},
    http::{Request, Response, xml::Element},
    policy::Action,
    store::Object,
};

pub(super) fn with_checksum(element: Element, checksum: Option<&Checksum>) -> Element {
    checksum.into_iter().fold(element, |element, checksum| element.field(checksum.algorithm.element(), &checksum.value))
}

pub(super) async fn get(call: &Call, target: &Target) -> Result<Response> {
    let action = Action::GetObjectAttributes.on_version(call.request.version_id()?);
    let attempt = call.attempt_on(target, action);
    // As in MinIO, a key's policy must allow this action beside the read.
    let check = if call.has_key_policy() { Call::check_limits_of } else { Call::check_not_denied };
    check(call, Some(&target.bucket), attempt.deferring())?;
    let object = call.find(target).await?.object;
    check(call, Some(&target.bucket), attempt.with_tags(&object.meta.labels.tags))?;
    let mut root = Element::new("GetObjectAttributesResponse");
    let wanted = call.request.joined("x-amz-object-attributes");
    for name in wanted.split(',').map(str::trim).collect::<std::collections::BTreeSet<_>>() {
        root = match name {
            "ETag" => root.field("ETag", &object.meta.etag),
            "ObjectSize" => root.field("ObjectSize", object.info.size),
            "StorageClass" => root.field("StorageClass", "STANDARD"),
            "ObjectParts" => root.with_all(parts(&call.request, &object)?),
            "Checksum" => root.with_all(object.meta.checksum.iter().map(|checksum| {
                with_checksum(Element::new("Checksum"), Some(checksum)).field("ChecksumType", checksum.kind())
            })),
            _ => return Err(Code::InvalidArgument.because(format!("x-amz-object-attributes cannot name {name:?}"))),
        };
    }
    let mut response = Response::xml(&root);
    response.headers.extend(headers::identify(&target.bucket, &object).headers);
    Ok(response)
}

fn parts(request: &Request, object: &Object) -> Result<Option<Element>> {
    let parts = object.parts();
    let limit = request.number_header("x-amz-max-parts")?.unwrap_or(PARTS_PER_PAGE).min(PARTS_PER_PAGE) as usize;
    let after = request.number_header("x-amz-part-number-marker")?.unwrap_or(0).min(parts.len() as u64) as usize;
    let end = parts.len().min(after + limit);
    let describe = |index: usize| {
        let checksum = object.meta.checksum.as_ref().zip(object.meta.part_checksums.get(index));
        let checksum = checksum.map(|(whole, value)| Checksum { algorithm: whole.algorithm, value: value.clone() });
        let part =
            Element::new("Part").field("PartNumber", index + 1).field("Size", parts[index].end - parts[index].start);
        with_checksum(part, checksum.as_ref())
    };
    let list = Element::new("ObjectParts")
        .field("PartsCount", parts.len())
        .field("PartNumberMarker", after)
        .field("NextPartNumberMarker", end)
        .field("MaxParts", limit)
        .field("IsTruncated", end < parts.len());
    Ok((!parts.is_empty()).then(|| list.with_all((after..end).map(describe))))
}
