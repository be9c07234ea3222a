//! The S3 gateways, judged from the heartbeats that the servers have received.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use star_core::{
    Clock,
    gateways::{Entry, MISSING_AFTER},
    planted::is_planted,
    security::EXPIRY_WARNING,
};

use super::{ServerLine, UP};
use crate::{
    format,
    health::{Problem, ProblemKind},
};

const NOT_READY: &str = "not ready";
const MISSING: &str = "missing";
/// The servers have just started, or the cluster's outage may explain the silence.
const UNKNOWN: &str = "unknown";

const REPLACE_FILES: &str = "replace the files of its --tls-cert and --tls-key, which it reloads";

/// The field `gateways` of `star status --json`, in the order of their names.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Gateways(pub Vec<GatewayLine>);

/// One gateway.
#[derive(Clone, Debug, Serialize)]
pub struct GatewayLine {
    /// What `star s3 forget` takes.
    pub name: String,
    /// Its URL.
    pub address: String,
    /// `up`, `not ready`, `missing` or `unknown`.
    pub state: &'static str,
    /// Its process id.
    pub pid: u32,
    /// The version of its program.
    pub version: String,
    /// The time since its last heartbeat, or since the servers' start.
    pub silent_ms: u64,
    /// When its certificate or an intermediate expires, in seconds since 1970. `None` without HTTPS.
    pub certificate_expires_s: Option<u64>,
    #[serde(skip)]
    problem: Option<Problem>,
}

impl Gateways {
    /// Judges the gateways from the servers' statuses.
    pub(crate) fn of(lines: &[ServerLine], is_cluster_available: bool) -> Self {
        let tables = lines.iter().filter_map(|line| line.own.as_ref()?.gateways.clone()).collect();
        Self::judge(tables, is_cluster_available, Clock.unix_ms() / 1000)
    }

    fn judge(tables: Vec<Vec<Entry>>, is_cluster_available: bool, now_s: u64) -> Self {
        let servers = tables.len();
        let mut by_name = BTreeMap::<String, Vec<Entry>>::new();
        for entry in tables.into_iter().flatten() {
            by_name.entry(entry.heartbeat.name.clone()).or_default().push(entry);
        }
        let lines = by_name.values().filter_map(|entries| {
            let heard = entries.iter().filter(|entry| !entry.is_loaded).min_by_key(|entry| entry.silent_ms);
            let latest = heard.or_else(|| entries.iter().max_by_key(|entry| entry.silent_ms))?;
            let line = GatewayLine::new(latest, is_cluster_available, now_s);
            // A server that was down has missed the gateway's stop.
            (matches!(line.state, UP | NOT_READY) || entries.len() > servers / 2).then_some(line)
        });
        Self(lines.collect())
    }

    /// Returns the problems of the gateways, and advice about their certificates.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        if is_planted("status-ignores-gateways") {
            return Vec::new();
        }
        self.0.iter().filter_map(|line| line.problem.clone()).collect()
    }

    /// Returns a line for each gateway.
    pub fn lines(&self) -> Vec<String> {
        let line = |GatewayLine { name, address, state, pid, certificate_expires_s, .. }: &GatewayLine| {
            let expiry = certificate_expires_s.map_or_default(|at| format!(", certificate until {}", date(at)));
            format::printable(&format!("gateway {name}: {state}, {address}, pid {pid}{expiry}"))
        };
        self.0.iter().map(line).collect()
    }
}

impl GatewayLine {
    fn new(entry: &Entry, is_cluster_available: bool, now_s: u64) -> Self {
        let heartbeat = &entry.heartbeat;
        let name = format::printable(&heartbeat.name);
        let silence = Duration::from_millis(entry.silent_ms);
        let degraded = |cause: String, action: &str| {
            Some(Problem::new(ProblemKind::Gateway, &[], format::printable(&format!("gateway {name} {cause}")), action))
        };
        let (state, problem) = if silence >= MISSING_AFTER && is_cluster_available {
            let cause = format!("has sent no heartbeat for {}", format::uptime(silence));
            let action = format!(
                "restart `star s3` there, with the servers' release, or check its network. If it is gone, run `star s3 forget {name}`"
            );
            (MISSING, degraded(cause, &action))
        } else if silence >= MISSING_AFTER || entry.is_loaded {
            (UNKNOWN, None)
        } else if let Some(fault) = &heartbeat.certificate_fault {
            (NOT_READY, degraded(format!("is not ready: {fault}"), &format!("{REPLACE_FILES}, or correct its clock")))
        } else if let Some(fault) = &heartbeat.fault {
            let action = "read its log, and restart it if the cause lasts";
            (NOT_READY, degraded(format!("is not ready: {fault}"), action).filter(|_| is_cluster_available))
        } else {
            let cause = heartbeat.certificate_expires_s.and_then(|at| expiry(&name, at, now_s));
            (UP, cause.map(|cause| Problem::new(ProblemKind::Certificate, &[], cause, REPLACE_FILES)))
        };
        Self {
            name: heartbeat.name.clone(),
            address: heartbeat.address.clone(),
            state,
            pid: heartbeat.pid,
            version: heartbeat.version.clone(),
            silent_ms: entry.silent_ms,
            certificate_expires_s: heartbeat.certificate_expires_s,
            problem,
        }
    }
}

fn expiry(name: &str, expires_s: u64, now_s: u64) -> Option<String> {
    let verb = if expires_s < now_s { "expired" } else { "expires" };
    (expires_s < now_s + EXPIRY_WARNING.as_secs())
        .then(|| format!("a certificate in the chain of gateway {name} {verb} at {}", date(expires_s)))
}

fn date(seconds: u64) -> String {
    format::time(seconds.saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use star_core::gateways::Heartbeat;

    use super::*;

    fn heard(seconds: u64) -> Vec<Entry> {
        vec![Entry { heartbeat: Heartbeat::default(), silent_ms: seconds * 1000, is_loaded: false }]
    }

    fn loaded(seconds: u64) -> Vec<Entry> {
        heard(seconds).into_iter().map(|entry| Entry { is_loaded: true, ..entry }).collect()
    }

    #[test]
    fn a_gateway_is_missing_if_most_servers_expect_it_and_none_hears_it() {
        for (tables, is_available, state) in [
            (vec![heard(1), heard(60), loaded(60)], true, Some(UP)),
            (vec![heard(1), vec![], vec![]], true, Some(UP)),
            (vec![heard(9), loaded(1), vec![]], true, Some(MISSING)),
            (vec![loaded(9), loaded(1)], true, Some(MISSING)),
            (vec![loaded(7), loaded(1)], true, Some(UNKNOWN)),
            (vec![heard(9)], false, Some(UNKNOWN)),
            (vec![loaded(60), vec![]], true, None),
        ] {
            let gateways = Gateways::judge(tables.clone(), is_available, 0);
            assert_eq!(gateways.0.first().map(|line| line.state), state, "{tables:?}");
            assert_eq!(gateways.problems().len(), usize::from(state == Some(MISSING)), "{tables:?}");
        }
    }
}
