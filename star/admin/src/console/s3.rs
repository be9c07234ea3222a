//! Passes the console's S3 requests to the gateway, which applies all rights, policies, locks and quotas.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Either};
use hyper::{Method, body::Body};
use serde_json::{Map, Value, json};
use star_s3::S3Error;

use super::{
    Error, Request, Response,
    gateway::{Session, s3_request, target},
    http,
};

/// The headers that are passed on, besides those that begin with `x-amz-`.
const FORWARDED: [&str; 4] = ["content-type", "if-match", "if-none-match", "transfer-encoding"];

/// Responds with S3's status, entity tag and body. Other headers come from the object, so the browser must not get them.
pub(super) async fn forward(session: &Session, request: &mut Request) -> Result<Response, Error> {
    let target = target(request)?;
    let method = request.head.method.clone();
    if method == Method::POST && request.parameter("key").is_none() && !target.ends_with("?delete=") {
        // A form's upload has a signature of its own, and would not be the caller's.
        return Err(Error::bad_request("the console's only POST to a bucket is ?delete="));
    }
    let mut forwarded =
        s3_request(method, &target, request.take_body().map_or(Either::Right("".into()), Either::Left))?;
    for (name, value) in &request.head.headers {
        if name.as_str().starts_with("x-amz-") || FORWARDED.contains(&name.as_str()) {
            forwarded.headers_mut().append(name, value.clone());
        }
    }
    Ok(as_attachment(Box::pin(session.service.respond(Arc::clone(&session.key), forwarded)).await))
}

/// Responds with the headers of `HeadObject` as JSON, or with S3's error.
pub(super) async fn head(session: &Session, request: &Request) -> Result<Response, Error> {
    let response = session.send(Method::HEAD, &target(request)?).await?;
    if !response.status().is_success() {
        return Ok(as_attachment(response));
    }
    let headers = response.headers().iter();
    let headers = headers.map(|(name, value)| (name.to_string(), json!(String::from_utf8_lossy(value.as_bytes()))));
    Ok(http::json(&Value::Object(headers.collect::<Map<_, _>>())))
}

fn as_attachment(response: hyper::Response<impl Body<Data = Bytes, Error = S3Error> + 'static>) -> Response {
    let (head, body) = response.into_parts();
    let mut response = http::attachment("response", body.into_data_stream());
    *response.status_mut() = head.status;
    if let Some(etag) = head.headers.get("etag") {
        response.headers_mut().insert("x-star-etag", etag.clone());
    }
    response
}

/// Returns a successful response, and turns any other into an error with S3's message.
pub(super) async fn successful<B: Body>(response: hyper::Response<B>) -> Result<hyper::Response<B>, Error> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let document = response.into_body().collect().await.map_or_default(|body| body.to_bytes());
    let document = String::from_utf8_lossy(&document);
    let message = document.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    let message = message.map_or("the gateway refused the request", |(message, _)| message);
    let entities = [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&amp;", "&")];
    Err(Error::new(
        status,
        entities.iter().fold(message.to_owned(), |text, (entity, plain)| text.replace(entity, plain)),
    ))
}
