//! Decodes the JSON requests for objects with attributes, expiry times or chunks.

use bytes::Bytes;
use serde_json::value::RawValue;

use super::{
    Fields, bad, flag, key_field, optional_number, optional_text, required_number, text_field, value_field, wrong,
};
use crate::{
    bounded,
    error::Failure,
    ids::Version,
    message::{ObjectRequest, ReadPart, Request, WriteOptions},
    object::{Attributes, ByteRange, Expiry, Run, RunId},
    store::Encoding,
};

/// The types of these requests.
pub(super) const TYPES: [&str; 6] = ["PUT", "STAT", "READ", "DELETE_PREFIX", "HOLD", "PUT_CHUNK"];

pub(super) fn request(kind: &str, fields: &Fields<'_>) -> Result<Request, Failure> {
    let key = || key_field("key", fields.get("key"));
    let request = match kind {
        "PUT" => return put(fields),
        "PUT_CHUNK" => {
            let (Encoding::Raw, value) = value_field(fields.get("value"), fields.get("value_b64"))? else {
                return Err(bad(r#"a chunk needs "value_b64", or a string as "value""#));
            };
            let run = upload(fields)?;
            let index = small_number("index", fields.get("index"))?;
            let request_id = fields.request_id()?;
            return Ok(
                ObjectRequest::PutChunk { key: key()?, run, index, request_id }.with_value(value.into_owned().into())
            );
        }
        "HOLD" => {
            let hold = upload(fields)?;
            let runs = if flag("release", fields.get("release"))? { Vec::new() } else { vec![hold] };
            ObjectRequest::Hold { key: key()?, hold, runs, uses_reserve: false, request_id: fields.request_id()? }
        }
        "STAT" | "READ" => {
            let part = if kind == "STAT" { ReadPart::Info } else { ReadPart::Bytes(range(fields)?) };
            let if_version = optional_number("if_version", fields.get("if_version"))?.map(Version);
            ObjectRequest::Read { key: key()?, part, if_version }
        }
        _ => ObjectRequest::DeletePrefix {
            prefix: text_field("prefix", fields.get("prefix"))?.into(),
            limit: fields.limit()?,
            stars: fields.stars()?,
        },
    };
    Ok(request.into())
}

fn put(fields: &Fields<'_>) -> Result<Request, Failure> {
    let mut options = WriteOptions::default();
    options.attributes.content_type = optional_text("content_type", fields.get("content_type"))?.map(String::from);
    if let Some(raw) = fields.get("metadata") {
        let mut input = serde_json::Deserializer::from_str(raw.get());
        options.attributes.metadata = bounded::map::<_, { Attributes::ENTRIES_MAX }>(&mut input)
            .map_err(|_| wrong("metadata", "an object of at most 8 KiB whose values are strings", raw))?;
    }
    options.expiry = match optional_number("ttl_ms", fields.get("ttl_ms"))? {
        Some(0) => {
            return Err(bad(r#"field "ttl_ms" must be 1 or more; leave it out for an object that never expires"#));
        }
        ttl => ttl.map_or(Expiry::Never, Expiry::AfterMs),
    };
    let (runs, value) = if fields.get("upload").is_none() {
        if fields.get("size").or(fields.get("chunk_size")).is_some() {
            return Err(bad(r#"a PUT takes "size" and "chunk_size" only with an "upload""#));
        }
        let (encoding, value) = value_field(fields.get("value"), fields.get("value_b64"))?;
        options.encoding = encoding;
        (Vec::new(), value.into_owned().into())
    } else if fields.get("value").is_some() || fields.get("value_b64").is_some() {
        return Err(bad(r#"a PUT takes a value or an "upload", not both"#));
    } else {
        let size = required_number("size", fields.get("size"))?;
        let chunk_size = small_number("chunk_size", fields.get("chunk_size"))?;
        (vec![Run::new(upload(fields)?, size, chunk_size)], Bytes::new())
    };
    let key = key_field("key", fields.get("key"))?;
    let condition = fields.condition()?;
    let request_id = fields.request_id()?;
    Ok(ObjectRequest::Put { key, options, runs, condition, request_id }.with_value(value))
}

fn range(fields: &Fields<'_>) -> Result<ByteRange, Failure> {
    let offset = optional_number("offset", fields.get("offset"))?;
    let length = optional_number("length", fields.get("length"))?;
    match optional_number("last", fields.get("last"))? {
        Some(_) if offset.or(length).is_some() => {
            Err(bad(r#"a READ takes "last", or "offset" and "length", not both"#))
        }
        Some(last) => Ok(ByteRange::last(last)),
        None => Ok(ByteRange::new(offset.unwrap_or(0), length.unwrap_or(u64::MAX))),
    }
}

fn upload(fields: &Fields<'_>) -> Result<RunId, Failure> {
    let digits = text_field("upload", fields.get("upload"))?.replace('-', "");
    let is_uuid = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = u128::from_str_radix(&digits, 16).ok().filter(|_| is_uuid);
    id.map(RunId::from).ok_or_else(|| bad(r#"field "upload" must be a new random UUID, or 32 random hex digits"#))
}

fn small_number(name: &str, raw: Option<&RawValue>) -> Result<u32, Failure> {
    u32::try_from(required_number(name, raw)?).map_err(|_| bad(format!("field {name:?} must be less than 2^32")))
}
