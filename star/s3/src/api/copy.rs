//! `CopyObject` and `UploadPartCopy`.

use std::rc::Rc;

use star_client::{ByteRange, Staged};

use super::{
    Call,
    call::Target,
    get::with_checksum,
    headers, multipart,
    put::{self, Sink},
};
use crate::{
    body::{Digests, checksum::Algorithm},
    error::{Code, Result, ensure},
    http::{
        Response,
        conditions::{is_modified, parse_closed_range},
        text::{decode, iso_time},
        xml::Element,
    },
    policy::Action,
    store::{Cause, Found, Name, Object},
};

pub(super) const SOURCE: &str = "x-amz-copy-source";

/// The headers that a copy's receipt has in place of a body.
const RECEIPT_HEADERS: [&str; 8] = [
    SOURCE,
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-unmodified-since",
    "x-amz-metadata-directive",
    "x-amz-tagging-directive",
    "x-amz-checksum-algorithm",
];

/// Where a copy comes from.
struct Origin<'a> {
    target: Target,
    version_id: Option<&'a str>,
}

async fn open(call: &Call, range: ByteRange) -> Result<(Found, Origin<'_>)> {
    let text = call.request.header(SOURCE).unwrap_or_default();
    let (path, version_id) = text.rsplit_once("?versionId=").map_or((text, None), |(path, id)| (path, Some(id)));
    let path = decode(path)?;
    let parts = path.strip_prefix('/').unwrap_or(&path).split_once('/');
    let (bucket, key) = parts.ok_or_else(|| Code::InvalidArgument.because(format!("{SOURCE} must be BUCKET/KEY")))?;
    let key = call.request.stored_key(key);
    let target = call.target_version(Action::GetObject, bucket, &key, version_id).await?;
    let mut found = call.open(&target, version_id, Some(range)).await?;
    found.reader.iter_mut().for_each(|reader| reader.unpin());
    let holds =
        is_modified(&call.request, "x-amz-copy-source-", &found.object.meta.etag, found.object.info.modified_ms)?;
    ensure!(holds, PreconditionFailed, "the source does not meet the request's conditions");
    Ok((found, Origin { target, version_id }))
}

async fn transfer(
    call: &Call,
    source: &mut Found,
    name: &Name,
    algorithm: Option<Algorithm>,
    copy: &mut Object,
) -> Result<Staged> {
    let mut reader = source.reader.take().expect("the source was opened with a range");
    let length = reader.range().end - reader.range().start;
    let digests = Digests::new(!call.settings().fast_etags, algorithm);
    let mut sink = Sink::new(call, name, Some(length), digests)?;
    while let Some(bytes) = reader.next_bytes().await? {
        sink.write(&bytes).await?;
    }
    sink.finish(&[], copy).await
}

fn result(root: &'static str, source_version_id: Option<&str>, copy: &Object) -> Response {
    let root = Element::new(root)
        .optional("LastModified", copy.info.modified_ms.map(iso_time))
        .field("ETag", copy.quoted_etag());
    Response::xml(&with_checksum(root, copy.meta.checksum.as_ref()))
        .with_optional("x-amz-copy-source-version-id", source_version_id)
        .with_optional(headers::VERSION_ID, copy.meta.version_id.as_ref())
}

/// Returns the receipt of a conditional copy. It covers only the request, because the source may change between attempts.
fn receipt(call: &Call, target: &Target, requested: &Object) -> Option<String> {
    let request = &call.request;
    let call_id = request.header(put::INVOCATION_ID).filter(|id| !id.is_empty())?;
    let mut receipt = put::begin_receipt(call, target, call_id, requested)?;
    for name in RECEIPT_HEADERS {
        receipt.update(request.header(name).unwrap_or_default().as_bytes());
        receipt.update(b"\n");
    }
    Some(receipt.finish())
}

/// Opens the source, and completes the description of `copy`. Also returns the algorithm of the copy's checksum.
async fn prepare(call: &Call, target: &Target, copy: &mut Object) -> Result<(Found, Option<Algorithm>)> {
    let request = &call.request;
    let replaces = |header| match request.header(header) {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(_) => Err(Code::InvalidArgument.because(format!("{header} must be COPY or REPLACE"))),
    };
    let algorithm = request.header("x-amz-checksum-algorithm").map(Algorithm::parse).transpose()?;
    let (source, origin) = open(call, (..).into()).await?;
    let Object { info, meta } = source.object.clone();
    if !replaces("x-amz-metadata-directive")? {
        let changes = origin.target.name != target.name
            || origin.version_id.is_some()
            || algorithm.is_some()
            || request.header("x-amz-storage-class").is_some();
        ensure!(changes, InvalidRequest, "a copy of an object to itself must replace its metadata");
        copy.info.attributes = info.attributes;
        copy.meta.headers = meta.headers;
    }
    if !replaces("x-amz-tagging-directive")? {
        if !meta.labels.tags.is_empty() {
            call.authorize_copy_of_tags(&origin.target, &meta.labels.tags)?;
        }
        copy.meta.labels.tags = meta.labels.tags;
    }
    call.authorize_labels(target, &copy.meta.labels)?;
    call.store().quotas().reserve_object(&target.bucket, &target.name, info.size).await?;
    copy.info.encoding = info.encoding;
    copy.check_size()?;
    Ok((source, algorithm.or(meta.checksum.map(|checksum| checksum.algorithm))))
}

pub(super) async fn object(call: &Rc<Call>, target: &Target) -> Result<Response> {
    let mut copy = headers::new_object(&call.request, &target.bucket, call.store().cluster.time().await?.reached_ms)?;
    copy.meta.cause = Cause::Copy;
    copy.meta.receipt = receipt(call, target, &copy);
    let prepared = Box::pin(prepare(call, target, &mut copy)).await;
    // An earlier attempt may be why that has failed: it may have filled the quota, or replaced its own source.
    if let Some(receipt) = &copy.meta.receipt
        && let Some(earlier) =
            Box::pin(call.store().objects().find_attempt(&target.bucket, &target.name, receipt)).await?
    {
        return Ok(result("CopyObjectResult", None, &earlier));
    }
    let (mut source, algorithm) = prepared?;
    let early = put::announce(target, &mut copy, call.store().cluster.time().await?.now_ms);
    let call = Rc::clone(call);
    let target = target.clone();
    let work = async move {
        let staged = transfer(&call, &mut source, &target.name, algorithm, &mut copy).await?;
        let etag = copy.meta.etag.clone();
        call.store().objects().put(&target.name, &staged, &mut copy, target.preconditions(&call.request)).await?;
        // A concurrent attempt may have copied another version of the source.
        let source_version_id = source.object.meta.version_id.as_deref().filter(|_| copy.meta.etag == etag);
        Ok(result("CopyObjectResult", source_version_id, &copy))
    };
    early.keep_alive_during(work).await
}

pub(super) async fn part(call: &Rc<Call>, target: &Target) -> Result<Response> {
    let (upload, number) = multipart::upload_and_number(call, target).await?;
    let parse = |text| {
        parse_closed_range(text)
            .ok_or_else(|| Code::InvalidArgument.because("the source's range must be bytes=FIRST-LAST"))
    };
    let range = call.request.header("x-amz-copy-source-range").map(parse).transpose()?;
    let (mut source, _) = open(call, range.clone().map_or((..).into(), Into::into)).await?;
    let size = source.object.info.size;
    ensure!(
        range.is_none_or(|range| *range.end() < size),
        InvalidRange,
        "the range is outside the source's {size} bytes"
    );
    let call = Rc::clone(call);
    let name = target.name.clone();
    let mut part = Object::default();
    let work = async move {
        let staged =
            transfer(&call, &mut source, &name, upload.checksum.map(|method| method.algorithm), &mut part).await?;
        call.store().uploads().put_part(&name, (&upload, number), &staged, &mut part).await?;
        Ok(result("CopyPartResult", source.object.meta.version_id.as_deref(), &part))
    };
    Response::default().keep_alive_during(work).await
}
