//! Reads the id and the secret of an existing S3 key, in the forms in which users have them.

use std::path::Path;

use serde_json::Value;
use star_core::bounded::json;
use star_core::security::Secret;

use super::admin::read_text;
use crate::error::CliError;

/// The names of the two values, in lower case and without separators.
const ID_NAMES: [&str; 6] = ["id", "accesskey", "accesskeyid", "awsaccesskeyid", "miniorootuser", "minioaccesskey"];
const SECRET_NAMES: [&str; 6] =
    ["secret", "secretkey", "secretaccesskey", "awssecretaccesskey", "miniorootpassword", "miniosecretkey"];

/// Reads a file, or stdin for `-`. The error never quotes the content.
pub(crate) fn read(path: &Path) -> Result<(String, Secret), CliError> {
    let found = parse(&read_text(path)?);
    found.map(|(id, secret)| (id, Secret::new(secret))).ok_or_else(|| {
        CliError::usage(format!("{} does not have exactly one id and one secret", path.display())).hint(
            "give ID:SECRET, the two on separate lines, an AWS credentials or .env file with one key, or JSON with accessKey and secretKey",
        )
    })
}

fn parse(text: &str) -> Option<(String, String)> {
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let fields = fields(text, &lines);
    let find = |names: &[&str]| -> Vec<_> {
        let is_named = |name: &str| names.contains(&name.to_ascii_lowercase().replace(['_', '-', ' '], "").as_str());
        fields.iter().filter(|(name, _)| is_named(name)).map(|(_, value)| value.clone()).collect()
    };
    match (&find(&ID_NAMES)[..], &find(&SECRET_NAMES)[..], &lines[..]) {
        ([id], [secret], _) => Some((id.clone(), secret.clone())),
        ([], [], [id, secret]) => Some(((*id).to_owned(), (*secret).to_owned())),
        ([], [], [both]) if !both.starts_with('{') => {
            both.split_once([':', ' ', '\t']).map(|(id, secret)| (id.to_owned(), secret.trim().to_owned()))
        }
        _ => None,
    }
}

/// Returns the named values of JSON, of a CSV file with a header, or of lines such as `name=value`.
fn fields(text: &str, lines: &[&str]) -> Vec<(String, String)> {
    let pair = |name: &str, value: &str| (name.to_owned(), value.trim().trim_matches(['"', '\'']).to_owned());
    match (json::parse(text.as_bytes(), json::DOCUMENT_VALUES_MAX), lines) {
        (Ok(Value::Object(map)), _) => {
            map.iter().filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
        }
        (_, [header, row]) if header.contains(',') && !header.contains(['=', ':']) => {
            header.split(',').zip(row.split(',')).map(|(name, value)| pair(name, value)).collect()
        }
        _ => {
            let split = lines.iter().filter_map(|line| line.trim_start_matches("export ").split_once(['=', ':']));
            split.map(|(name, value)| pair(name, value)).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use star_core::text::decode;

    use super::*;

    #[test]
    fn usual_forms_give_the_same_key_and_ambiguous_ones_none() {
        for text in [
            "app:se/cr+et=\n",
            "app se/cr+et=",
            "app\r\nse/cr+et=\r\n\r\n",
            "[default]\nregion = x\naws_access_key_id = app\naws_secret_access_key = se/cr+et=\n",
            "# keys\nexport AWS_ACCESS_KEY_ID=app\nexport AWS_SECRET_ACCESS_KEY='se/cr+et='",
            "MINIO_ROOT_USER=app\nMINIO_ROOT_PASSWORD=\"se/cr+et=\"",
            "Access Key: app\nSecret Key: se/cr+et=\nExpiration: no-expiry",
            "Access key ID,Secret access key\r\napp,se/cr+et=\r\n",
            r#"{"url": "http://x", "accessKey": "app", "secretKey": "se/cr+et="}"#,
        ] {
            let marked = format!("\u{feff}{text}");
            let utf16: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), &utf16] {
                assert_eq!(parse(&decode(bytes).unwrap()), Some(("app".to_owned(), "se/cr+et=".to_owned())), "{text}");
            }
        }
        let two_profiles =
            "[a]\naws_access_key_id=a\naws_secret_access_key=b\n[c]\naws_access_key_id=c\naws_secret_access_key=d";
        for text in ["", "app", "a\nb\nc", "AWS_ACCESS_KEY_ID=app\nREGION=x", r#"{"a": "b"}"#, two_profiles] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
