//! TLS, client keys and their rights. `DESIGN/security.md` describes the design, and `docs/operate/security.md` the procedures.
//!
//! A connection is made by [`crate::network::dial`] with [`Credentials`], and accepted by the server loop. From then on its `Access`
//! travels with it from thread to thread, and authorizes every frame.

#[cfg(feature = "server")]
mod access;
#[cfg(feature = "server")]
mod certificates;
#[cfg(feature = "server")]
mod cluster_secret;
mod credentials;
mod deny_rule;
#[cfg(feature = "server")]
mod folder;
mod key_file;
#[cfg(feature = "server")]
mod key_record;
#[cfg(feature = "server")]
mod key_use;
#[cfg(feature = "server")]
mod keyring;
pub(crate) mod login;
mod pattern;
mod rights;
#[cfg(feature = "server")]
mod rules;
pub(crate) mod session;
mod socket_owner;
#[cfg(feature = "server")]
mod state;
pub(crate) mod tls;
#[cfg(feature = "server")]
mod trust;
#[cfg(feature = "server")]
mod validity;

pub use star_types::security::{AnonymousClient, Refusal, SecurityStatus};

#[cfg(feature = "server")]
pub use self::key_use::{KEY_USE_DOCUMENT, LastUses, RECORD_USE_EVERY, UseRecorder};
#[cfg(feature = "server")]
pub(crate) use self::keyring::KeyringContents;
#[cfg(feature = "server")]
pub use self::{
    access::{Access, Action, Denial},
    certificates::Certificates,
    cluster_secret::ClusterSecret,
    folder::{FolderContents, KeyFolder},
    key_record::{KeyRecord, OldSecret},
    keyring::{KEYS_DOCUMENT, Keyring, RevokedSecrets},
    state::{Security, ServerMode},
    trust::{Stranger, Trust},
    validity::{EXPIRY_WARNING, Validity},
};
pub use self::{
    credentials::{Credentials, KEY_FILE_VARIABLE},
    deny_rule::{DenyRule, Selection, Verb},
    key_file::{KeyFile, Secret},
    pattern::Pattern,
    rights::Rights,
    session::Session,
    tls::Purpose,
};

/// The error of reading or writing keys and certificates. Its text never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct KeyError(pub(crate) String);

impl KeyError {
    pub(crate) fn io(action: &str, path: &std::path::Path, error: &std::io::Error) -> Self {
        let hint = if error.kind() == std::io::ErrorKind::PermissionDenied { ". Check the file's owner" } else { "" };
        Self(format!("cannot {action} {}: {error}{hint}", path.display()))
    }
}
