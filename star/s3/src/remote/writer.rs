//! The requests that change something at another server.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use hyper::Method;

use super::{Client, DEFAULT_REGION, Element, Request, RequestError, Result, header};

/// A body with its MD5 hash, which the signature covers in place of the body. Buckets with object lock demand that hash.
#[derive(Clone)]
pub struct Content {
    bytes: Bytes,
    md5: String,
}

impl Content {
    /// Hashes the bytes, which is better done outside the client's thread.
    pub fn new(bytes: Bytes) -> Self {
        Self { md5: STANDARD.encode(fast_md5::digest(&bytes)), bytes }
    }
}

/// A client that can also write.
pub struct Writer {
    /// The client that sends the requests.
    pub client: Client,
}

impl Writer {
    /// Writes an object. An earlier attempt may have written it although this fails.
    pub async fn put(&self, bucket: &str, key: &str, content: Content) -> Result<()> {
        let request = with_content(Request::object(bucket, key), &content);
        let mut response = self.client.exchange(&Method::PUT, &request, &content.bytes).await?;
        if header(&response.headers, "etag").is_empty() {
            return Err(RequestError::Invalid("it confirms a write without an ETag".to_owned()));
        }
        // The connection can be used again once the body is read.
        response.read_all().await.ok();
        Ok(())
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&self, bucket: &str, key: &str) -> Result<()> {
        match self.client.exchange(&Method::DELETE, &Request::object(bucket, key), &Bytes::new()).await {
            Err(error) if error.refusal() != (404, "NoSuchKey") => Err(error),
            _ => Ok(()),
        }
    }

    /// Creates a bucket, unless the key's owner has it already.
    pub async fn create_bucket(&self, bucket: &str) -> Result<()> {
        let region = self.client.region_of(bucket);
        // Amazon demands the region. Other servers may refuse a name that they accept in signatures.
        let content = Content::new(if self.client.endpoint.is_amazon() && region != DEFAULT_REGION {
            Element::new("CreateBucketConfiguration").field("LocationConstraint", region).to_document().into()
        } else {
            Bytes::new()
        });
        match self.client.exchange(&Method::PUT, &with_content(Request::get(bucket), &content), &content.bytes).await {
            Err(error) if error.refusal() != (409, "BucketAlreadyOwnedByYou") => Err(error),
            _ => Ok(()),
        }
    }
}

fn with_content<'a>(request: Request<'a>, content: &Content) -> Request<'a> {
    request.header("content-length", content.bytes.len().to_string()).header("content-md5", &content.md5)
}
