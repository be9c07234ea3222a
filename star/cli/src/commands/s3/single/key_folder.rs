//! Finds damage in the key folder of `--single`, and replaces the damaged parts.

use std::{fs, io::ErrorKind, path::Path};

use star_core::security::{Certificates, ClusterSecret, KeyError, KeyFolder, Keyring};
use tracing::warn;

use super::{DataDirectory, directory::KEY_FOLDER};
use crate::error::CliError;

const SECRET: &str = "cluster.secret";
const AUTHORITY: [&str; 2] = ["ca.crt", "ca.key"];

/// What is wrong with the key folder.
#[derive(Debug)]
pub(super) struct KeyDamage {
    pub(super) message: String,
    /// Whether its secret decrypts the client keys.
    pub(super) is_secret_intact: bool,
}

impl KeyDamage {
    /// Checks the folder against the control plane's encrypted client keys. Fails if a permission is missing, which is no damage.
    pub(super) fn find(data: &DataDirectory, client_keys: Option<&[u8]>) -> Result<Option<Self>, CliError> {
        let folder = data.path().join(KEY_FOLDER);
        for path in AUTHORITY.into_iter().chain([SECRET]).map(|name| folder.join(name)) {
            if let Some(error) = fs::File::open(&path).err().filter(|error| error.kind() == ErrorKind::PermissionDenied)
            {
                return Err(CliError::new(format!("cannot read {}: {error}", path.display()))
                    .hint("run as the owner of the data directory, or correct the permissions"));
            }
        }
        let secret =
            star_core::bounded::read_text(&folder.join(SECRET)).ok().and_then(|text| ClusterSecret::from_text(&text));
        let is_secret_intact =
            secret.is_some_and(|secret| client_keys.is_none_or(|document| Keyring::decrypt(document, &secret).is_ok()));
        let path = folder.display();
        let message = match validate(&folder) {
            _ if !KeyFolder::new(&folder).exists() => format!("the key folder {path} is missing"),
            _ if !is_secret_intact => format!("the key folder {path} is damaged: {SECRET} is missing, or has changed"),
            Err(why) => format!("the key folder {path} is damaged: {why}"),
            Ok(()) => return Ok(None),
        };
        Ok(Some(Self { message, is_secret_intact }))
    }

    /// Replaces the folder by a new one, which has the old secret and the old CA if they are intact.
    pub(super) fn repair(&self, data: &DataDirectory) -> Result<(), CliError> {
        let old = data.path().join(KEY_FOLDER);
        let mut new = data.prepare_key_folder()?;
        let copy = |name: &str, to: &Path| {
            fs::copy(old.join(name), to.join(name)).and_then(|_| fs::File::open(to.join(name))?.sync_all())
        };
        let is_authority_intact = AUTHORITY.iter().all(|name| copy(name, &new).is_ok()) && validate(&new).is_ok();
        if !is_authority_intact {
            new = data.prepare_key_folder()?;
        }
        if self.is_secret_intact {
            copy(SECRET, &new)?;
        }
        let kept = data.set_aside(&old, KEY_FOLDER)?;
        data.install_key_folder()?;
        let kept = kept.as_deref().unwrap_or(Path::new("nothing")).display();
        warn!(%kept, "the key folder was replaced: {}", self.message);
        if !is_authority_intact {
            warn!("the server has a new CA. S3 clients are not affected, but Star's own clients need new key files");
        }
        Ok(())
    }
}

fn validate(folder: &Path) -> Result<(), KeyError> {
    Certificates::new(&KeyFolder::new(folder).read()?, &[]).map(drop)
}
