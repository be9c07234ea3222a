//! Lists, describes, uploads and deletes objects outside buckets. A change of one names the version that the user saw, so it never destroys a newer one.

use std::sync::LazyLock;

use hyper::StatusCode;
use serde_json::{Value, json};
use star_client::{CasOutcome, Condition, ObjectInfo, Spool, SpoolingWriter, StarClient, Version, WriteOptions};

use super::{Error, Request};

const PAGE_ENTRIES: u32 = 200;
const PREVIEW_BYTES: u64 = 4096;

static SPOOL: LazyLock<Spool> = LazyLock::new(Spool::default);

pub(super) async fn list(client: &StarClient, request: &Request) -> Result<Value, Error> {
    let prefix = request.parameter("prefix").unwrap_or_default();
    let after = request.parameter("after");
    let page = client.scan(&prefix, "/", after.as_deref(), PAGE_ENTRIES).await?;
    let entries = page.entries.iter().map(|entry| json!({"key": entry.key, "object": entry.object.as_ref().map(info)}));
    Ok(json!({"entries": entries.collect::<Value>(), "more": page.more}))
}

/// Returns an object's description and the start of its text, or `null` if there is none.
pub(super) async fn describe(client: &StarClient, request: &Request) -> Result<Value, Error> {
    let Some(reader) = client.reader(&request.required("key")?, 0..PREVIEW_BYTES).await? else {
        return Ok(Value::Null);
    };
    let mut description = info(reader.info());
    let is_partial = reader.info().size > PREVIEW_BYTES;
    description["metadata"] = json!(reader.info().attributes.metadata);
    description["is_partial"] = is_partial.into();
    description["preview"] = as_text(&reader.read_all().await?, is_partial).into();
    Ok(description)
}

pub(super) async fn upload(client: &StarClient, request: &mut Request) -> Result<Value, Error> {
    let key = request.required("key")?;
    let condition = condition(request)?;
    let mut options = WriteOptions::default();
    options.attributes.content_type = request.header("content-type").map(str::to_owned);
    let mut writer = SpoolingWriter::new(client.writer(&key, options), SPOOL.clone(), None);
    let copied = async {
        while let Some(bytes) = request.next_bytes().await? {
            writer.append(&bytes).await?;
        }
        Ok(())
    };
    if let Err(error) = copied.await {
        writer.abort().await;
        return Err(error);
    }
    match writer.commit(condition).await? {
        CasOutcome::Written(_) => Ok(Value::Null),
        CasOutcome::Conflict(_) => Err(changed()),
    }
}

pub(super) async fn delete(client: &StarClient, request: &Request) -> Result<Value, Error> {
    match client.delete(&request.required("key")?, condition(request)?).await? {
        Some(CasOutcome::Conflict(version)) if version != Version(0) => Err(changed()),
        _ => Ok(Value::Null),
    }
}

pub(super) async fn delete_folder(client: &StarClient, request: &Request) -> Result<Value, Error> {
    let prefix = request.required("prefix")?;
    if !prefix.ends_with('/') {
        return Err(Error::bad_request("a folder's prefix ends with a slash"));
    }
    Ok(client.delete_prefix(&prefix).await?.into())
}

fn changed() -> Error {
    Error::new(
        StatusCode::CONFLICT,
        "the object was changed in the meantime, and that change was kept. Check it, and try again",
    )
}

/// Parses the parameter `version`, where 0 means that there is no object.
fn condition(request: &Request) -> Result<Condition, Error> {
    match request.required("version")?.parse() {
        Ok(0) => Ok(Condition::IfAbsent),
        Ok(version) => Ok(Condition::IfVersion(Version(version))),
        Err(_) => Err(Error::bad_request("the version is not a number")),
    }
}

fn info(info: &ObjectInfo) -> Value {
    json!({
        // JavaScript's numbers have only 53 bits.
        "version": info.version.0.to_string(),
        "size": info.size,
        "modified_ms": info.modified_ms,
        "expires_ms": info.expires_ms,
        "content_type": info.attributes.content_type,
    })
}

/// Returns `None` for binary data. The start of a longer value may end inside a character.
fn as_text(bytes: &[u8], is_partial: bool) -> Option<&str> {
    let length = match str::from_utf8(bytes) {
        Err(error) if is_partial && error.error_len().is_none() => error.valid_up_to(),
        _ => bytes.len(),
    };
    str::from_utf8(&bytes[..length]).ok().filter(|text| !text.contains('\0'))
}
