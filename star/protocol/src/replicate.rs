//! A shard's round of replication: followers forward small writes to the leader, it sends them its order, and they ack.

use star_core::{
    ClusterState,
    ids::{Seq, ServerId},
    protocol::Effects,
};

use super::{
    acks::Commit,
    config::{Bug, NodeConfig},
    context::{Context, Io},
    journal::JournalBug,
    message::{Outcome, Stamp, WriteId},
    peer_batch::{Kind, Section},
    record::{self, Record, Records},
    replica::{Buffered, Replica},
};

impl Replica {
    fn section(&self, kind: Kind) -> Section {
        Section { star: self.star, epoch: self.view.epoch, kind }
    }

    /// Adds what this turn has for the shard's other members to the batches.
    pub(crate) fn add_to_batches(&mut self, cx: &mut Context<'_, impl Io>) {
        if !self.installed || self.view.peers().is_empty() {
            return;
        }
        if self.view.leader != cx.me() {
            return self.send_to_leader(cx);
        }
        let commit = self.commit_to_announce(cx);
        let section = self.section(Kind::Commit(commit));
        if let Some(urgent) = self.followers.announce(commit) {
            cx.shared.peer_batches.to(self.view.peers()).add_notice(section, urgent);
        }
        let sent = self.followers.advance_sent(self.order.last());
        if sent < self.order.last() {
            self.add_order(cx, self.view.peers(), sent);
        }
    }

    fn commit_to_announce(&self, cx: &Context<'_, impl Io>) -> Commit {
        let seq =
            if cx.config.has_bug(Bug::UncommittedAnnounced) { self.order.ready() } else { self.order.committed() };
        let cluster = cx.shared.cluster.as_deref();
        Commit { seq, holders_have_base: !self.view.joining.is_empty() && self.holders_have_base(cx.config, cluster) }
    }

    /// At the leader: adds the records after a seq, up to the last one that all followers were sent.
    pub(crate) fn add_order(&self, cx: &mut Context<'_, impl Io>, to: &[ServerId], after: Seq) {
        let after = after.max(self.order.committed());
        let count = self.followers.sent().0.saturating_sub(after.0) as usize;
        let encode = |out: &mut Vec<u8>, (_, stamp): (Seq, &Stamp)| {
            let is_small = |write: &&Buffered| cx.config.is_small(&write.head) && stamp.is_remembered();
            let write = self.buffer.get(&stamp.write).filter(is_small);
            record::encode(out, stamp, write.map(|write| (&write.head, write.value(cx.store))));
        };
        let section = self.section(Kind::Order { first: after.next() });
        let stamps = self.order.iter_after(after).take(count);
        cx.shared.peer_batches.to(to).add_records(section, self.order.len(), stamps, encode);
    }

    /// At the leader: repeats the last commit for one follower.
    pub(crate) fn repeat_commit(&self, cx: &mut Context<'_, impl Io>, to: ServerId) {
        let section = self.section(Kind::Commit(self.commit_to_announce(cx)));
        cx.effects.send(to, &section.alone(&[]));
    }

    fn send_to_leader(&mut self, cx: &mut Context<'_, impl Io>) {
        let leader = self.view.leader;
        if self.leader_link.fetched_up_to.take_if(|seq| *seq <= self.order.ready()).is_some() {
            self.fetch_missing(cx);
        }
        if let Some(wants_commits) = self.leader_link.take_ack(cx.now, !self.reads.waiting.is_empty()) {
            let seq = if cx.config.has_bug(JournalBug::AckBeforeSync) {
                self.order.ready()
            } else {
                self.ackable_seq(cx.config)
            };
            let section = self.section(Kind::Ack { seq, wants_commits });
            cx.shared.peer_batches.to(&[leader]).add_notice(section, [leader].into_iter());
        }
        if !self.leader_link.unsent.is_empty() {
            let origin = cx.me();
            let section = self.section(Kind::Forward);
            let writes =
                self.leader_link.unsent.drain(..).filter_map(|number| self.buffer.get(&WriteId { origin, number }));
            cx.shared.peer_batches.to(&[leader]).add_records(section, 0, writes, |out, write| {
                let stamp = Stamp { write: write.head.id, outcome: Outcome::NotFound, repeat: false };
                record::encode(out, &stamp, Some((&write.head, write.value(cx.store))));
            });
        }
    }

    /// Handles this shard's section of a batch. `from` is the batch's author.
    pub(crate) fn on_section(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        from: ServerId,
        section: Section,
        records: &[u8],
    ) {
        if section.epoch > self.view.epoch {
            return self.early.push(from, section.alone(records));
        }
        let counts_anyway = match section.kind {
            Kind::Ack { .. } => cx.config.has_bug(Bug::EpochMissingFromAcks),
            Kind::Commit(_) | Kind::Order { .. } => cx.config.has_bug(Bug::EpochMissingFromBatches),
            Kind::Forward => false,
        };
        if !counts_anyway && !self.listens_to(cx, from, section.epoch) {
            return;
        }
        let follows = (from == self.view.leader || counts_anyway) && !self.view.peers().is_empty();
        match section.kind {
            Kind::Forward if self.view.is_leader() => self.on_forwarded(cx, from, records),
            Kind::Ack { seq, wants_commits } => self.followers.record_ack(from, seq, Some(wants_commits)),
            Kind::Order { first } if follows => self.on_order(cx, first, records),
            Kind::Commit(commit) if follows && self.installed => {
                self.leader_link.holders_have_base |= commit.holders_have_base;
                self.commit_to(cx, commit.seq);
            }
            _ => {}
        }
        self.advance(cx);
    }

    fn on_forwarded(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, records: &[u8]) {
        for (head, value) in record::decode_all(records).filter_map(|record| record.write) {
            if head.id.origin == from {
                self.take_write(cx, head, value);
            }
        }
    }

    /// Appends the leader's records to the log. A batch on a lap may be overtaken, so those after a gap wait.
    fn on_order(&mut self, cx: &mut Context<'_, impl Io>, mut first: Seq, records: &[u8]) {
        if cx.config.has_bug(Bug::GapInOrderIgnored) {
            first = first.min(self.order.last().next());
        }
        if !self.installed || first > self.order.last().next() {
            return self.leader_link.keep_ahead(first, records);
        }
        let received = self.append_records(cx, first, records);
        self.append_kept_records(cx);
        self.advance_ready(cx, received);
    }

    /// Appends the records that have waited for the log to reach them.
    pub(crate) fn append_kept_records(&mut self, cx: &mut Context<'_, impl Io>) {
        while let Some((first, records)) = self.leader_link.take_ahead(self.order.last()) {
            self.append_records(cx, first, &records);
        }
    }

    /// Appends the records that are new. Returns them all if the journal can take them as they are.
    fn append_records<'r>(
        &mut self,
        cx: &mut Context<'_, impl Io>,
        first: Seq,
        bytes: &'r [u8],
    ) -> Option<Records<'r>> {
        let (mut seq, mut rest, mut is_complete) = (first, bytes, true);
        while let Some(Record { stamp, write }) = record::decode(&mut rest) {
            is_complete &= write.is_some() == stamp.is_remembered();
            let is_new = seq > self.order.last();
            match write {
                Some((head, value)) if is_new && !self.buffer.has_missing() && !self.buffer.contains_key(&head.id) => {
                    self.order.push(stamp);
                    if !self.place_write(cx, head, value, Some(seq)) {
                        self.buffer.add_stamp(stamp.write, seq);
                    }
                }
                _ => {
                    if is_new {
                        self.add_stamp(stamp);
                    }
                    if let Some((head, value)) = write.filter(|_| seq > self.order.ready() && !self.is_held(&stamp)) {
                        self.take_write(cx, head, value);
                    }
                }
            }
            seq = seq.next();
        }
        let (after, last) = (Seq(first.0.checked_sub(1)?), Seq(seq.0 - 1));
        (is_complete && rest.is_empty()).then_some(Records { after, last, bytes })
    }

    /// At the leader: returns whether every holder has the base of this epoch on disk.
    ///
    /// Logs are ranked by epoch after a full stop. If a joining member became a holder earlier, and its log were then cut short, an
    /// incomplete log could outrank a complete one. A holder with a failing disk is exempt, because it may be waiting for its replacement.
    fn holders_have_base(&self, config: &NodeConfig, cluster: Option<&ClusterState>) -> bool {
        let is_exempt = |id: ServerId| self.view.joining.contains(&id) || cluster.is_some_and(|it| it.is_ailing(id));
        let mut acks = self.followers.acks().chain([(config.me, self.ackable_seq(config))]);
        acks.all(|(member, acked)| acked >= self.base || is_exempt(member))
    }

    /// Returns whether this joining member, or the leader of one, still waits for [`Self::holders_have_base`].
    pub(crate) fn awaits_holders(&self, config: &NodeConfig, cluster: Option<&ClusterState>) -> bool {
        if self.view.joining.is_empty() || config.has_bug(JournalBug::PromotedBeforeHoldersSync) {
            false
        } else if self.view.is_leader() {
            !self.holders_have_base(config, cluster)
        } else {
            config.is_durable && self.view.joining.contains(&config.me) && !self.leader_link.holders_have_base
        }
    }
}
