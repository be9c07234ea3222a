//! Orders the commits of a client's pipelined writes across shards, at a server that leads those shards.
//!
//! The writes are stamped, sent and synced together. A *barrier* keeps each one's shard from committing it until all members have acked the
//! write before it. Barriers are lifted in the order in which they were set, which is that of the stamps, so they never wait in a cycle.

use std::{collections::VecDeque, time::Duration};

use star_core::{
    error::ErrorCode,
    ids::{Seq, StarId},
    message::ResponseBody,
    protocol::{Effects, Position},
    store::Store,
    time::Time,
};

use crate::{context::Shared, message::Message, node::StarNode, replica::Replica};

/// How long a stalled shard may delay the others. It exceeds a failover.
pub(crate) const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// Stops the commits of a shard until the write at `awaited` can commit.
#[derive(Clone, Copy, Debug)]
struct Barrier {
    star: StarId,
    awaited: Position,
    since: Time,
}

/// The barriers of one server.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    queue: VecDeque<Barrier>,
    /// By shard: for each of its barriers in `queue`, the last seq that may commit.
    limits: Vec<VecDeque<Seq>>,
}

impl Barriers {
    /// Returns the last seq that a shard may commit, if it has a barrier.
    #[inline]
    pub(crate) fn limit(&self, star: StarId) -> Option<Seq> {
        self.limits.get(usize::from(star.0))?.front().copied()
    }

    /// Sets a barrier after the position `last`.
    pub(crate) fn push(&mut self, now: Time, last: Position, awaited: Position) {
        let index = usize::from(last.star.0);
        self.limits.resize_with(self.limits.len().max(index + 1), VecDeque::new);
        self.limits[index].push_back(last.seq);
        self.queue.push_back(Barrier { star: last.star, awaited, since: now });
    }

    fn pop_if(&mut self, is_due: impl FnOnce(&Barrier) -> bool) -> Option<Barrier> {
        let barrier = self.queue.pop_front_if(|barrier| is_due(barrier))?;
        self.limits[usize::from(barrier.star.0)].pop_front();
        Some(barrier)
    }
}

/// Returns the position after which this server stamps a shard's next write, if it is the leader. A takeover may still shorten the order.
pub(crate) fn end_of_order(replica: &Replica) -> Option<Position> {
    (replica.installed && replica.view.is_leader()).then(|| Position { star: replica.star, seq: replica.order.last() })
}

impl<S: Store> StarNode<S> {
    /// Lifts the barriers whose writes can commit, and commits both sides in one step.
    #[inline]
    pub(crate) fn lift_barriers<E: Effects<Message>>(&mut self, effects: &mut E) {
        let Self { shared, replicas, config, .. } = self;
        let is_acked = |Barrier { awaited, .. }: &Barrier| {
            let replica = &replicas[usize::from(awaited.star.0)];
            awaited.seq <= replica.order.committed().max(replica.committable(config))
        };
        if std::iter::from_fn(|| shared.barriers.pop_if(is_acked)).count() > 0 {
            self.each_replica(effects, |replica, cx| replica.advance_committed(cx));
        }
    }

    /// Drops all barriers if an old one delays a commit, or one of their shards has another leader. The awaited writes get an error,
    /// because a later one may overtake them.
    pub(crate) fn review_barriers<E: Effects<Message>>(&mut self, effects: &mut E) {
        let Self { shared: Shared { barriers, now, .. }, replicas, config, .. } = &*self;
        let replica = |star: StarId| &replicas[usize::from(star.0)];
        let holds = |&Barrier { star, awaited, since }: &Barrier| {
            let delays = || barriers.limit(star).is_some_and(|limit| limit < replica(star).committable(config));
            let has_timed_out = now.since(since) >= BARRIER_TIMEOUT && delays();
            replica(star).view.is_leader() && replica(awaited.star).view.is_leader() && !has_timed_out
        };
        if barriers.queue.iter().all(holds) {
            return;
        }
        let text = "a shard has stalled or changed its leader during pipelined writes, so this write may or may not be applied, also after \
                    later ones. Retry with the same request_id";
        let unfinished = ResponseBody::error(ErrorCode::Unfinished, text);
        while let Some(Barrier { awaited, .. }) = self.shared.barriers.pop_if(|_| true) {
            let (Replica { order, buffer, .. }, mut cx) = self.parts(awaited.star.0.into(), effects);
            if let Some(asker) = order.get(awaited.seq).and_then(|stamp| buffer.get_mut(&stamp.write)?.asker.take()) {
                cx.answer(asker, &unfinished, &[]);
            }
        }
        self.each_replica(effects, |replica, cx| replica.advance_committed(cx));
    }
}

#[cfg(test)]
mod tests;
