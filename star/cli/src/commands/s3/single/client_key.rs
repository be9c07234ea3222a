//! The key file with which Star's own clients reach the server of `--single`.

use std::time::Duration;

use star_control::{CasOutcome, ControlPlane, Plane, plane::Revision};
use star_core::{
    config::Config,
    security::{ClusterSecret, KEYS_DOCUMENT, KeyFile, KeyRecord, Keyring},
};
use tracing::warn;

use super::{DataDirectory, KEY_FILE};
use crate::{commands::s3::admin_key::all_rights, error::CliError};

/// The key's name in `star keys list`. If it is revoked, the next start adds a new one.
pub(super) const NAME: &str = star_import::site::SINGLE_KEY;
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Writes the key file with the server's current address. Returns a revision of the keyring that has the key.
pub(super) async fn write(config: &Config, data: &DataDirectory) -> Result<Revision, CliError> {
    let folder = config.key_folder().read()?;
    let plane = star::control_plane(config)?;
    let restored = data.awaits_restore().then(|| KeyFile::read(&data.path().join(KEY_FILE)).ok()).flatten();
    let (revision, key) = loop {
        match find_or_add(&plane, &folder.secret, restored.as_ref()).await {
            Err(error) if error.is_plane_unreachable() => warn!(error = error.message(), "waiting for the server"),
            result => break result?,
        }
        tokio::time::sleep(RETRY_AFTER).await;
    };
    let file = folder.key_file(&key, vec![config.cluster.servers[0].addr.clone()])?;
    data.write(KEY_FILE, &serde_json::to_vec_pretty(&file)?)?;
    Ok(revision)
}

/// Returns the key with a revision that has it. If it must be added, it gets the id and the secret of a `restored` file.
async fn find_or_add(
    plane: &Plane,
    secret: &ClusterSecret,
    restored: Option<&KeyFile>,
) -> Result<(Revision, KeyRecord), CliError> {
    loop {
        let (revision, mut keyring) = match plane.get(KEYS_DOCUMENT).await? {
            Some(found) => (found.revision, Keyring::decrypt(&found.value, secret)?),
            None => (Revision::ABSENT, Keyring::default()),
        };
        if let Some(key) = keyring.keys.iter().find(|key| key.name == NAME) {
            return Ok((revision, key.clone()));
        }
        let mut key = KeyRecord::generate(NAME, all_rights())?;
        if let Some(file) = restored.filter(|file| !keyring.revoked.contains(&file.secret)) {
            key = key.with_credentials(file.id.clone(), file.secret.clone())?;
        }
        keyring.keys.push(key.clone());
        keyring.is_required = Some(true);
        let outcome = plane.compare_and_set(KEYS_DOCUMENT, revision, keyring.encrypt(secret).into(), &[]).await?;
        if let CasOutcome::Done(revision) = outcome {
            return Ok((revision, key));
        }
    }
}
