//! Reads the file of `--keys`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use star_core::bounded;

use crate::error::CliError;

const FILE_BYTES_MAX: usize = 256 << 20;

type Keys = BTreeMap<String, BTreeSet<String>>;

/// Reads a file, or stdin for `-`. `buckets` are those on the command line.
pub(super) fn read(path: &Path, buckets: &[String]) -> Result<Keys, CliError> {
    let bytes = if path == Path::new("-") {
        bounded::read(io::stdin(), FILE_BYTES_MAX)
    } else {
        bounded::read_file(path, FILE_BYTES_MAX)
    };
    let keys = bytes.map_err(|error| error.to_string()).and_then(|bytes| parse(&bytes, buckets));
    keys.map_err(|why| CliError::usage(format!("cannot read keys from {}: {why}", path.display())))
}

fn parse(bytes: &[u8], buckets: &[String]) -> Result<Keys, String> {
    let text = star_core::text::decode_exact(bytes).map_err(|error| error.to_string())?;
    // Spaces belong to a key. With the separator NUL, so do line breaks.
    let separator = if text.contains('\0') { '\0' } else { '\n' };
    let lines = text.split(separator).map(|line| line.strip_suffix('\r').filter(|_| separator == '\n').unwrap_or(line));
    let mut keys = Keys::new();
    for (line, number) in lines.zip(1..).filter(|(line, _)| !line.is_empty()) {
        let named = if let [bucket] = buckets { Some((bucket.as_str(), line)) } else { line.split_once('/') };
        let is_valid = |(bucket, key): &(&str, &str)| star_s3::check_bucket_name(bucket).is_ok() && !key.is_empty();
        let malformed = || format!("line {number} is not BUCKET/KEY. For plain keys, name one bucket after the URL");
        let (bucket, key) = named.filter(is_valid).ok_or_else(malformed)?;
        keys.entry(bucket.to_owned()).or_default().insert(key.to_owned());
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_forms_give_the_same_keys() {
        let windows = "\u{feff}a/ü \r\n\r\nb\r\n";
        let little: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<_> = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let expected = Keys::from([("docs".to_owned(), ["a/ü ", "b"].map(str::to_owned).into())]);
        for bytes in ["a/ü \nb".as_bytes(), "b\0a/ü \0".as_bytes(), windows.as_bytes(), &little, &big] {
            assert_eq!(parse(bytes, &["docs".to_owned()]).as_ref(), Ok(&expected));
        }
        assert_eq!(parse("docs/a/ü \ndocs/b\n".as_bytes(), &[]), Ok(expected));
        for bytes in [&b"docs/a\nb"[..], b"docs/", b"./docs/a", b"docs/\xff", &little[..5]] {
            assert!(parse(bytes, &[]).is_err(), "{bytes:?}");
        }
    }
}
