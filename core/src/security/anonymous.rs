//! The machines whose clients connect without a key: `star keys require` would cut them off.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::AnonymousClient;
use crate::time::Time;

/// How long a machine stays listed after its last connection, and how many such machines are.
const LISTED_FOR: Duration = Duration::from_secs(600);
const IDLE_MAX: usize = 256;

/// The connections from one address.
#[derive(Debug, Default)]
struct Connections {
    open: usize,
    last_closed: Time,
}

/// The connections without a key, by address.
#[derive(Debug, Default)]
pub(super) struct AnonymousClients(BTreeMap<IpAddr, Connections>);

impl AnonymousClients {
    pub(super) fn open(&mut self, ip: IpAddr) {
        self.0.entry(ip).or_default().open += 1;
    }

    pub(super) fn close(&mut self, ip: IpAddr, now: Time) {
        let is_full = self.0.len() > IDLE_MAX;
        let Some(Connections { open, last_closed }) = self.0.get_mut(&ip) else { return };
        *open -= 1;
        *last_closed = now;
        if *open == 0 && is_full {
            self.0.remove(&ip);
        }
    }

    pub(super) fn list(&mut self, now: Time) -> Vec<AnonymousClient> {
        self.0.retain(|_, from| from.open > 0 || now.since(from.last_closed) < LISTED_FOR);
        self.0.iter().map(|(ip, from)| AnonymousClient { ip: *ip, connections: from.open }).collect()
    }
}
