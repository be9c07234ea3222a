//! Two copies: an acknowledged write is on two servers, so that the loss of any one disk does not lose it.
//!
//! A copy that a fault has destroyed still counts, because that was the one lost disk. A copy that its server discards does not.

use star_core::{
    collections::Map,
    ids::{Epoch, Seq, ServerId, StarId},
};

use crate::subject::Glance;

/// The epochs in which a shard was created and last resumed.
type History = (Epoch, Epoch);

/// One server's copy of one shard.
#[derive(Clone, Copy, Debug, Default)]
struct Holding {
    history: History,
    /// The incarnation of the server, and its `ready`, at the last step.
    last: (u64, Seq),
    /// The last write that counts as being there.
    counted: Seq,
}

/// The acknowledged writes of each shard, and their copies.
#[derive(Debug, Default)]
pub(crate) struct TwoCopies {
    acknowledged: Map<StarId, (History, Seq)>,
    holdings: Map<(StarId, ServerId), Holding>,
}

impl TwoCopies {
    /// Records a server's copy after a step. `may_discard`: the step may replace the copy's last writes.
    pub(crate) fn observe(
        &mut self,
        (star, server): (StarId, ServerId),
        life: u64,
        copy: &Glance,
        may_discard: bool,
    ) -> Result<(), String> {
        let holding = self.holdings.entry((star, server)).or_default();
        let before = *holding;
        // A server that a fault has left without any record of the shard still counts as that destroyed copy.
        let history = if copy.founded == Epoch(0) { before.history } else { (copy.founded, copy.resumed) };
        let is_same = before.history == history;
        let is_destroyed = |(_, seq): &(History, Seq)| before.last.1 < *seq && *seq <= before.counted;
        let may_discard = may_discard || self.acknowledged.get(&star).is_some_and(is_destroyed);
        let discards = is_same && before.last.0 == life && copy.ready < before.last.1 && !may_discard;
        let counted = if is_same && !discards { before.counted.max(copy.ready) } else { copy.ready };
        *holding = Holding { history, last: (life, copy.ready), counted };
        let is_needed = |(of, seq): &(History, Seq)| *of == history && (counted.next()..=before.counted).contains(seq);
        if discards && self.acknowledged.get(&star).is_some_and(is_needed) {
            return self.check(star, &format!("server {server} discards"));
        }
        Ok(())
    }

    /// Records that a server has acknowledged a write in the step after which it was [observed](Self::observe).
    pub(crate) fn acknowledge(&mut self, star: StarId, server: ServerId, copy: &Glance) -> Result<(), String> {
        let acknowledged = self.acknowledged.entry(star).or_default();
        let new = ((copy.founded, copy.resumed), copy.committed);
        if new <= *acknowledged {
            return Ok(());
        }
        *acknowledged = new;
        self.check(star, &format!("server {server} acknowledges"))
    }

    fn check(&self, star: StarId, event: &str) -> Result<(), String> {
        let (history, seq) = self.acknowledged.get(&star).copied().unwrap_or_default();
        // A shard that resumes continues the seqs of the copy that it resumes from.
        let has_write = |holding: &Holding| {
            holding.history.0 == history.0 && holding.history.1 >= history.1 && holding.counted >= seq
        };
        let copies = self.holdings.iter().filter(|((of, _), holding)| *of == star && has_write(holding)).count();
        if copies < 2 {
            return Err(format!("two copies: {event} seq {seq} of shard {star}, which one lost disk would lose"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers 0 and 1 have an acknowledged write. The shard resumes at `resumed_at` on two other servers, and server 0 discards its copy.
    fn discard_after_a_resumption(resumed_at: u64) -> Result<(), String> {
        let copy = |resumed, seq| Glance {
            founded: Epoch(1),
            resumed: Epoch(resumed),
            ready: Seq(seq),
            committed: Seq(seq),
            ..Glance::default()
        };
        let mut check = TwoCopies::default();
        let at = |server| (StarId(0), ServerId(server));
        (0..2).try_for_each(|server| check.observe(at(server), 1, &copy(0, 7), false))?;
        check.acknowledge(StarId(0), ServerId(0), &copy(0, 7))?;
        (2..4).try_for_each(|server| check.observe(at(server), 1, &copy(5, resumed_at), false))?;
        check.observe(at(0), 1, &copy(0, 0), false)
    }

    #[test]
    fn copies_of_a_resumed_shard_count_if_they_have_the_write() {
        assert_eq!(discard_after_a_resumption(7), Ok(()));
        assert!(discard_after_a_resumption(6).unwrap_err().contains("server 0 discards seq 7"));
    }
}
