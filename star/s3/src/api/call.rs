//! A request whose caller is known, with what every operation needs.

use std::{cell::Cell, rc::Rc};

use super::{elements, operation};
use crate::{
    Settings,
    access_log::Record,
    auth::Identity,
    body::{Digests, Payload, Source},
    error::{Result, ensure},
    http::{Request, conditions::Preconditions, xml::Element},
    policy::Action,
    server::{Reservation, Worker},
    store::{Bucket, Found, Name, Store},
};

const XML_BYTES_MAX: u64 = 4 << 20;

/// The memory for each byte of a document: itself, its tree, and the response.
const XML_MEMORY_FACTOR: u64 = 8;
/// The deletes in flight of a `DeleteObjects` take more, up to a bound.
const DELETES_MEMORY_FACTOR: u64 = 256;
const DELETES_MEMORY_MAX: u64 = 1 << 20;

pub(super) struct Call {
    pub(super) worker: Rc<Worker>,
    pub(super) request: Request,
    pub(super) identity: Identity,
    pub(super) record: Record,
    /// The memory for the request's XML document, and for what is made from it.
    pub(super) document_memory: Cell<Option<Reservation>>,
}

/// An object that the request may access, in a bucket that exists.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) bucket: Rc<Bucket>,
    pub(super) name: Name,
    pub(super) action: Action,
    /// The version that the request names.
    pub(super) version_id: Option<String>,
    /// Whether the decision needs a version's ACL, tags or lock. [`Call::open`], [`Call::change_labels`] or
    /// [`Call::authorize_labels`] then makes it.
    pub(super) is_deferred: bool,
    /// Whether the request may write the object only if there is none.
    pub(super) is_add_only: bool,
}

impl Target {
    /// Returns the conditions of a request that writes it.
    pub(super) fn preconditions<'a>(&self, request: &'a Request) -> Preconditions<'a> {
        Preconditions::of(request, self.is_add_only)
    }
}

impl Call {
    pub(super) fn new(worker: &Rc<Worker>, request: Request, identity: Identity, record: Record) -> Self {
        Self { worker: Rc::clone(worker), request, identity, record, document_memory: Cell::new(None) }
    }

    pub(super) fn store(&self) -> &Store {
        &self.worker.store
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.worker.shared.settings
    }

    /// Describes the version that the request names.
    pub(super) async fn find(&self, target: &Target) -> Result<Found> {
        self.open(target, self.request.version_id()?, None).await
    }

    /// Changes the settings of the request's bucket.
    pub(super) async fn configure(&self, change: impl Fn(&mut Bucket)) -> Result<()> {
        self.store().configure_bucket(&self.request.bucket, change).await
    }

    /// Reads the body as XML, and refuses elements that the operation would not apply. An empty body is an empty element.
    pub(super) async fn read_xml(&self, source: &mut Source) -> Result<Element> {
        let document = self.read_document(source).await?;
        let root = if document.is_empty() { Element::new("the body") } else { Element::parse(&document)? };
        elements::check(operation::name(&self.request), &root).map(|()| root)
    }

    pub(super) async fn read_document(&self, source: &mut Source) -> Result<Vec<u8>> {
        // The checksum of a completion is that of the object.
        let mut digests = match self.request.parameter("uploadId") {
            Some(_) => Digests::new(false, None).expect_md5(&self.request)?,
            None => Digests::of_request(&self.request, false, None)?,
        };
        let mut payload = Payload::new(&self.request, &self.identity, source)?;
        let mut document = Vec::new();
        let length = payload.length.unwrap_or(XML_BYTES_MAX).min(XML_BYTES_MAX);
        let deletes =
            self.request.parameter("delete").map(|_| (length * DELETES_MEMORY_FACTOR).min(DELETES_MEMORY_MAX));
        let memory = length * XML_MEMORY_FACTOR + deletes.unwrap_or(0);
        let shared = &self.worker.shared;
        let budget = if self.identity.key.is_some() { &shared.documents } else { &shared.anonymous };
        self.document_memory.set(Some(budget.reserve(memory).await?));
        loop {
            let bytes = payload.length.unwrap_or(document.len() as u64);
            ensure!(bytes <= XML_BYTES_MAX, MaxMessageLengthExceeded, "the body exceeds {XML_BYTES_MAX} bytes");
            let Some(bytes) = payload.next().await? else { break };
            document.extend_from_slice(&bytes);
        }
        digests.update(&document);
        digests.finish(&payload.finish()?)?;
        Ok(document)
    }
}
