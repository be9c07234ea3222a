//! One server: a replica of each star, the store, and the lease.

use std::sync::Arc;

use bytes::Bytes;
use star_core::{
    ClusterState,
    collections::Set,
    error::ErrorCode,
    ids::{Epoch, Incarnation, ServerId, StarId},
    key::Key,
    message::{Condition, ObjectRequest, RequestBody, ResponseBody},
    note::cluster_mark,
    protocol::{Effects, Input, Load, Position, Protocol, Token},
    replication::{
        gather::Gathers,
        lists::List,
        requests::{Asker, NewWrite, RequestLimits, Requests},
    },
    store::{Modified, Store},
    time::Time,
    view::{Claim, Offer},
};

use super::{
    catch_up::learns_without_space,
    commit_order::end_of_order,
    config::{Bug, NodeConfig},
    context::{Context, Shared},
    journal::{Attachment, JournalBug},
    message::{Body, Message},
    objects::Arrived,
    peer_batch::{continue_lap, sections},
    replica::{Buffered, Replica},
    space::Allowance,
    status::PlaneStatus,
};

/// What the control plane tells a server.
#[derive(Clone, Debug)]
pub enum Control {
    /// What the cluster's state says of this server; comes before the first state of the cluster. Only a server whose
    /// settings say something else has to hear it.
    Joined {
        /// Its number, which it has for life.
        id: ServerId,
        /// The name of this life.
        incarnation: Incarnation,
    },
    /// The cluster's latest state, with the view of every star.
    Cluster(Arc<ClusterState>),
    /// Until when this server may answer reads. [`Time::ZERO`]: not at all.
    Lease {
        /// The first moment at which it may not any more.
        until: Time,
    },
    /// What people should know of the control plane.
    Plane(PlaneStatus),
}

/// One server of a Star cluster, as pure code.
#[derive(Debug)]
pub struct StarNode<S> {
    pub(crate) config: NodeConfig,
    pub(crate) shared: Shared,
    pub(crate) store: S,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) plane: Option<PlaneStatus>,
}

impl<S: Store> StarNode<S> {
    /// A server that knows nothing yet but what is noted in its store: it waits for a view and a lease.
    pub fn new(config: NodeConfig, store: S) -> Self {
        let recalled = |star| {
            let mut replica = Replica::new(star);
            replica.load_progress_record(store.noted(star));
            if store.noted(star).is_some() {
                replica.mark_discontinuity();
            }
            replica
        };
        let replicas = (0..config.stars).map(|star| recalled(StarId(star))).collect();
        let mut shared = Shared { last_write: config.incarnation.first_number(), ..Shared::default() };
        shared.gathers.limit_memory(config.assembly_bytes_max);
        shared.gathers.limit_excess(config.value_bytes_max);
        shared.slow.last_sounding = config.incarnation.first_number();
        let mut node = Self { config, shared, store, replicas, plane: None };
        node.begin_journal(&[]);
        node
    }

    /// This server's settings.
    pub fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// The store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The cluster as this server knows it.
    pub fn cluster(&self) -> Option<&Arc<ClusterState>> {
        self.shared.cluster.as_ref()
    }

    /// Whether this server holds a lease at `now`.
    pub fn has_lease(&self, now: Time) -> bool {
        now < self.shared.lease_until
    }

    /// The store, for what a server does with it beside the protocol: nothing that the trait [`Store`] is for.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// The store, to close it in the end.
    pub fn into_store(mut self) -> S {
        self.checkpoint();
        self.store
    }

    /// The stars at this server.
    pub fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// The stars in which this server has come as far as it must for its next step, in their epochs: a learner that holds
    /// the objects, a joining member that holds the base of its view, or a leaving one that answers nothing any more.
    pub fn may_advance(&self) -> Vec<(StarId, Epoch)> {
        let hasty = self.config.has_bug(Bug::BaseIgnored);
        let unsynced = self.config.has_bug(JournalBug::ServesBeforeSync);
        let holds_base = |one: &Replica| {
            one.installed && one.order.ready() >= one.base && one.view.joining.contains(&self.config.me)
        };
        let cluster = self.shared.cluster.as_deref();
        let is_ready = |one: &Replica| one.may_advance(&self.config) && !one.awaits_holders(&self.config, cluster);
        let may = |one: &&Replica| is_ready(one) || (hasty && one.installed) || (unsynced && holds_base(one));
        let has_space = |one: &&Replica| !learns_without_space(&self.facts(one));
        self.replicas.iter().filter(may).filter(has_space).map(|one| (one.star, one.epoch())).collect()
    }

    /// What the store held of each star when this life began, as the control plane is to know it.
    pub fn claims(&self) -> Vec<Claim> {
        self.replicas.iter().filter_map(Replica::claim).collect()
    }

    /// Why this server must restart, if it must.
    pub fn failure(&self) -> Option<String> {
        let star = self.replicas.iter().find(|replica| replica.disk.attachment == Attachment::Failed)?.star;
        Some(format!(
            "its journal lacks writes of star {star} that other servers have committed, so it is an older copy or was truncated. \
             Restart the server: it then treats the star as damaged"
        ))
    }

    /// The stars of which this server has noted all that it can, in their epochs: nothing is under way.
    pub fn settled(&self) -> Vec<(StarId, Epoch)> {
        let is_settled = |one: &&Replica| {
            one.installed
                && one.order.committed() == one.order.last()
                && one.followers.has_announced(one.order.committed())
        };
        self.replicas.iter().filter(is_settled).map(|one| (one.star, one.epoch())).collect()
    }

    /// What this server has of stars without members.
    pub fn offers(&self) -> Vec<Offer> {
        let synced = self.store.synced_journal();
        self.replicas.iter().filter_map(|replica| replica.offer(synced)).collect()
    }

    #[inline(never)]
    fn on_control<E: Effects<Message>>(&mut self, effects: &mut E, control: Control) {
        match control {
            Control::Cluster(cluster) => {
                // A state in which this server's place is taken by another life of it is not about this one.
                let me = cluster.server(self.config.me);
                if me.is_some_and(|record| record.incarnation == self.config.incarnation) {
                    self.shared.cluster_mark = cluster_mark(&cluster.cluster);
                    self.shared.progress.forget_restarted(self.shared.cluster.as_deref(), &cluster);
                    self.shared.cluster = Some(Arc::clone(&cluster));
                    self.shared.leaders = cluster.stars.iter().map(|view| view.leader).collect::<Set<_>>().len();
                    self.store.rely_on_journal(cluster.relies_on_journals());
                    for (star, view) in cluster.stars.iter().enumerate().take(self.replicas.len()) {
                        let (replica, mut cx) = self.parts(star, effects);
                        replica.write_clock.invalidate();
                        replica.adopt(&mut cx, view);
                        replica.verify(cx.shared);
                    }
                    self.review_barriers(effects);
                    self.shared.journal.cluster(&cluster);
                    self.shared.probes.set_cluster(self.shared.now, &cluster, self.config.me);
                    self.choose_clocks();
                    self.send_wall_clock(effects);
                }
            }
            Control::Joined { id, incarnation } => {
                self.config.me = id;
                if incarnation != self.config.incarnation {
                    self.set_incarnation(incarnation);
                }
            }
            Control::Plane(plane) => {
                self.plane = Some(plane);
                self.choose_clocks();
            }
            Control::Lease { until } => {
                let before = self.shared.lease_until;
                let now = self.shared.now;
                // An expired lease counts when the agent gives it up, or renews it late.
                let is_lost = before != Time::ZERO && (until == Time::ZERO || (before <= now && until > now));
                self.shared.counters.leases_lost += u64::from(is_lost);
                self.shared.lease_until = until;
                self.store.set_lease(until);
            }
        }
    }

    #[inline(never)]
    fn on_peer<E: Effects<Message>>(&mut self, effects: &mut E, from: ServerId, message: Message) {
        match &message.body {
            Body::Batch => return self.on_peer_batch(effects, from, &message.tail),
            Body::Lap { leader, rest } => {
                continue_lap(effects, *leader, rest, &message.tail);
                return self.on_peer_batch(effects, *leader, &message.tail);
            }
            _ => {}
        }
        let star = usize::from(message.star.0);
        if star < self.replicas.len() && message.epoch > Epoch(0) {
            let (replica, mut cx) = self.parts(star, effects);
            replica.on_message(&mut cx, from, message);
            replica.verify(cx.shared);
        }
    }

    fn on_peer_batch<E: Effects<Message>>(&mut self, effects: &mut E, from: ServerId, batch: &Bytes) {
        for (section, records) in sections(batch) {
            let star = usize::from(section.star.0);
            if star < self.replicas.len() && section.epoch > Epoch(0) {
                let (replica, mut cx) = self.parts(star, effects);
                replica.on_section(&mut cx, from, section, records);
                replica.verify(cx.shared);
            }
        }
    }

    /// Lifts the barriers whose writes can commit, and commits both sides in one step.
    #[inline]
    fn lift_barriers<E: Effects<Message>>(&mut self, effects: &mut E) {
        if self.shared.barriers.lift(&self.config, &self.replicas) {
            self.each_replica(effects, |replica, cx| replica.advance_committed(cx));
        }
    }

    /// Drops all barriers if one of them cannot hold. The awaited writes get an error, because a later one may overtake them.
    fn review_barriers<E: Effects<Message>>(&mut self, effects: &mut E) {
        if self.shared.barriers.all_hold(self.shared.now, &self.config, &self.replicas) {
            return;
        }
        let text = "a shard has stalled or changed its leader during pipelined writes, so this write may or may not be applied, also after \
                    later ones. Retry with the same request_id";
        let unfinished = ResponseBody::error(ErrorCode::Unfinished, text);
        while let Some(awaited) = self.shared.barriers.pop() {
            let (Replica { order, buffer, .. }, mut cx) = self.parts(awaited.star.0.into(), effects);
            if let Some(asker) = order.get(awaited.seq).and_then(|stamp| buffer.get_mut(&stamp.write)?.asker.take()) {
                cx.answer(asker, &unfinished, &[]);
            }
        }
        self.each_replica(effects, |replica, cx| replica.advance_committed(cx));
    }

    /// Goes on with what has waited for values from the disk.
    fn take_fetched<E: Effects<Message>>(&mut self, effects: &mut E) {
        let keys = self.store.take_fetched();
        if !keys.is_empty() {
            let keys: Set<Key> = keys.into_iter().collect();
            self.each_replica(effects, |replica, cx| replica.on_fetched(cx, &keys));
            self.shared.lists.on_fetched();
        }
    }

    /// Has the stars say what this turn gave cause to say.
    fn end_turn_of_touched<E: Effects<Message>>(&mut self, effects: &mut E) {
        let mut touched = std::mem::take(&mut self.shared.touched);
        touched.sort_unstable();
        for star in touched.drain(..) {
            let (replica, mut cx) = self.parts(star.0.into(), effects);
            if cx.shared.violation.is_none() {
                replica.end_turn(&mut cx);
            }
            replica.is_touched = false;
        }
        self.shared.touched = touched;
        if self.shared.violation.is_none() {
            self.shared.counters.laps += self.shared.peer_batches.send(self.config.me, &self.shared.slow, effects);
        }
    }

    pub(crate) fn each_replica<E: Effects<Message>>(
        &mut self,
        effects: &mut E,
        mut act: impl FnMut(&mut Replica, &mut Context<'_, (S, E)>),
    ) {
        for star in 0..self.replicas.len() {
            let (replica, mut cx) = self.parts(star, effects);
            act(replica, &mut cx);
            replica.verify(cx.shared);
        }
    }
}

impl<S: Store> Requests<Message> for StarNode<S> {
    fn limits(&self) -> RequestLimits {
        let NodeConfig { stars, key_bytes_max, value_bytes_max, .. } = self.config;
        RequestLimits { stars, key_bytes_max, value_bytes_max }
    }

    fn gathers(&mut self) -> &mut Gathers {
        &mut self.shared.gathers
    }

    fn refuse_overload(&self, charged: u64) -> Option<ResponseBody> {
        let refusal = self.shared.refuse_overload(&self.config, charged);
        refusal.or_else(|| self.shared.write_queue.refuse_if_full(&self.config, &self.store))
    }

    fn on_batch_refused(&mut self, refusal: &ResponseBody, charged_bytes: u64) {
        self.shared.overload.record_refusal(refusal, charged_bytes);
    }

    fn read<E: Effects<Message>>(&mut self, effects: &mut E, asker: Asker, key: &Key) {
        let (replica, mut cx) = self.parts(key.star(self.config.stars).0.into(), effects);
        replica.get(&mut cx, asker, key);
    }

    #[inline]
    fn begin<E: Effects<Message>>(&mut self, effects: &mut E, asker: Asker, write: NewWrite) {
        let (replica, mut cx) = self.parts(write.key.star(self.config.stars).0.into(), effects);
        if let Some(refusal) = replica.refuse_native(&cx, &write.key, write.condition) {
            return cx.answer(asker, &refusal, &[]);
        }
        // A restore uses a SET for an object that had no time.
        let modified = matches!(write.condition, Condition::Restore { .. }).then_some(Modified::NONE);
        replica.begin(&mut cx, asker, write, Allowance::Ordinary, modified);
    }

    fn list<E: Effects<Message>>(&mut self, _effects: &mut E, list: List) {
        self.begin_list(list);
    }

    fn on_object_request<E: Effects<Message>>(
        &mut self,
        effects: &mut E,
        token: Token,
        request: ObjectRequest,
        value: Bytes,
    ) {
        self.handle_object_request(effects, Arrived { at: self.shared.now, token, request, value });
    }

    fn status(&self) -> String {
        self.status().to_json()
    }
}

impl<S: Store> Protocol for StarNode<S> {
    type Message = Message;
    type Control = Control;

    fn step<E: Effects<Message>>(&mut self, now: Time, input: Input<Message, Control>, effects: &mut E) {
        if self.shared.violation.is_some() {
            return;
        }
        self.shared.now = now;
        self.record_activity(&input);
        match input {
            Input::Request { token, request } => self.on_request(effects, token, request),
            Input::Message { from, message } => self.on_peer(effects, from, message),
            Input::Control(control) => self.on_control(effects, control),
            Input::LinkUp(peer) => {
                self.shared.wall_clock.on_link_up(peer);
                self.send_wall_clock(effects);
                self.each_replica(effects, |replica, cx| replica.on_link_up(cx, peer));
            }
            Input::LinkDown(_) => {}
            Input::Tick => {
                self.each_replica(effects, |replica, cx| replica.on_tick(cx));
                self.expire_queued_writes(effects);
                self.review_barriers(effects);
                self.shared.overload.on_tick(now);
                self.watch_links(effects);
                self.send_probes(effects);
                self.send_wall_clock(effects);
                self.retry_awaiting_clocks(effects);
                self.repair_values(effects);
                self.drop_moved_stars(effects);
                self.checkpoint_when_due();
                self.record_referenced_commits();
                self.shared.journal.may_record_committed = true;
                self.review_activity();
            }
        }
        self.finish_lists(effects);
    }

    fn expect(&self, inputs: &[Input<Message, Control>]) {
        self.store.expect(inputs.iter().filter_map(key_of));
    }

    fn position_of(&self, token: Token, key: &Key) -> Option<Position> {
        let replica @ Replica { order, buffer, .. } = &self.replicas[usize::from(key.star(self.config.stars).0)];
        let write_at = |seq| buffer.get(&order.get(seq)?.write);
        let end = end_of_order(replica)
            .filter(|end| write_at(end.seq).is_some_and(|write| write.asker == Some(Asker::Client(token))))?;
        let is_old = |write: &Buffered| self.shared.now.since(write.arrived_at) >= self.config.barrier_timeout;
        // A stalled shard would delay the others again.
        (!write_at(order.committed().next()).is_some_and(is_old)).then_some(end)
    }

    fn commit_after(&mut self, now: Time, earlier: Position, key: &Key) -> bool {
        let end = end_of_order(&self.replicas[usize::from(key.star(self.config.stars).0)]);
        end.map(|end| self.shared.barriers.push(now, end, earlier)).is_some()
    }

    fn violated_invariant(&self) -> Option<&dyn std::error::Error> {
        Some(self.violation()?)
    }

    fn may_skip_ticks(&self) -> bool {
        self.is_quiet()
    }

    fn has_lost_lease(&self, now: Time) -> bool {
        !self.has_lease(now) && (self.shared.lease_until > Time::ZERO || self.shared.counters.leases_lost > 0)
    }

    fn serves_alone(&self) -> bool {
        let mut served = self.replicas.iter().filter(|replica| replica.serves(self.config.me)).peekable();
        served.peek().is_some() && served.all(|replica| replica.view.serving().count() == 1)
    }

    fn observe_load(&mut self, load: &Load) {
        self.shared.peer_batches.set_load(load);
    }

    fn end_turn<E: Effects<Message>>(&mut self, now: Time, effects: &mut E) {
        self.verify_touched();
        if self.shared.violation.is_some() {
            return;
        }
        self.shared.now = now;
        // Written down first: a journal in memory keeps it at once, and then it is acknowledged with all else that is said.
        self.end_batch(effects);
        loop {
            self.poll_synced(effects);
            self.take_fetched(effects);
            self.lift_barriers(effects);
            if self.shared.repair_pass.is_due {
                self.repair_values(effects);
            }
            self.end_turn_of_touched(effects);
            // What was waited for may have come with a sync.
            self.finish_lists(effects);
            let has_new_writes = self.start_queued_writes(effects);
            // A journal in memory may keep what it gets at once.
            if !self.end_batch(effects) && !has_new_writes {
                break;
            }
        }
        self.reply_to_probes(effects);
    }
}

/// The key whose object an input is about, if it is one.
#[inline]
fn key_of(input: &Input<Message, Control>) -> Option<&Key> {
    match input {
        Input::Message { message: Message { body: Body::Write(head), .. }, .. } => Some(&head.key),
        Input::Request { request, .. } => match &request.body {
            RequestBody::Get { key } | RequestBody::Set { key, .. } | RequestBody::Delete { key, .. } => Some(key),
            _ => None,
        },
        _ => None,
    }
}

/// What is noted in a store, as the control plane is to know it.
pub fn claims(store: &impl Store, stars: u16) -> Vec<Claim> {
    let stars = (0..stars).map(StarId);
    stars.filter_map(|star| store.noted(star).map(|note| Claim::new(star, &note))).collect()
}
