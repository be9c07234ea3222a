//! `PutObject`, and the way of any stream into the store.

use star_client::{SpoolingWriter, Staged, WriteOptions};

use super::{Call, call::Target, headers, lifecycle};
use crate::{
    body::{Digests, Payload, Source, checksum::Algorithm},
    error::{Code, Result, ensure},
    http::Response,
    store::{Name, Object, ReceiptHasher},
};

/// The limit of one request's object or part.
pub(super) const BODY_BYTES_MAX: u64 = 5 << 30;
/// Amazon's SDKs send a random id in this header, and repeat it in all attempts of one call.
pub(super) const INVOCATION_ID: &str = "amz-sdk-invocation-id";

/// Hashes a stream and sends it to the servers. No key changes.
pub(super) struct Sink {
    writer: SpoolingWriter,
    digests: Digests,
    bytes: u64,
}

fn check_length(bytes: u64) -> Result<()> {
    ensure!(bytes <= BODY_BYTES_MAX, EntityTooLarge, "one request may write at most 5 GiB. Use a multipart upload");
    Ok(())
}

impl Sink {
    /// Begins a stream of at most `length` bytes.
    pub(super) fn new(call: &Call, name: &Name, length: Option<u64>, digests: Digests) -> Result<Self> {
        check_length(length.unwrap_or(0))?;
        let writer = call.store().cluster.client.writer(name.as_str(), WriteOptions::default());
        Ok(Self { writer: SpoolingWriter::new(writer, call.worker.shared.spool.clone(), length), digests, bytes: 0 })
    }

    /// Returns the number of bytes so far.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<u64> {
        self.bytes += bytes.len() as u64;
        check_length(self.bytes)?;
        self.digests.update(bytes);
        self.writer.append(bytes).await?;
        if bytes.len() >= 64 << 10 {
            // Hashing takes long, and other connections share this thread.
            tokio::task::yield_now().await;
        }
        Ok(self.bytes)
    }

    /// Verifies the digests, and records them in `object`.
    pub(super) async fn finish(self, trailer: &[(String, String)], object: &mut Object) -> Result<Staged> {
        (object.meta.etag, object.meta.checksum) = self.digests.finish(trailer)?;
        Ok(self.writer.stage().await?)
    }
}

/// Receives the request's body as the bytes of `object`.
pub(super) async fn receive(
    call: &Call,
    name: &Name,
    source: &mut Source,
    algorithm: Option<Algorithm>,
    mut receipt: Option<ReceiptHasher>,
    object: &mut Object,
) -> Result<Staged> {
    let request = &call.request;
    let has_body = request.header("content-length").or(request.header("transfer-encoding")).is_some();
    ensure!(has_body, MissingContentLength, "the request needs a Content-Length");
    let mut payload = Payload::new(request, &call.identity, source)?;
    let digests = Digests::of_request(request, !call.settings().fast_etags, algorithm)?;
    let mut sink = Sink::new(call, name, payload.length, digests)?;
    while let Some(bytes) = payload.next().await? {
        receipt.iter_mut().for_each(|receipt| receipt.update(&bytes));
        sink.write(&bytes).await?;
    }
    object.meta.receipt = receipt.map(ReceiptHasher::finish);
    sink.finish(&payload.finish()?, object).await
}

/// Begins the receipt of a write. An unconditional one needs none, because its retry succeeds anyway.
pub(super) fn begin_receipt(call: &Call, target: &Target, call_id: &str, object: &Object) -> Option<ReceiptHasher> {
    let conditions = target.preconditions(&call.request);
    (!conditions.is_empty()).then(|| ReceiptHasher::new(call_id, call.key_id(), &target.name, conditions, object))
}

/// Refuses a write beyond the quota before its body is sent. A retry needs no space, but only its body shows that it is one.
async fn check_quota(call: &Call, target: &Target, length: u64, receipt: Option<&ReceiptHasher>) -> Result<()> {
    let Target { bucket, name, .. } = target;
    let Err(error) = call.store().quotas().reserve_object(bucket, name, length).await else { return Ok(()) };
    let Some(receipt) = receipt.filter(|_| error.code == Code::QuotaExceeded) else { return Err(error) };
    call.store().objects().find_attempt(bucket, name, receipt.prefix()).await?.map(drop).ok_or(error)
}

pub(super) async fn object(call: &Call, target: &Target, source: &mut Source) -> Result<Response> {
    let mut object = headers::new_object(&call.request, &target.bucket, call.store().cluster.time().await?.reached_ms)?;
    call.authorize_labels(target, &object.meta.labels)?;
    let call_id = call.request.header(INVOCATION_ID).filter(|id| !id.is_empty());
    let receipt = call_id.and_then(|id| begin_receipt(call, target, id, &object));
    if target.bucket.quota.is_some() {
        let length = Payload::new(&call.request, &call.identity, source)?.length;
        Box::pin(check_quota(call, target, length.unwrap_or(0), receipt.as_ref())).await?;
    }
    let staged = receive(call, &target.name, source, None, receipt, &mut object).await?;
    call.store().objects().put(&target.name, &staged, &mut object, target.preconditions(&call.request)).await?;
    Ok(lifecycle::add_header(written(&object), call, target, &object))
}

/// Returns the response to the write of an object or a part.
pub(super) fn written(object: &Object) -> Response {
    let response = Response::default().with("etag", object.quoted_etag());
    headers::add_checksum(
        response.with_optional(headers::VERSION_ID, object.meta.version_id.as_ref()),
        object.meta.checksum.as_ref(),
    )
}

/// Proposes a version id, and returns a response that names it, for an operation whose headers may have to precede its result.
pub(super) fn announce(target: &Target, object: &mut Object, now_ms: u64) -> Response {
    object.meta.version_id = target.bucket.propose_version_id(now_ms);
    Response::default().with_optional(headers::VERSION_ID, object.meta.version_id.as_ref())
}
