//! What `star status` says about keys: whether the cluster is open, who still connects without a key, and what was refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::Serialize;
use star_core::{
    Clock,
    security::{EXPIRY_WARNING, SecurityStatus},
};

use super::ServerLine;
use crate::{
    format,
    health::{Problem, ProblemKind},
};

/// The most addresses in one sentence.
const ADDRESSES_MAX: usize = 20;

/// The part `security` of `star status --json`.
#[derive(Debug, Serialize)]
pub struct Summary<'a> {
    /// Whether a server that responds accepts connections without a key.
    open: bool,
    /// The servers that have a key folder, by name. A server's write threads share one entry.
    servers: BTreeMap<&'a str, &'a SecurityStatus>,
    #[serde(skip)]
    lines: &'a [ServerLine],
}

/// Returns the responding servers, without their further write threads.
fn machines(lines: &[ServerLine]) -> impl Iterator<Item = (&str, Option<&SecurityStatus>)> {
    let own = lines.iter().filter_map(|line| line.own.as_ref());
    own.filter(|own| !own.name.contains('.')).map(|own| (own.name.as_str(), own.security.as_ref()))
}

/// Returns advice for each server whose certificate expires soon.
pub(crate) fn expiring_certificates(lines: &[ServerLine]) -> impl Iterator<Item = Problem> {
    let soon = 1..Clock.unix_ms() / 1000 + EXPIRY_WARNING.as_secs();
    machines(lines).filter_map(move |(name, status)| {
        let expires_s = Some(status?.certificate_expires_s).filter(|expires_s| soon.contains(expires_s))?;
        let time = format::time(expires_s * 1000);
        let cause =
            format!("the certificate of {name} expires at {time}, by its own date, an intermediate's or the CA's");
        Some(Problem::new(ProblemKind::Certificate, &[name], cause, "replace server.crt or ca.crt in its key folder"))
    })
}

/// Lists the IP addresses of the clients without a key that are connected now, or of those that only were recently.
pub fn anonymous_clients(lines: &[ServerLine], is_connected: bool) -> Option<String> {
    let mut all = BTreeMap::<IpAddr, usize>::new();
    for client in machines(lines).filter_map(|(_, status)| status).flat_map(|status| &status.anonymous) {
        *all.entry(client.ip).or_default() += client.connections;
    }
    let ips: Vec<_> =
        all.iter().filter(|(_, count)| (**count > 0) == is_connected).map(|(ip, _)| ip.to_string()).collect();
    let more =
        if ips.len() > ADDRESSES_MAX { format!(" and {} more", ips.len() - ADDRESSES_MAX) } else { String::new() };
    (!ips.is_empty()).then(|| ips[..ips.len().min(ADDRESSES_MAX)].join(", ") + &more)
}

impl<'a> Summary<'a> {
    /// Collects it from the servers' statuses.
    pub fn of(lines: &'a [ServerLine]) -> Self {
        let open = machines(lines).any(|(_, status)| !status.is_some_and(|status| status.is_required));
        Self { open, servers: machines(lines).filter_map(|(name, status)| Some((name, status?))).collect(), lines }
    }

    fn has_problem(&self) -> bool {
        let folders: BTreeSet<_> = self.servers.values().map(|status| &status.folder).collect();
        folders.len() > 1
            || self.servers.values().any(|status| status.note.is_some())
            || self.lines.iter().any(|line| line.error.is_some())
    }

    /// Returns the sentences for people.
    pub fn sentences(&self) -> Vec<String> {
        let without: Vec<_> =
            machines(self.lines).filter(|(_, status)| status.is_none()).map(|(name, _)| name).collect();
        let is_open = self.lines.iter().filter_map(|line| line.own.as_ref()).any(|own| own.is_open);
        let who = if is_open { "and [cluster] open admits anyone" } else { "so other users and machines are refused" };
        let mut sentences = vec![match (self.open, self.servers.is_empty()) {
            (false, true) => return Vec::new(),
            (false, false) => "keys: required, with TLS".to_owned(),
            (true, true) => format!("keys: none, {who}. `star keys init` creates them"),
            (true, false) if self.has_problem() => "keys: not required yet, and a key folder is wrong".to_owned(),
            (true, false) if without.is_empty() => {
                "keys: not required yet. `star keys require` requires them".to_owned()
            }
            (true, false) => format!("keys: not required yet. Copy the key folder to {}", without.join(" ")),
        }];
        let rotating: Vec<_> =
            self.servers.iter().filter(|(_, status)| status.trusted.len() > 1).map(|(name, _)| *name).collect();
        if !rotating.is_empty() {
            sentences.push(format!(
                "a change of the CA is not finished: more than one is trusted by {}",
                rotating.join(" ")
            ));
        }
        let spanning: BTreeMap<_, _> = self.servers.values().flat_map(|status| &status.spanning_prefixes).collect();
        if spanning.values().map(|prefixes| prefixes.len()).sum::<usize>() >= SecurityStatus::SPANNING_PREFIXES_MAX {
            sentences.push("more rights than these may cover several buckets: `star keys list` shows all".to_owned());
        }
        sentences.extend(spanning.into_iter().map(|(key, prefixes)| {
            let names = prefixes.iter().map(|prefix| format!("{prefix:?}")).collect::<Vec<_>>().join(" or ");
            format!("the key {} has rights on every bucket whose name begins with {names}", format::printable(key))
        }));
        let [connected, recent] = [true, false].map(|is_connected| anonymous_clients(self.lines, is_connected));
        sentences.extend(connected.map(|ips| format!("connected without a key: {ips}")));
        sentences.extend(recent.map(|ips| format!("connected without a key in the last ten minutes: {ips}")));
        let mut refused = BTreeMap::<&str, u64>::new();
        for (reason, count) in self.servers.values().flat_map(|status| &status.refused).filter(|(_, count)| **count > 0)
        {
            *refused.entry(reason).or_default() += count;
        }
        let refused =
            refused.iter().map(|(reason, count)| format!("{} {}", format::printable(reason), format::count(*count)));
        sentences.extend(
            refused.reduce(|all, one| format!("{all}, {one}")).map(|all| format!("refused since the start: {all}")),
        );
        sentences
    }
}
