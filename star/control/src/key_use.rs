//! Publishes when the secrets of client keys were last used. Every server and gateway merges its own uses into one document.

use std::time::Duration;

use star_core::{
    Clock,
    security::{ClusterSecret, KEY_USE_DOCUMENT, KEYS_DOCUMENT, Keyring, LastUses, UseRecorder},
};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::warn;

use crate::{CasOutcome, ControlPlane, PlaneError, Revision};

/// How far the document may be behind. Each write syncs the control plane's disks, so steady use causes only one in this time.
const DELAY_MAX: Duration = Duration::from_mins(1);
/// The pause after a write, also if further secrets are used for the first time.
const PAUSE: Duration = Duration::from_secs(2);

/// Reads the document. One that this secret cannot decrypt is from before a change of the key folder, and counts as empty.
pub async fn read(plane: &impl ControlPlane, secret: &ClusterSecret) -> Result<(Revision, LastUses), PlaneError> {
    let Some(found) = plane.get(KEY_USE_DOCUMENT).await? else { return Ok((Revision::ABSENT, LastUses::default())) };
    Ok((found.revision, LastUses::decrypt(&found.value, secret).unwrap_or_default()))
}

/// Merges uses into the document, and returns the result.
async fn write(plane: &impl ControlPlane, secret: &ClusterSecret, uses: &LastUses) -> Result<LastUses, PlaneError> {
    let keyring = plane.get(KEYS_DOCUMENT).await?.and_then(|found| Keyring::decrypt(&found.value, secret).ok());
    loop {
        let (revision, mut merged) = read(plane, secret).await?;
        if !uses.is_ahead_of(&merged, Duration::ZERO) {
            return Ok(merged);
        }
        merged.merge(uses);
        if let Some(keyring) = &keyring {
            merged.remove_revoked(keyring, Clock.unix_ms());
        }
        let outcome = plane.compare_and_set(KEY_USE_DOCUMENT, revision, merged.encrypt(secret).into(), &[]).await?;
        if matches!(outcome, CasOutcome::Done(_)) {
            return Ok(merged);
        }
    }
}

/// Publishes the recorder's uses, and never returns. The first use of a secret is published at once, and so is one after a pause.
///
/// `connect` returns the control plane and the secret, which may both change with the key folder.
pub async fn publish<P: ControlPlane>(recorder: &UseRecorder, connect: impl Fn() -> Option<(P, ClusterSecret)>) {
    let mut published = LastUses::default();
    let mut was_refused = false;
    loop {
        let mut uses = recorder.take().await;
        let deadline = Instant::now() + DELAY_MAX;
        while Instant::now() < deadline && !uses.is_ahead_of(&published, DELAY_MAX) {
            sleep(PAUSE).await;
            if let Ok(more) = timeout_at(deadline, recorder.take()).await {
                uses.merge(&more);
            }
        }
        loop {
            let result = match connect() {
                Some((plane, secret)) => write(&plane, &secret, &uses).await.map(Some),
                None => Ok(None),
            };
            sleep(PAUSE).await;
            match result {
                Ok(Some(merged)) => {
                    published = merged;
                    was_refused = false;
                    break;
                }
                // Others report that the control plane is unavailable.
                Err(error) if !error.retry() && !std::mem::replace(&mut was_refused, true) => {
                    warn!(%error, "cannot record the last use of client keys");
                }
                _ => {}
            }
        }
    }
}
