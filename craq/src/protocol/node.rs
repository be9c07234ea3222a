//! One server: a replica of each star, the store, and the lease.

use std::{collections::BTreeSet, sync::Arc};

use serde_json::json;
use star_control::ClusterState;
use star_core::{
    admission::only_plain_objects,
    ids::{Epoch, Incarnation, ServerId, StarId},
    key::Key,
    message::ResponseBody,
    protocol::{Effects, Hosted, Input, Protocol},
    replication::{
        gather::Gathers,
        lists::{List, ListKind},
        requests::{Asker, NewWrite, RequestLimits, Requests},
    },
    store::Objects,
    time::Time,
};

use super::{
    config::NodeConfig,
    context::{Context, Counters, Shared},
    invariants,
    message::Message,
    replica::{Replica, Waiter},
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
}

/// One server of a CRAQ cluster, as pure code.
#[derive(Debug)]
pub struct CraqNode<S> {
    config: NodeConfig,
    shared: Shared,
    store: S,
    replicas: Vec<Replica>,
    cluster: Option<Arc<ClusterState>>,
}

impl<S: Objects> CraqNode<S> {
    /// A server that knows nothing yet: it waits for a view and a lease.
    pub fn new(config: NodeConfig, store: S) -> Self {
        let first_own = config.incarnation.first_number();
        let replicas = (0..config.stars).map(|star| Replica::new(StarId(star), first_own)).collect();
        Self { config, shared: Shared::default(), store, replicas, cluster: None }
    }

    /// This server's settings.
    pub fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// The store.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The store, to close it in the end.
    pub fn into_store(self) -> S {
        self.store
    }

    /// The stars at this server.
    pub fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// The stars in which this server has come as far as it must for its next step, in their epochs: a learner that holds
    /// the objects, a joining member that holds the base of its view, or a leaving one that answers nothing any more.
    pub fn may_advance(&self) -> Vec<(StarId, Epoch)> {
        let me = self.config.me;
        self.replicas.iter().filter(|one| one.may_advance(me)).map(|one| (one.star, one.epoch())).collect()
    }

    /// A replica, and the rest of the server around it.
    fn parts<'a, E>(&'a mut self, star: usize, effects: &'a mut E) -> (&'a mut Replica, Context<'a, S, E>) {
        let Self { config, shared, store, replicas, .. } = self;
        let now = shared.now;
        (&mut replicas[star], Context { now, config, store, effects, shared })
    }

    fn on_control<E: Effects<Message>>(&mut self, effects: &mut E, control: Control) {
        match control {
            Control::Cluster(cluster) => {
                // A state in which this server's place is taken by another life of it is not about this one.
                let me = cluster.server(self.config.me);
                if me.is_some_and(|record| record.incarnation == self.config.incarnation) {
                    for (star, view) in cluster.stars.iter().enumerate().take(self.replicas.len()) {
                        let (replica, mut cx) = self.parts(star, effects);
                        replica.adopt(&mut cx, view);
                    }
                    self.cluster = Some(cluster);
                }
            }
            Control::Joined { id, incarnation } => {
                (self.config.me, self.config.incarnation) = (id, incarnation);
                self.replicas.iter_mut().for_each(|replica| replica.last_own = incarnation.first_number());
            }
            Control::Lease { until } => {
                self.shared.lease_until = until;
                let certain_until = self.shared.certain_until;
                // Without a lease nothing is certain from now on.
                self.shared.certain_until =
                    if until == Time::ZERO { certain_until.min(self.shared.now) } else { certain_until.max(until) };
                self.store.set_lease(until);
            }
        }
    }

    fn on_peer<E: Effects<Message>>(&mut self, effects: &mut E, from: ServerId, message: Message) {
        let star = usize::from(message.star.0);
        if star < self.replicas.len() && message.epoch > Epoch(0) {
            let (replica, mut cx) = self.parts(star, effects);
            replica.on_message(&mut cx, from, message);
        }
    }

    fn each_replica<E: Effects<Message>>(
        &mut self,
        effects: &mut E,
        mut act: impl FnMut(&mut Replica, &mut Context<'_, S, E>),
    ) {
        for star in 0..self.replicas.len() {
            let (replica, mut cx) = self.parts(star, effects);
            act(replica, &mut cx);
        }
    }

    /// Answers a list once the tails have said what is committed, where they must be asked.
    fn begin_list<E: Effects<Message>>(&mut self, effects: &mut E, list: List) {
        if !matches!(list.kind, ListKind::Keys) {
            return effects.reply(list.token, &only_plain_objects(), &[]);
        }
        let number = self.shared.lists.next_number();
        let mut waits_for = BTreeSet::new();
        for star in &list.stars {
            let (replica, cx) = self.parts(star.0.into(), effects);
            if replica.list_must_ask(&cx, &list.prefix) {
                replica.readers.push(Waiter::List(number));
                waits_for.insert(replica.star);
            }
        }
        self.shared.lists.open(number, list, waits_for);
    }

    /// Answers the lists that wait for nothing any more.
    fn finish_lists<E: Effects<Message>>(&mut self, effects: &mut E) {
        while let Some(list) = self.shared.lists.next_ready() {
            let refusal = list.stars.iter().find_map(|star| {
                let (replica, cx) = self.parts(star.0.into(), effects);
                replica.refuse_service(&cx)
            });
            let answer = refusal.unwrap_or_else(|| list.page(&self.store));
            effects.reply(list.token, &answer, &[]);
        }
    }

    /// What was done since the server started.
    pub fn counters(&self) -> Counters {
        self.shared.counters
    }

    /// This server's status as JSON text.
    fn status(&self) -> String {
        let lease_ms = self.shared.lease_until.since(self.shared.now).as_millis() as u64;
        let stars: Vec<_> = self
            .replicas
            .iter()
            .map(|replica| {
                json!({
                    "id": replica.star,
                    "epoch": replica.view.epoch,
                    "installed": replica.installed,
                    "serving": replica.serves(self.config.me),
                    "chain": replica.chain.order(),
                    "leader": replica.view.leader,
                    "committed": replica.committed,
                    "ready": replica.ready(),
                    "buffered": replica.own.len(),
                    "dirty": replica.dirty.len(),
                    "sessions": replica.sessions.len(),
                })
            })
            .collect();
        json!({
            "name": self.config.name,
            "id": self.config.me,
            "incarnation": self.config.incarnation,
            "lease_ms": lease_ms,
            "store": self.store.usage(),
            "buffer_bytes": self.shared.own_bytes,
            "counters": self.shared.counters,
            "stars": stars,
            "cluster": self.cluster.as_deref(),
        })
        .to_string()
    }

    /// Whether nothing is unfinished at this server.
    pub fn is_idle(&self) -> bool {
        self.replicas.iter().all(Replica::is_idle) && self.shared.lists.is_empty() && self.shared.gathers.is_empty()
    }

    /// What is wrong with this server, if anything.
    pub fn check(&self) -> Result<(), String> {
        self.replicas.iter().try_for_each(|replica| invariants::check(replica, &self.store, self.config.me))
    }
}

impl<S: Objects> Requests<Message> for CraqNode<S> {
    fn limits(&self) -> RequestLimits {
        let NodeConfig { stars, key_bytes_max, value_bytes_max, .. } = self.config;
        RequestLimits { stars, key_bytes_max, value_bytes_max }
    }

    fn gathers(&mut self) -> &mut Gathers {
        &mut self.shared.gathers
    }

    fn refuse_overload(&self, charged: u64) -> Option<ResponseBody> {
        self.shared.refuse_overload(&self.config, charged)
    }

    fn read<E: Effects<Message>>(&mut self, effects: &mut E, asker: Asker, key: &Key) {
        let (replica, mut cx) = self.parts(key.star(self.config.stars).0.into(), effects);
        replica.get(&mut cx, asker, key);
    }

    fn begin<E: Effects<Message>>(&mut self, effects: &mut E, asker: Asker, write: NewWrite) {
        let (replica, mut cx) = self.parts(write.key.star(self.config.stars).0.into(), effects);
        replica.begin(&mut cx, asker, write);
    }

    fn list<E: Effects<Message>>(&mut self, effects: &mut E, list: List) {
        self.begin_list(effects, list);
    }

    fn status(&self) -> String {
        self.status()
    }
}

impl<S: Objects> Protocol for CraqNode<S> {
    type Message = Message;
    type Control = Control;

    fn step<E: Effects<Message>>(&mut self, now: Time, input: Input<Message, Control>, effects: &mut E) {
        self.shared.now = now;
        match input {
            Input::Request { token, request } => self.on_request(effects, token, request),
            Input::Message { from, message } => self.on_peer(effects, from, message),
            Input::Control(control) => self.on_control(effects, control),
            Input::LinkUp(peer) => self.each_replica(effects, |replica, cx| replica.on_link_up(cx, peer)),
            Input::LinkDown(_) => {}
            Input::Tick => self.each_replica(effects, |replica, cx| replica.on_tick(cx)),
        }
        self.finish_lists(effects);
    }

    fn expect(&self, inputs: &[Input<Message, Control>]) {
        self.store.expect(inputs.iter().filter_map(|input| match input {
            Input::Request { request, .. } => request.body.key(),
            _ => None,
        }));
    }

    fn end_turn<E: Effects<Message>>(&mut self, now: Time, effects: &mut E) {
        self.shared.now = now;
        self.each_replica(effects, |replica, cx| replica.end_turn(cx));
        self.finish_lists(effects);
    }
}

/// A node notes nothing in its store that a later life could go on with: of [`Hosted`] it needs no more than this.
impl<S: Objects + 'static> Hosted for CraqNode<S> {
    type Store = S;

    fn joined(id: ServerId, incarnation: Incarnation) -> Control {
        Control::Joined { id, incarnation }
    }

    fn cluster(state: Arc<ClusterState>) -> Control {
        Control::Cluster(state)
    }

    fn lease(until: Time) -> Control {
        Control::Lease { until }
    }

    fn may_advance(&self) -> Vec<(StarId, Epoch)> {
        self.may_advance()
    }

    fn into_store(self) -> S {
        self.into_store()
    }
}
