//! An authenticated request, with what every operation needs.

use std::{cell::Cell, rc::Rc};

use star_core::security::Rights;

use crate::{
    Settings,
    auth::Identity,
    body::{Digests, Payload, Source},
    error::{Result, ensure},
    http::{Request, xml::Element},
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
    /// The memory for the request's XML document, and for what is made from it.
    pub(super) document_memory: Cell<Option<Reservation>>,
}

/// An object that the request may access, in a bucket that exists.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) bucket: Rc<Bucket>,
    pub(super) name: Name,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Right {
    /// To read at least one key under a prefix.
    List,
    Read,
    Write,
}

impl Call {
    pub(super) fn new(worker: &Rc<Worker>, request: Request, identity: Identity) -> Self {
        Self { worker: Rc::clone(worker), request, identity, document_memory: Cell::new(None) }
    }

    pub(super) fn store(&self) -> &Store {
        &self.worker.store
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.worker.shared.settings
    }

    pub(super) fn rights(&self) -> &Rights {
        &self.identity.key.rights
    }

    /// Checks a right on `bucket/key`, or on a prefix of that form.
    pub(super) fn require(&self, right: Right, name: &str) -> Result<()> {
        let (is_allowed, verb) = match right {
            Right::List => (!self.rights().readable_under(name).is_empty(), "read anything under"),
            Right::Read => (self.rights().may_read(name), "read"),
            Right::Write => (self.rights().may_write(name), "write"),
        };
        ensure!(
            is_allowed,
            AccessDenied,
            "the key {} may not {verb} {name:?}. `star keys list` shows its rights",
            self.identity.key.id
        );
        Ok(())
    }

    pub(super) fn bypasses_governance(&self) -> bool {
        self.rights().admin && self.request.is_true("x-amz-bypass-governance-retention")
    }

    pub(super) async fn target(&self, right: Right, bucket: &str, key: &str) -> Result<Target> {
        let name = Name::new(bucket, key)?;
        self.require(right, name.as_str())?;
        Ok(Target { bucket: self.store().bucket(bucket).await?, name })
    }

    /// Describes the version that the request names.
    pub(super) async fn find(&self, Target { bucket, name }: &Target) -> Result<Found> {
        self.store().find(bucket, name, self.request.version_id()?, None).await
    }

    /// Changes the settings of the request's bucket.
    pub(super) async fn configure(&self, change: impl Fn(&mut Bucket)) -> Result<()> {
        let change = |bucket: &mut Bucket| {
            change(bucket);
            Ok(())
        };
        self.store().update_bucket(&self.request.bucket, change).await.map(drop)
    }

    /// Reads the body as XML. An empty body is an empty element.
    pub(super) async fn read_xml(&self, source: &mut Source) -> Result<Element> {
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
        self.document_memory.set(Some(self.worker.shared.documents.reserve(memory).await?));
        loop {
            let bytes = payload.length.unwrap_or(document.len() as u64);
            ensure!(bytes <= XML_BYTES_MAX, MaxMessageLengthExceeded, "the XML exceeds {XML_BYTES_MAX} bytes");
            let Some(bytes) = payload.next().await? else { break };
            document.extend_from_slice(&bytes);
        }
        digests.update(&document);
        digests.finish(&payload.finish()?)?;
        if document.is_empty() { Ok(Element::new("the body")) } else { Element::parse(&document) }
    }
}
