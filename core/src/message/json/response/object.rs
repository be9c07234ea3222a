//! Encodes the JSON responses that describe objects.

use super::{write_json, write_text};
use crate::{
    message::ObjectResponse,
    object::{ListEntry, ObjectInfo},
    store::Encoding,
};

pub(super) fn write(
    response: &ObjectResponse,
    value: &[u8],
    out: &mut Vec<u8>,
    write_value: impl FnOnce(Encoding, &mut Vec<u8>),
) {
    write_text(out, r#"{"status":"OK","#);
    match response {
        ObjectResponse::Info(info) | ObjectResponse::Runs(info, _) => write_info(info, out),
        ObjectResponse::Bytes(info, offset) => {
            // A part of a JSON text may be another valid one.
            write_value(if value.len() as u64 == info.size { info.encoding } else { Encoding::Raw }, out);
            write_text(out, &format!(r#","offset":{offset},"length":{},"#, value.len()));
            write_info(info, out);
        }
        ObjectResponse::Entries { entries, more } => write_entries(entries, *more, out),
        ObjectResponse::Deleted { count, more } => write_text(out, &format!(r#""deleted":{count},"more":{more}"#)),
        ObjectResponse::Time(time) => write_text(out, &format!(r#""now_ms":{}"#, time.now_ms)),
        ObjectResponse::Scrub(scrub) => write_text(out, &format!(r#""differences":{}"#, scrub.differences)),
    }
    out.push(b'}');
}

fn write_entries(entries: &[ListEntry], more: bool, out: &mut Vec<u8>) {
    write_text(out, r#""objects":["#);
    let objects = entries.iter().filter_map(|entry| Some((&entry.key, entry.object.as_ref()?)));
    for (index, (key, info)) in objects.enumerate() {
        write_text(out, if index > 0 { r#",{"key":"# } else { r#"{"key":"# });
        write_json(out, key);
        out.push(b',');
        write_info(info, out);
        out.push(b'}');
    }
    let prefixes: Vec<_> = entries.iter().filter(|entry| entry.object.is_none()).map(|entry| &entry.key).collect();
    write_text(out, r#"],"prefixes":"#);
    write_json(out, &prefixes);
    write_text(out, &format!(r#","more":{more}"#));
    if let Some(last) = entries.last().filter(|_| more) {
        write_text(out, r#","next":"#);
        write_json(out, &last.key);
    }
}

fn write_info(info: &ObjectInfo, out: &mut Vec<u8>) {
    write_text(out, &format!(r#""version":{},"size":{}"#, info.version, info.size));
    for (name, time) in [("modified_ms", info.modified_ms), ("expires_ms", info.expires_ms)] {
        if let Some(time) = time {
            write_text(out, &format!(r#","{name}":{time}"#));
        }
    }
    if let Some(content_type) = &info.attributes.content_type {
        write_text(out, r#","content_type":"#);
        write_json(out, content_type);
    }
    if !info.attributes.metadata.is_empty() {
        write_text(out, r#","metadata":"#);
        write_json(out, &info.attributes.metadata);
    }
}
