//! The file that gives a client all it needs: addresses, the CA, and its key.

use std::{fmt, path::Path};

use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use super::KeyError;
use crate::{
    bounded::{self, SMALL_FILE_BYTES_MAX},
    text,
};

/// A text that is hidden in debug output, and compared in constant time.
#[derive(Clone, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Wraps a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_bytes().ct_eq(other.0.as_bytes()).into()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// A client's key file, as `star keys add` writes it in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyFile {
    /// The key's id.
    pub id: String,
    /// The key's secret.
    pub secret: Secret,
    /// The addresses of the servers when the file was written.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// The DNS name that a server's certificate must have.
    pub server_name: String,
    /// The certificates of the trusted CAs, in PEM.
    pub ca: String,
}

impl KeyFile {
    /// Reads a key file.
    pub fn read(path: &Path) -> Result<Self, KeyError> {
        Self::check_path(path)?;
        let bytes = bounded::read_file(path, SMALL_FILE_BYTES_MAX)
            .map_err(|error| KeyError::io("read the key file", path, &error))?;
        Self::parse(&bytes).map_err(|error| KeyError(format!("{}: {error}", path.display())))
    }

    /// Refuses a file's content in place of its path, which any later message would show.
    pub(crate) fn check_path(path: &Path) -> Result<(), KeyError> {
        let text = path.to_string_lossy();
        if text.contains("secret") && text.contains('{') {
            return Err(KeyError(
                "this is the content of a key file. Save it to a file, and give the file's path".into(),
            ));
        }
        Ok(())
    }

    /// Parses the content of a key file.
    pub fn parse(bytes: &[u8]) -> Result<Self, KeyError> {
        let json = text::decode(bytes).map_err(|error| KeyError(format!("not a key file: {error}")))?;
        // serde's own message may quote the secret.
        serde_json::from_str(&json).map_err(|error| {
            KeyError(format!("not a key file (line {}). `star keys add` and `star keys file` write one", error.line()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_errors_nor_debug_output_show_the_secret() {
        let error = KeyFile::parse(br#"{"id":"i","secret":"s","addresses":"hunter2"}"#).unwrap_err();
        assert!(!error.to_string().contains("hunter2"), "{error}");
        let file = KeyFile::parse(
            "\u{feff}{\"id\":\"i\",\"secret\":\"hunter2\",\"server_name\":\"n\",\"ca\":\"\"}\r\n".as_bytes(),
        );
        assert!(!format!("{file:?}").contains("hunter2"));
        assert_eq!(file.unwrap().secret.expose(), "hunter2");
        let error = KeyFile::read(Path::new(r#"{"id": "i", "secret": "hunter2"}"#)).unwrap_err();
        assert!(!error.to_string().contains("hunter2"), "{error}");
        assert!(KeyFile::read(Path::new("/dev/zero")).unwrap_err().to_string().contains("larger than 2 MiB"));
    }
}
