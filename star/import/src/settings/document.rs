//! The value of a setting, and its way into Star through the gateway's own operations.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Full};
use hyper::{Method, Request, StatusCode, http::request::Builder};
use star_core::security::{Rights, Secret};
use star_s3::{AccessKey, embedded::Service, import::Element};

use super::Setting;
use crate::{Failure, Result, SourceError, acl, bucket::BucketImport};

#[derive(Debug)]
pub(crate) enum Document {
    Xml(Element),
    Policy(String),
    CannedAcl(&'static str),
}

impl Document {
    /// Returns `None` for a document that sets nothing. `key_id` is that of the key that has read it.
    pub(crate) fn parse(setting: Setting, body: &[u8], key_id: &str) -> Result<Option<Self>, SourceError> {
        let text = String::from_utf8_lossy(body);
        if text.trim().is_empty() {
            return Ok(None);
        }
        if setting == Setting::Policy && !text.trim_start().starts_with('<') {
            return Ok(Some(Self::Policy(text.into_owned())));
        }
        let mut root = crate::source::parse_xml(body)?;
        // A server may ignore a parameter that it does not know, and list the bucket.
        if root.name == "ListBucketResult" {
            return Ok(None);
        }
        root.name = setting.root().into();
        match setting {
            Setting::Acl => {
                return Ok(acl::canned(&root, key_id).filter(|name| *name != acl::PRIVATE).map(Self::CannedAcl));
            }
            Setting::Versioning => {
                root.children.retain(|it| it.name == "Status" && ["Enabled", "Suspended"].contains(&it.text.as_str()));
            }
            Setting::ObjectLock if root.text_of("ObjectLockEnabled") != Some("Enabled") => return Ok(None),
            Setting::Tags => root.children.retain(|set| !set.children.is_empty()),
            // SeaweedFS sends an empty value.
            Setting::Ownership => root.children.retain(|rule| rule.children.iter().any(|it| !it.text.is_empty())),
            Setting::Quota => root.children.retain(|child| child.name != "Usage"),
            _ => {}
        }
        Ok((!root.children.is_empty()).then_some(Self::Xml(root)))
    }

    pub(super) fn quota(bytes: u64) -> Self {
        let document = format!("<Quota><Bytes>{bytes}</Bytes></Quota>");
        Self::Xml(Element::parse(document.as_bytes()).expect("the document is valid XML"))
    }

    /// Returns whether it has ownership controls that disable ACLs.
    pub(super) fn disables_acls(&self) -> bool {
        let Self::Xml(controls) = self else { return false };
        controls.child("Rule").and_then(|rule| rule.text_of("ObjectOwnership")) == Some("BucketOwnerEnforced")
    }

    /// Returns a text that does not depend on the order of elements, which servers change.
    pub(super) fn canonical(&self) -> String {
        match self {
            Self::Xml(root) => canonical_xml(root),
            Self::Policy(text) => {
                super::policy::parse_json(text).map_or_else(|_| text.clone(), |it| canonical_json(&it))
            }
            Self::CannedAcl(name) => (*name).to_owned(),
        }
    }
}

fn sorted(items: impl Iterator<Item = String>) -> String {
    let mut items: Vec<_> = items.collect();
    items.sort();
    items.join(",")
}

fn canonical_xml(element: &Element) -> String {
    let children = element.children.iter().map(canonical_xml);
    // The first CORS rule that matches applies.
    let children = if element.name == Setting::Cors.root() { children.collect() } else { sorted(children) };
    format!("{}({:?}{children})", element.name, element.text)
}

pub(crate) fn canonical_json(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::Array(items) => format!("[{}]", sorted(items.iter().map(canonical_json))),
        serde_json::Value::Object(fields) => {
            format!("{{{}}}", sorted(fields.iter().map(|(name, value)| format!("{name:?}:{}", canonical_json(value)))))
        }
        _ => value.to_string(),
    }
}

pub(super) async fn read_star(bucket: &BucketImport<'_>, setting: Setting) -> Result<Option<Document>> {
    match call_star(bucket, Method::GET, setting, None).await? {
        Some(body) => Ok(Document::parse(setting, &body, "")?),
        None => Ok(None),
    }
}

/// Sets a setting, or removes it.
pub(super) async fn write_star(bucket: &BucketImport<'_>, setting: Setting, document: Option<&Document>) -> Result<()> {
    let private = Document::CannedAcl(acl::PRIVATE);
    let document = document.or((setting == Setting::Acl).then_some(&private));
    let method = if document.is_some() { Method::PUT } else { Method::DELETE };
    let response = call_star(bucket, method, setting, document).await?;
    response.map(drop).ok_or_else(|| Failure::Refused("the bucket was deleted".to_owned()))
}

/// Returns the body of the response, or `None` for status 404.
async fn call_star(
    bucket: &BucketImport<'_>,
    method: Method,
    setting: Setting,
    document: Option<&Document>,
) -> Result<Option<Bytes>> {
    let head = Request::builder().method(method).uri(format!("/{}?{}", bucket.name, setting.subresource()));
    send(&bucket.import.service, "import", head, document).await.map_err(|refusal| Failure::Refused(refusal.message))
}

/// The error response to a request.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

/// Sends a request as an admin key with this id. Returns the body of the response, or `None` for status 404.
pub(crate) async fn send(
    service: &Service,
    key_id: &str,
    mut head: Builder,
    document: Option<&Document>,
) -> Result<Option<Bytes>, Refusal> {
    let body = match document {
        Some(Document::Xml(root)) => root.to_document(),
        Some(Document::Policy(text)) => text.clone(),
        Some(Document::CannedAcl(name)) => {
            head = head.header("x-amz-acl", *name);
            String::new()
        }
        None => String::new(),
    };
    let failed = |message| Refusal { status: StatusCode::INTERNAL_SERVER_ERROR, message };
    let request = head.body(Either::Right(Full::new(body.into()))).map_err(|error| failed(error.to_string()))?;
    let rights = Rights { admin: true, ..Rights::default() };
    let caller = Arc::new(AccessKey::new(key_id.to_owned(), Secret::new(""), rights));
    let (head, body) = Box::pin(service.respond(caller, request)).await.into_parts();
    let body = body.collect().await.map_err(|error| failed(error.to_string()))?.to_bytes();
    match head.status {
        StatusCode::NOT_FOUND => Ok(None),
        status if status.is_success() => Ok(Some(body)),
        status => {
            let error = Element::parse(&body).unwrap_or_default();
            Err(Refusal { status, message: error.text_of("Message").unwrap_or(status.as_str()).to_owned() })
        }
    }
}
