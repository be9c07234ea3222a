//! How slow links are found, and how others hear of them.
//!
//! A server with much under way *sounds* its links: it says a word to all members at once, and one of them, another each time,
//! passes it on to the others. A member so hears it twice, directly and by way of a third. The way of two links should take longer. If
//! the direct word is later again and again, values from there to here come sooner around the link. That needs no clock but the
//! receiver's own, and tells slow links from slow servers: a server that is slow is late with both words, as sender and as
//! receiver.

use star_types::{
    ids::{Incarnation, ServerId},
    protocol::Effects,
    time::Time,
};

use crate::{
    config::NodeConfig,
    context::{Context, Io},
    membership::Membership,
    message::Body,
    replica::Replica,
};

/// The schedule of a server's soundings.
#[derive(Debug, Default)]
pub(crate) struct Sounder {
    /// When it last sounded its links, the number of that sounding, and the star in which it did.
    sounded_at: Time,
    last_sounding: u64,
    sounded_in: usize,
}

impl Sounder {
    pub(crate) fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.last_sounding = incarnation.first_number();
    }

    /// Returns the sounding that is due, and its star. In one star at a time, by turns: stars with the same members share their links.
    pub(crate) fn on_tick(&mut self, now: Time, config: &NodeConfig, replicas: &[Replica]) -> Option<(usize, Body)> {
        if now.since(self.sounded_at) < config.link_watch.every {
            return None;
        }
        self.sounded_at = now;
        if !has_under_way(replicas, config.link_watch.from_bytes) {
            return None;
        }
        let stars = replicas.len();
        let can_sound = |star: &usize| replicas[*star].can_sound(config.me);
        self.sounded_in = (1..=stars).map(|step| (self.sounded_in + step) % stars).find(can_sound)?;
        self.last_sounding += 1;
        Some((self.sounded_in, Body::Sounding { origin: config.me, number: self.last_sounding }))
    }
}

/// Whether so many bytes of values are under way at this server, its own and others'.
pub(crate) fn has_under_way(replicas: &[Replica], bytes: u64) -> bool {
    let mut sum = 0;
    let writes = replicas.iter().flat_map(|replica| replica.buffer.values());
    writes.map(|write| u64::from(write.head.value_bytes)).any(|value_bytes| {
        sum += value_bytes;
        sum >= bytes
    })
}

pub(crate) fn on_sounding(
    cx: &mut Context<'_, impl Io>,
    view: &Membership,
    from: ServerId,
    origin: ServerId,
    number: u64,
) {
    let me = cx.me();
    // No values go over a slow link, so what comes over it comes soon, and says nothing of how they would.
    if origin == me || cx.shared.slow.is_slow(from, me) || cx.shared.slow.is_slow(origin, me) {
        return;
    }
    let is_slow = if from != origin {
        cx.shared.slow.on_passed_on(cx.now, origin, number, &cx.config.link_watch)
    } else if passer_of(view, origin, number) == Some(me) {
        let sounding = view.message(Body::Sounding { origin, number });
        for peer in view.peers().iter().filter(|peer| **peer != origin) {
            cx.effects.send(*peer, &sounding);
        }
        false
    } else {
        cx.shared.slow.on_direct(cx.now, origin, number, &cx.config.link_watch)
    };
    // If most links to this server were slow, it would not be the links.
    let slow_after = cx.shared.slow.to(me).count() + 1;
    if is_slow && 2 * slow_after <= view.peers().len() {
        cx.shared.counters.slow_links_found += 1;
        cx.shared.slow.avoid(cx.now, origin, me, &cx.config.link_watch);
    }
}

/// Who passes a sounding on.
fn passer_of(view: &Membership, origin: ServerId, number: u64) -> Option<ServerId> {
    let others = || view.members.iter().copied().filter(|member| *member != origin);
    let count = others().count() as u64;
    others().nth(number.checked_rem(count)? as usize)
}
