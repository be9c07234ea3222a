//! Waits for the server of `--single`, and tells the operator what to do if it does not become ready.

use std::{path::Path, time::Duration};

use star_core::{Clock, network::TcpClient, status::ServerStatus};
use tracing::warn;

use super::{
    CONFIG_FILE,
    repair::{Consent, LOSE_OBJECTS_HINT, REPAIR_HINT},
};
use crate::status;

const POLL_EVERY: Duration = Duration::from_millis(5);
/// Damage is reported once it has lasted this long, because the server may still repair it.
const DAMAGE_AFTER: Duration = Duration::from_secs(3);
const SLOW_AFTER: Duration = Duration::from_secs(10);
const LOG_EVERY: Duration = Duration::from_mins(1);

/// Polls the server's status until it meets a condition.
pub(super) async fn wait_for(
    client: &TcpClient,
    data: &Path,
    consent: Consent,
    condition: impl Fn(&ServerStatus) -> bool,
) {
    let mut damage = None;
    let mut log_at = Clock.now() + SLOW_AFTER;
    loop {
        let status = status::ask_through(client).await.ok();
        if status.as_ref().is_some_and(&condition) {
            return;
        }
        if let Some(found) = status.map(|status| damage_in(&status, data, consent)).filter(|found| *found != damage) {
            damage = found;
            log_at = Clock.now() + if damage.is_some() { DAMAGE_AFTER } else { SLOW_AFTER };
        }
        if Clock.now() >= log_at {
            log_at = Clock.now() + LOG_EVERY;
            let config = data.join(CONFIG_FILE);
            let slow = || format!("the server is not ready yet; `star --config {} status` shows why", config.display());
            warn!("{}", damage.clone().unwrap_or_else(slow));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Describes the damage that keeps the server from serving, with the next step.
fn damage_in(status: &ServerStatus, data: &Path, consent: Consent) -> Option<String> {
    let data = data.display();
    let note = status.plane.as_ref().and_then(|plane| plane.note.as_deref());
    if note.is_some_and(|note| note.contains("the control plane lost its state")) {
        return Some(format!(
            "nothing is served, because {data}/control is older than the journal. Stop this process, and {REPAIR_HINT}"
        ));
    }
    let cluster = status.cluster.as_ref().filter(|_| consent < Consent::LoseObjects)?;
    cluster.stars.iter().any(|view| cluster.why_blocked(view).is_some()).then(|| {
        format!("nothing is served, because {data}/journal is damaged. Stop this process, and {LOSE_OBJECTS_HINT}")
    })
}
