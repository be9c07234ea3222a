//! The option `--changes`: clients follow watches and feeds from server to server. This file connects them to the world.
//! `DESIGN/testing.md` lists the checks.

mod order;
mod progress;
mod reader;

use serde::{Deserialize, Serialize};
use star_core::{
    ids::{Seq, ServerId, StarId},
    message::{ResponseBody, ShardPosition, WatchRequest},
    protocol::Token,
};

use self::{
    order::Order,
    reader::{Call, Reader},
};
use super::{
    Event, World,
    parcel::digest,
    server::Arrival,
    settings::{MS, Settings},
};
use crate::{random::Random, subject::Subject};

/// The connection of the first reader. Lower ones belong to the other clients.
const FIRST_CONNECTION: u64 = 1 << 21;

/// What the readers have met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeCounts {
    /// Changes that watchers have received.
    pub watched: u64,
    /// Those of them that their server had from a catch-up, or from before a restart.
    pub inherited: u64,
    /// Changes that consumers of feeds have received.
    pub consumed: u64,
    /// Segments that leaders have written, in worlds without other chunks.
    pub segments: u64,
    /// Gaps of watchers that had fallen behind.
    pub watch_gaps: u64,
    /// Gaps of feeds at their limit.
    pub limit_gaps: u64,
    /// Gaps at the start of a new history.
    pub loss_gaps: u64,
    /// Shards whose objects a feed's replay has given in full.
    pub replays: u64,
}

impl ChangeCounts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.watched += other.watched;
        self.inherited += other.inherited;
        self.consumed += other.consumed;
        self.segments += other.segments;
        self.watch_gaps += other.watch_gaps;
        self.limit_gaps += other.limit_gaps;
        self.loss_gaps += other.loss_gaps;
        self.replays += other.replays;
    }
}

/// The state of the option.
pub(super) struct Changes {
    readers: Vec<Reader>,
    /// By shard.
    orders: Vec<Order>,
    /// By server and shard: the first seq that it has applied as a member since it started.
    first_applied: Vec<Vec<Option<Seq>>>,
    /// The responses that a server has just given to watch requests.
    responses: Vec<(Token, ResponseBody)>,
    pub(super) counts: ChangeCounts,
}

/// An event of the option.
pub(crate) enum ChangeEvent {
    /// A reader sends its next request, unless a response has come since it planned that.
    Wake { reader: usize, attempt: u64 },
    /// A watch request reaches a server.
    Watch { server: ServerId, life: u64, token: Token, request: Box<WatchRequest> },
}

/// Returns whether a request comes from a reader.
pub(super) fn is_reader_request(token: Token) -> bool {
    token.connection >= FIRST_CONNECTION
}

impl Changes {
    /// Returns the state if the option is on. Its random numbers are separate, so that other runs do not depend on it.
    pub(super) fn new(seed: u64, world: &Settings) -> Option<Self> {
        world.has_readers.then(|| Self {
            readers: Reader::all(&mut Random::new(seed ^ 0x4348_414e_4745), world.stars),
            orders: (0..world.stars).map(|_| Order::default()).collect(),
            first_applied: vec![Vec::new(); world.servers.into()],
            responses: Vec::new(),
            counts: ChangeCounts::default(),
        })
    }
}

impl<S: Subject> World<S> {
    pub(super) fn begin_changes(&mut self) {
        for reader in 0..self.changes.as_ref().map_or(0, |changes| changes.readers.len()) {
            self.queue.plan(0, Event::Change(ChangeEvent::Wake { reader, attempt: 0 }));
        }
    }

    /// Makes a server that has just started report its committed writes.
    pub(super) fn begin_recording(&mut self, id: ServerId) {
        let node = self.servers[usize::from(id.0)].node.as_mut().and_then(S::as_star_mut);
        if let Some((changes, node)) = self.changes.as_mut().zip(node) {
            node.take_applied();
            changes.first_applied[usize::from(id.0)] = vec![None; self.settings.stars.into()];
        }
    }

    /// Starts all readers again, because the operator has given up the cluster. Its epochs may repeat.
    pub(super) fn restart_readers(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes.readers.iter_mut().for_each(Reader::restart);
            changes.orders.fill_with(Order::with_excused_gaps);
        }
    }

    /// Lets feeds have gaps in the shards that have lost writes or their change logs, or in which a leader may be unable to archive.
    pub(super) fn excuse_gaps(&mut self) {
        let Some(changes) = &mut self.changes else { return };
        let has_store_faults = self.settings.objects.is_some_and(|objects| {
            objects.damages_values || objects.usable_bytes.is_some() || objects.free_bytes_at_restart.is_some()
        });
        for (order, view) in changes.orders.iter_mut().zip(&self.plane.state().stars) {
            let has_lost_writes = view.may_lack_writes || self.foundations.latest_place(view.star) > 0;
            // The merge of damaged snapshots restores only the objects.
            let has_lost_log = view.resumed.is_some() && (self.settings.sync.is_none() || self.damaged > 0);
            order.excuses_gaps |= has_lost_writes || has_lost_log || has_store_faults;
        }
    }

    /// Adds the writes that a server has just committed to the orders.
    pub(super) fn record_changes(&mut self, id: ServerId) -> Result<(), String> {
        let node = self.servers[usize::from(id.0)].node.as_mut().and_then(S::as_star_mut);
        let Some((changes, node)) = self.changes.as_mut().zip(node) else { return Ok(()) };
        for applied in node.take_applied() {
            let star = usize::from(applied.star.0);
            let replica = &node.replicas()[star];
            // A server outside the view may apply uncommitted writes, to keep them during its catch-up.
            if replica.view().is_member(id) {
                changes.first_applied[usize::from(id.0)][star].get_or_insert(applied.seq);
                let is_segment = self.objects.is_none() && order::is_chunk_write(&applied);
                let is_new = changes.orders[star].record(replica.end_of_changes().history, applied)?;
                changes.counts.segments += u64::from(is_new && is_segment);
            }
        }
        Ok(())
    }

    pub(super) fn on_change_event(&mut self, event: ChangeEvent) {
        match event {
            ChangeEvent::Wake { reader, attempt } => self.wake_reader(reader, attempt),
            ChangeEvent::Watch { server, life, token, request } if self.lives(server, life) => {
                self.arrive(server, Arrival::Watch { token, request });
            }
            ChangeEvent::Watch { .. } => {}
        }
    }

    fn wake_reader(&mut self, index: usize, attempt: u64) {
        let ends = self.served_ends().filter(|_| self.healing);
        let Some(Changes { readers, orders, .. }) = &mut self.changes else { return };
        let reader = &mut readers[index];
        if reader.attempt != attempt {
            return;
        }
        if ends.is_some_and(|ends| reader.has_reached(orders, &ends)) {
            return self.queue.plan(self.now + 5 * MS, Event::Change(ChangeEvent::Wake { reader: index, attempt }));
        }
        let server = reader.pick_server(self.settings.servers);
        let life = self.servers[usize::from(server.0)].life;
        let call = reader.next_call(self.healing);
        let token = Token { connection: FIRST_CONNECTION + index as u64, request: reader.attempt };
        let mut timeout = self.settings.workload.timeout;
        let event = match call {
            Call::Watch(request) => {
                timeout += u64::from(request.wait_ms) * MS;
                Event::Change(ChangeEvent::Watch { server, life, token, request: Box::new(request) })
            }
            Call::Feed(request) => Event::Ask { server, life, token, request: Box::new(request.into()) },
        };
        self.queue.plan(self.now + self.network.other_delay(), event);
        self.queue.plan(self.now + timeout, Event::Change(ChangeEvent::Wake { reader: index, attempt: token.request }));
    }

    /// Gives a watch request to a server, within its turn.
    pub(super) fn start_watch(&mut self, id: ServerId, token: Token, request: WatchRequest) {
        self.trace.event(self.now, &[50, token.connection, id.0.into(), digest(&request)], &[], || {
            format!("{id} <- reader {} #{}  {request:?}", token.connection - FIRST_CONNECTION, token.request)
        });
        let server = &mut self.servers[usize::from(id.0)];
        let now = server.clock(self.now);
        if let Some((changes, node)) = self.changes.as_mut().zip(server.node.as_mut().and_then(S::as_star_mut)) {
            changes.responses.extend(node.watch(now, token, request).map(|response| (token, response)));
        }
    }

    /// Lets a server answer its waiting watch requests after its turn.
    pub(super) fn answer_watches(&mut self, id: ServerId) -> Result<(), String> {
        let node = self.servers[usize::from(id.0)].node.as_mut().and_then(S::as_star_mut);
        if let Some((changes, node)) = self.changes.as_mut().zip(node) {
            node.answer_watches(&mut |token, response| changes.responses.push((token, response.clone())));
        }
        self.check_watch_responses(id)
    }

    /// Judges a server's responses at once, while the orders are those that it has seen. The readers then wait for the network.
    pub(super) fn check_watch_responses(&mut self, id: ServerId) -> Result<(), String> {
        let responses = self.changes.as_mut().map_or_default(|changes| std::mem::take(&mut changes.responses));
        responses.iter().try_for_each(|(token, response)| self.give_to_reader(Some(id), *token, response))
    }

    pub(super) fn on_feed_response(&mut self, token: Token, response: &ResponseBody) -> Result<(), String> {
        self.give_to_reader(None, token, response)
    }

    fn give_to_reader(&mut self, from: Option<ServerId>, token: Token, response: &ResponseBody) -> Result<(), String> {
        let index = (token.connection - FIRST_CONNECTION) as usize;
        self.trace.event(self.now, &[51, token.connection, token.request, digest(response)], &[], || {
            format!("reader {index} <- #{}  {response:?}", token.request)
        });
        let has_history_ended = self.has_history_ended();
        let Some(Changes { readers, orders, first_applied, counts, .. }) = &mut self.changes else { return Ok(()) };
        let reader = &mut readers[index];
        if reader.attempt != token.request || has_history_ended {
            return Ok(());
        }
        let first_applied = from.map_or(&[][..], |id| &first_applied[usize::from(id.0)]);
        reader
            .on_response(response, orders, first_applied, counts)
            .map_err(|what| format!("reader {index}: {what}"))?;
        let at = self.now + self.network.other_delay() + reader.pause(self.healing);
        self.queue.plan(at, Event::Change(ChangeEvent::Wake { reader: index, attempt: reader.attempt }));
        Ok(())
    }

    /// Returns a server that leads a shard.
    fn leader_of(&self, star: StarId) -> Option<&crate::campaign::Star> {
        let leader = self.plane.state().stars.get(usize::from(star.0))?.leader;
        let node = self.servers[usize::from(leader.0)].node.as_ref()?.as_star()?;
        node.replicas()[usize::from(star.0)].serves(leader).then_some(node)
    }

    /// Returns the end of each shard's changes, if all shards have leaders.
    fn served_ends(&self) -> Option<Vec<ShardPosition>> {
        let end = |star: u16| Some(self.leader_of(StarId(star))?.replicas()[usize::from(star)].end_of_changes());
        (0..self.settings.stars).map(end).collect()
    }

    /// Describes a reader that has yet to receive changes.
    pub(super) fn unfinished_reader(&self) -> Option<String> {
        let Changes { readers, orders, .. } = self.changes.as_ref()?;
        let ends = self.served_ends();
        let is_behind = |reader: &Reader| ends.as_ref().is_none_or(|ends| !reader.has_reached(orders, ends));
        readers.iter().position(is_behind).map(|index| format!("reader {index} has not received all changes"))
    }

    /// Compares what each reader has replayed with the objects.
    pub(super) fn check_replays(&mut self) -> Result<(), String> {
        let Some(mut changes) = self.changes.take() else { return Ok(()) };
        for star in (0..self.settings.stars).map(StarId) {
            let store = self.leader_of(star).ok_or("a shard has no leader at the end")?.store();
            let objects = store.objects().filter(|(key, ..)| key.star(self.settings.stars) == star);
            let objects = objects.map(|(key, version, _)| (key.clone(), version)).collect();
            for (index, reader) in changes.readers.iter().enumerate() {
                reader
                    .check_replay(star, &objects, &mut changes.counts)
                    .map_err(|what| format!("reader {index}: {what}"))?;
            }
        }
        self.changes = Some(changes);
        Ok(())
    }
}
