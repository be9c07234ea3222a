//! Links to other members that are broken on purpose, for tests: nothing is sent, and nothing is taken.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dashmap::DashSet;
use star_control::embedded::{Carried, Carrier, CarryError};
use star_core::network::Cause;

/// The broken links of one member, by the other's place in the configuration. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Links(Arc<DashSet<usize>>);

impl Links {
    /// Breaks the link, or mends it.
    pub fn set_cut(&self, place: usize, is_cut: bool) {
        if is_cut {
            self.0.insert(place);
        } else {
            self.0.remove(&place);
        }
    }

    /// Returns whether the link to the member at this position is broken.
    pub fn is_cut(&self, place: usize) -> bool {
        self.0.contains(&place)
    }
}

/// Brings calls to members, but to those behind a broken link.
#[derive(Debug)]
pub struct LinkedCarrier {
    /// Carries the calls that pass.
    pub carrier: Arc<dyn Carrier>,
    /// The broken links.
    pub links: Links,
    /// Where the members listen, in the order of the configuration.
    pub addrs: Vec<String>,
}

impl Carrier for LinkedCarrier {
    fn exchange<'a>(&'a self, addr: &'a str, call: Bytes, limit: Duration) -> Carried<'a> {
        let is_cut =
            move || self.addrs.iter().position(|one| one == addr).is_some_and(|place| self.links.is_cut(place));
        Box::pin(async move {
            if is_cut() {
                return Err(CarryError::NotSent(Cause::Other, format!("the link to {addr} is cut")));
            }
            let answer = self.carrier.exchange(addr, call, limit).await?;
            // It may have been cut meanwhile.
            if is_cut() {
                Err(CarryError::NoAnswer(Cause::Other, format!("the link to {addr} is cut")))
            } else {
                Ok(answer)
            }
        })
    }

    fn on_wrong_peer(&self, addr: &str) {
        self.carrier.on_wrong_peer(addr);
    }
}
