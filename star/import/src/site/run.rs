//! Sends the requests of a plan through the gateway's own operations.

use std::collections::BTreeSet;

use bytes::Bytes;
use hyper::{Method, Request, StatusCode};
use star_s3::embedded::Service;

use super::{
    Plan, documents,
    field::Field,
    plan::{Operation, Step},
};
use crate::settings::{self, Document, Refusal};

/// The id of the caller. No key can have it, so a Deny for a key never refuses these requests.
const CALLER: &str = "star apply";

/// Sends a request with all rights. Returns the body of the response, or `None` for status 404.
pub(super) async fn request(
    service: &Service,
    method: Method,
    uri: &str,
    document: Option<&Document>,
) -> Result<Option<Bytes>, Refusal> {
    let head = Request::builder().method(method).uri(uri);
    settings::send(service, CALLER, head, document).await
}

/// The execution of a plan's changes of buckets. The caller changes the keys between its two parts.
#[derive(Debug)]
pub struct Run<'a> {
    plan: &'a Plan,
    /// The positions of the changes that are complete.
    pub done: BTreeSet<usize>,
    refused: Vec<&'a Step>,
}

impl<'a> Run<'a> {
    /// Prepares the execution.
    pub fn new(plan: &'a Plan) -> Self {
        Self { plan, done: BTreeSet::new(), refused: Vec::new() }
    }

    /// Creates and configures the buckets. `service` must know the plan's keys, so that a Deny can name a key before it exists.
    pub async fn before_keys(&mut self, service: &Service) -> Result<(), String> {
        let plan = self.plan;
        for step in &plan.before_keys {
            match self.execute(service, step).await {
                Err(refusal) if step.may_be_denied && refusal.status.is_client_error() => self.refused.push(step),
                result => result.map_err(|refusal| describe(step, &refusal))?,
            }
        }
        Ok(())
    }

    /// Lifts denies, and deletes buckets.
    pub async fn after_keys(&mut self, service: &Service) -> Result<(), String> {
        let plan = self.plan;
        for step in plan.after_keys.iter().chain(std::mem::take(&mut self.refused)) {
            self.execute(service, step).await.map_err(|refusal| describe(step, &refusal))?;
        }
        Ok(())
    }

    async fn execute(&mut self, service: &Service, step: &Step) -> Result<(), Refusal> {
        let (method, query, document) = match &step.operation {
            Operation::Create(region) => (Method::PUT, "", documents::to_document(Field::Region, region)),
            Operation::Delete => (Method::DELETE, "", None),
            Operation::Set(field, value) => {
                let document = documents::to_document(*field, value);
                let method = if document.is_some() { Method::PUT } else { Method::DELETE };
                (method, field.setting().map_or("", crate::Setting::subresource), document)
            }
        };
        let uri = format!("/{}?{query}", step.bucket);
        let response = request(service, method, uri.trim_end_matches('?'), document.as_ref()).await?;
        if response.is_none() && !matches!(step.operation, Operation::Delete) {
            return Err(Refusal { status: StatusCode::NOT_FOUND, message: "it was deleted meanwhile".to_owned() });
        }
        self.done.extend(&step.completes);
        Ok(())
    }
}

fn describe(step: &Step, refusal: &Refusal) -> String {
    let what = match &step.operation {
        Operation::Create(_) => "create".to_owned(),
        Operation::Set(field, _) => format!("set {} of", field.name()),
        Operation::Delete => "delete".to_owned(),
    };
    format!("cannot {what} the bucket {}: {}", step.bucket, refusal.message)
}
