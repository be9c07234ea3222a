//! Waits for the server of `--single`, and tells the operator what to do if it does not become ready.

use std::{path::Path, time::Duration};

use star_core::{Clock, damage::start_command, network::TcpClient, status::ServerStatus, status::WarningKind};
use star_s3::StartingGateway;
use tracing::warn;

use super::{
    CONFIG_FILE,
    repair::{Consent, LOSE_OBJECTS_HINT, REPAIR_HINT},
};
use crate::{commands::s3::DAMAGE_AFTER, restart::path_word, status};

const POLL_EVERY: Duration = Duration::from_millis(5);
const SLOW_AFTER: Duration = Duration::from_secs(10);
const LOG_EVERY: Duration = Duration::from_mins(1);

/// What keeps the server from serving.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Damage {
    /// No star is served.
    OlderControl,
    /// The other stars are served.
    Journal,
}

/// Polls the server's status until it meets a condition. A `starting` gateway also ends its wait if a damaged journal blocks stars.
///
/// Returns whether the condition is met.
pub(super) async fn wait_for(
    client: &TcpClient,
    data: &Path,
    consent: Consent,
    starting: Option<&StartingGateway>,
    condition: impl Fn(&ServerStatus) -> bool,
) -> bool {
    let mut damage = None;
    let mut log_at = Clock.now() + SLOW_AFTER;
    loop {
        let status = status::ask_through(client).await.ok();
        if status.as_ref().is_some_and(&condition) {
            return true;
        }
        if let Some(found) = status.map(|status| Damage::of(&status)).filter(|found| *found != damage) {
            damage = found;
            log_at = Clock.now() + if damage.is_some() { DAMAGE_AFTER } else { SLOW_AFTER };
            starting.into_iter().for_each(|starting| starting.set_reason(Damage::reason(damage)));
        }
        if Clock.now() >= log_at {
            log_at = Clock.now() + LOG_EVERY;
            match damage.filter(|_| consent < Consent::LoseObjects) {
                Some(damage) => {
                    warn!("{}", damage.advice(data));
                    if damage == Damage::Journal && starting.is_some() {
                        return false;
                    }
                }
                None => {
                    let config = path_word(&data.join(CONFIG_FILE));
                    warn!("the server is not ready yet; `star --config {config} status` shows why");
                }
            }
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

impl Damage {
    fn of(status: &ServerStatus) -> Option<Self> {
        if status.plane.as_ref().is_some_and(|plane| plane.warns_of(WarningKind::LostState)) {
            return Some(Self::OlderControl);
        }
        let cluster = status.cluster.as_ref()?;
        cluster.stars.iter().any(|view| cluster.why_blocked(view).is_some()).then_some(Self::Journal)
    }

    /// Returns what S3 clients are told.
    fn reason(damage: Option<Self>) -> &'static str {
        match damage {
            None => "its server is starting",
            Some(Self::OlderControl) => "its control directory is older than its journal",
            Some(Self::Journal) => "its journal is damaged",
        }
    }

    fn advice(self, data: &Path) -> String {
        let data = data.display();
        let (what, hint, flag) = match self {
            Self::OlderControl => (
                format!("nothing is served, because {data}/control is older than the journal"),
                REPAIR_HINT,
                "--repair",
            ),
            Self::Journal => (
                format!("some keys are not served, because {data}/journal is damaged"),
                LOSE_OBJECTS_HINT,
                "--lose-objects",
            ),
        };
        let command = start_command().map(|command| format!(". The command with {flag} is `{command} {flag}`"));
        format!("{what}. Stop this process, and {hint}{}", command.unwrap_or_default())
    }
}
