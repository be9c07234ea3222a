//! The machines whose clients connect without a key: `star keys require` would cut them off.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::AnonymousClient;
use crate::time::Time;

/// How long a machine stays listed after its last connection, and how many such machines are.
const LISTED_FOR: Duration = Duration::from_secs(600);
const IDLE_MAX: usize = 256;

/// For each address, its open connections and when one was last closed.
#[derive(Debug, Default)]
pub(super) struct AnonymousClients(BTreeMap<IpAddr, (usize, Time)>);

impl AnonymousClients {
    pub(super) fn open(&mut self, ip: IpAddr) {
        self.0.entry(ip).or_default().0 += 1;
    }

    pub(super) fn close(&mut self, ip: IpAddr, now: Time) {
        let is_full = self.0.len() > IDLE_MAX;
        let Some((open, closed)) = self.0.get_mut(&ip) else { return };
        *open = *open - 1;
        *closed = now;
        if *open == 0 && is_full {
            self.0.remove(&ip);
        }
    }

    pub(super) fn list(&mut self, now: Time) -> Vec<AnonymousClient> {
        self.0.retain(|_, (open, closed)| *open > 0 || now.since(*closed) < LISTED_FOR);
        self.0.iter().map(|(ip, (connections, _))| AnonymousClient { ip: *ip, connections: *connections }).collect()
    }
}
