//! Prints one object of `star store dump`.

use std::io::{BufWriter, Write};

use base64::{engine::general_purpose::STANDARD, write::EncoderWriter};
use serde::Serialize;
use serde_json::json;
use star_backup::salvage::StoredObject;

use crate::{args::GlobalArgs, commands::stat::JsonDetails, error::CliError, output, value::JsonObject};

/// A larger object is streamed as Base64, because only all its bytes show whether it is text.
const TEXT_BYTES_MAX: u64 = 64 << 20;

/// A JSON line: the fields of `star get --json`, and the object's description with the names of the JSON protocol.
#[derive(Serialize)]
struct Line<T> {
    #[serde(flatten)]
    object: T,
    #[serde(flatten)]
    details: JsonDetails,
}

fn line<T>(stored: &StoredObject<'_>, object: T) -> Line<T> {
    Line { object, details: stored.info.clone().into() }
}

pub(super) fn print_object(
    global: &GlobalArgs,
    object: &StoredObject<'_>,
    is_uncommitted: bool,
) -> Result<(), CliError> {
    let key = object.key.as_str();
    let info = &object.info;
    if !global.json {
        return Ok(output::data_line(format!("{}\t{}\t{}", info.version.0, info.size, output::key_field(key)))?);
    }
    if info.size > TEXT_BYTES_MAX {
        return stream(&mut BufWriter::new(crate::syncing_file::SyncingFile::stdout()?), object, is_uncommitted);
    }
    let value = object.read_all().ok_or_else(|| unreadable(key))?;
    let fields = JsonObject::of_parts(key, &value, info.encoding, info.version);
    Ok(output::json_line(&line(object, if is_uncommitted { fields.uncommitted() } else { fields }))?)
}

fn stream(out: &mut impl Write, object: &StoredObject<'_>, is_uncommitted: bool) -> Result<(), CliError> {
    let key = object.key.as_str();
    let mut fields = json!({"status": "OK", "key": key, "version": object.info.version});
    if is_uncommitted {
        fields["committed"] = false.into();
    }
    let mut start = serde_json::to_string(&line(object, fields))?;
    // Reopens the JSON object for the last field.
    start.pop();
    write!(out, r#"{start},"value_b64":""#)?;
    let mut encoder = EncoderWriter::new(&mut *out, &STANDARD);
    for piece in object.pieces() {
        encoder.write_all(&piece.ok_or_else(|| unreadable(key))?)?;
    }
    let out = encoder.finish()?;
    out.write_all(b"\"}\n")?;
    Ok(out.flush()?)
}

fn unreadable(key: &str) -> CliError {
    CliError::new(format!("cannot read {key:?}: a part of it was deleted or evicted during the dump"))
        .hint("run the dump again, or stop the server and dump its journal")
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use star_backup::salvage::Chunks;
    use star_core::{
        Key, Version,
        object::{NewTrailer, ObjectInfo, Run},
        store::{Encoding, Modified, StoredEncoding},
    };

    use super::*;

    struct SameChunks;

    impl Chunks for SameChunks {
        fn stars(&self) -> u16 {
            1
        }

        fn chunk(&self, _: &Key) -> Option<Cow<'_, [u8]>> {
            Some(Cow::Borrowed(b"ab"))
        }
    }

    #[test]
    fn a_streamed_object_is_one_json_line() {
        let mut info = ObjectInfo::plain(Version(0), 4, Encoding::Raw);
        info.expires_ms = Some(7);
        let key = Key::new("k");
        let head = NewTrailer::new(info, vec![Run::new(1.into(), 4, 2)]).append_to(&[]);
        let object =
            StoredObject::new(&SameChunks, &key, (Version(3), Modified::NONE), StoredEncoding::Extended, head.into());
        let mut out = Vec::new();
        stream(&mut out, &object.expect("a trailer"), true).expect("all chunks exist");
        assert_eq!(
            serde_json::from_slice::<serde_json::Value>(&out).expect("JSON"),
            json!({"status": "OK", "key": "k", "version": 3, "committed": false, "expires_ms": 7, "value_b64": "YWJhYg=="})
        );
    }
}
