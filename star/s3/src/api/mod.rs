//! S3's operations. [`respond`] authenticates a request, `routes` and `access` authorize it, and one module for each subject carries it out.

mod access;
mod acl;
mod attributes;
mod buckets;
mod call;
mod complete;
mod copy;
pub(crate) mod cors;
mod delete;
mod get;
mod headers;
pub(crate) mod health;
mod lifecycle;
mod list;
mod lock;
mod multipart;
mod policy;
mod post;
mod public_access;
mod put;
mod quota;
pub(crate) mod rollback;
mod routes;
mod sts;
mod tagging;
mod unsupported;

use std::rc::Rc;

use futures_util::{StreamExt, TryStreamExt};
use hyper::Method;
use star_core::{Clock, session::random_number};
use tracing::{debug, warn};

use self::call::Call;
pub(crate) use self::routes::SUBRESOURCES;
use crate::{
    auth::{self, Identity},
    body::{RequestBody, Source},
    error::{Code, Result},
    http::{Request, Response},
    server::{Worker, metrics},
};

/// The length of a page, and what each entry takes while the page is built.
const LISTED_ENTRIES_MAX: u64 = 1000;
const LISTED_ENTRY_BYTES: u64 = 8 << 10;

/// Responds to a request. With a `caller`, it needs no signature.
pub(crate) async fn respond(
    worker: Rc<Worker>,
    request: hyper::Request<RequestBody>,
    caller: Option<Identity>,
) -> Response {
    let (head, incoming) = request.into_parts();
    let settings = &worker.shared.settings;
    let mut source = Source::new(incoming, &head.headers, settings.idle_timeout);
    let id = format!("{:016X}", random_number());
    let method = head.method.clone();
    let uri = head.uri.clone();
    let mut cors_headers = hyper::HeaderMap::new();
    let start = Clock.now();
    let mut operation = metrics::OTHER;
    let mut code = None;
    let mut is_for_sts = false;
    let handle = async {
        let mut request = Request::new(head, &settings.domains)?;
        request.is_secure |= settings.tls.is_some() || caller.is_some();
        if request.method == Method::OPTIONS {
            return Box::pin(cors::preflight(&worker, &request)).await;
        }
        if let Some(probe) = health::Probe::of(&request).filter(|_| caller.is_none()) {
            return Box::pin(probe.respond(&worker)).await;
        }
        operation = metrics::operation(&request);
        if request.header("origin").is_some() {
            cors_headers = Box::pin(cors::headers(&worker, &request)).await;
        }
        is_for_sts = request.is_for_sts();
        if is_for_sts {
            return Box::pin(sts::respond(&worker, request, &mut source)).await;
        }
        authenticate_and_route(&worker, request, caller, &mut source).await
    };
    // The query is never logged, because it may contain a signature.
    let mut response = handle.await.unwrap_or_else(|error| {
        if [Code::InternalError, Code::SlowDown].contains(&error.code) {
            warn!(id, %method, path = uri.path(), %error, "a request failed");
        }
        code = Some(error.code);
        if is_for_sts { sts::error(&error, &id) } else { Response::error(&error, &id) }
    });
    worker.record(|metrics| {
        let totals = metrics.operations.entry(operation).or_default();
        totals.latency.record(start, Clock.now(), 1);
        totals.received_bytes += source.received_bytes;
        match code {
            Some(code) => totals.count_errors(&format!("{code:?}"), 1),
            None => totals.sent_bytes += response.body.first.len() as u64,
        }
    });
    response.body.rest = response.body.rest.map(|rest| {
        let count =
            move |bytes| worker.record(|metrics| metrics.operations.entry(operation).or_default().sent_bytes += bytes);
        rest.inspect_ok(move |bytes| count(bytes.len() as u64)).boxed_local()
    });
    debug!(id, %method, path = uri.path(), status = response.status.as_u16(), "responded");
    response.headers.extend(cors_headers);
    response.with("x-amz-request-id", id).with_optional("connection", (!source.finish()).then_some("close"))
}

async fn authenticate_and_route(
    worker: &Rc<Worker>,
    mut request: Request,
    caller: Option<Identity>,
    source: &mut Source,
) -> Result<Response> {
    if request.method == Method::POST
        && !request.bucket.is_empty()
        && request.key.is_empty()
        && request.query.is_empty()
    {
        return Box::pin(post::upload(worker, request, source)).await;
    }
    let identity = match caller {
        Some(identity) => identity,
        None => worker.shared.keys.with_current(|keys| auth::authenticate(&mut request, keys, Clock.unix_ms())).await?,
    };
    let budget = if identity.key.is_some() { &worker.shared.buffers } else { &worker.shared.anonymous };
    let memory = match listed_entries(&request) {
        Some(entries) => Some(Box::pin(budget.reserve(entries * LISTED_ENTRY_BYTES)).await?),
        None => None,
    };
    let mut response = routes::route(&Rc::new(Call::new(worker, request, identity)), source).await?;
    if let Some(memory) = memory {
        response.body.first = memory.shrink_to(response.body.first);
    }
    Ok(response)
}

/// Returns the most entries that a listing of objects, versions, uploads or parts may have. `None` for any other request.
fn listed_entries(request: &Request) -> Option<u64> {
    let is_of_bucket = request.key.is_empty() && !request.bucket.is_empty();
    let is_listing = request.method == Method::GET
        && (request.parameter("uploadId").is_some()
            || is_of_bucket
                && (request.parameter("uploads").is_some() || metrics::operation(request) == "ListObjects"));
    let limit = || {
        ["max-keys", "max-uploads", "max-parts"]
            .into_iter()
            .filter_map(|name| request.parameter(name)?.parse().ok())
            .max()
    };
    is_listing.then(|| limit().unwrap_or(LISTED_ENTRIES_MAX).min(LISTED_ENTRIES_MAX))
}
