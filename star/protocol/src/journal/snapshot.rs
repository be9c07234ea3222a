//! A star as it is at the end of one turn: with it a journal needs nothing of that star from before.
//!
//! The store keeps the objects ([`Store::begin_snapshot`]). This is all the rest that a restart must know, as records.

use serde::{Deserialize, Serialize};
use star_core::{
    View,
    ids::{Epoch, Incarnation, Seq, Version},
    log::Log,
    protocol::Effects,
    store::Store,
    view::Resumed,
};

use super::{Change, Journal, JournalBug, Record};
use crate::{
    config::NodeConfig,
    context::Context,
    message::{Evicted, Message, Remembered},
    node::StarNode,
    recent::Recent,
    replica::Replica,
    sessions::Sessions,
};

/// Names a snapshot: the turn at whose end it was taken. In the journal it stands where the snapshot belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Moment {
    pub(super) run: Incarnation,
    turn: u64,
}

/// A replica without its objects, and without the writes that are not committed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct State {
    epoch: Epoch,
    founded: Epoch,
    resumed: Option<Resumed>,
    committed: Seq,
    version_floor: Version,
    goal: Seq,
    remembered: Vec<Remembered>,
    evicted: Evicted,
}

impl Replica {
    pub(super) fn state(&self, config: &NodeConfig) -> State {
        // What a copy brought of later requests has no place in the order here yet.
        let last = if self.ready == self.committed { Seq(u64::MAX) } else { self.committed };
        let mut remembered = self.sessions.changes(Seq(0), last);
        if config.slips(JournalBug::SnapshotLacksResults) {
            remembered.clear();
        }
        let View { epoch, founded, resumed, .. } = self.view;
        State {
            epoch,
            founded,
            resumed,
            committed: self.committed,
            version_floor: self.version_floor,
            goal: self.catch_up.goal,
            remembered: remembered.iter().map(|(_, change)| change.to_remembered()).collect(),
            evicted: self.sessions.evicted(),
        }
    }

    /// Begins as the star was, with its objects in the store.
    pub(super) fn redo_state<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, state: State) {
        let State { epoch, founded, resumed, committed, version_floor, goal, remembered, evicted } = state;
        (self.view.epoch, self.view.founded, self.view.resumed) = (epoch, founded, resumed);
        (self.committed, self.ready, self.log) = (committed, committed, Log::after(committed));
        (self.version_floor, self.catch_up.goal) = (version_floor, goal);
        // What was copied may be newer than the order, and which objects that were is not in the snapshot.
        let is_old = cx.config.slips(JournalBug::CopiesTakenForOld);
        self.recent = Recent::after(if is_old { committed } else { committed.max(goal) });
        self.sessions = Sessions::default();
        self.sessions.take(cx.now, remembered, evicted, cx.config.sessions_max);
    }
}

impl<S: Store> StarNode<S> {
    /// Has the store take a snapshot of a star if it wants one: as everything is at the end of this turn.
    pub(super) fn tend_snapshots<E: Effects<Message>>(&mut self, effects: &mut E) {
        let Some(star) = self.store.wants_snapshot() else { return };
        // Before it has joined a cluster there is nothing to keep.
        let Some(cluster) = self.shared.cluster.clone() else { return };
        // Before that is decided, only a mapped store has what the star may go on with.
        if self.replicas[usize::from(star.0)].may_resume_later(&cluster, self.config.me) {
            return;
        }
        let moment = Moment { run: self.config.incarnation, turn: self.shared.journal.turn };
        let (replica, mut cx) = self.parts(star.0.into(), effects);
        if !replica.attach_for_snapshot(&mut cx) {
            return;
        }
        replica.write(&mut cx, Change::Snapshot(moment), &[]);
        let mut state = Journal { is_on: true, ..Journal::default() };
        state.add(&Record::Star(star, Change::Snapshot(moment)), &[]);
        state.add(&Record::Run(cx.config.incarnation), &[]);
        state.cluster(&cluster);
        state.add(&Record::Star(star, Change::State(Box::new(replica.state(cx.config)))), &[]);
        for (seq, stamp) in replica.log.iter_after(replica.committed) {
            if seq > replica.ready {
                break;
            }
            let write = replica.buffer.get(&stamp.write).filter(|_| stamp.is_remembered());
            let value = write.and_then(|write| write.place).map_or(&[][..], |place| cx.store.placed(place));
            state.ready(star, stamp, write.map(|write| &write.head), value);
        }
        // Said twice: it had all that came before that epoch.
        let (View { founded, resumed, epoch: latest, .. }, taken_over) = (&replica.view, replica.taken_over());
        for epoch in [taken_over, taken_over, *latest] {
            state.add(&Record::Star(star, Change::Epoch { epoch, founded: *founded, resumed: *resumed }), &[]);
        }
        state.add_positions(cx.config.incarnation, replica.position().as_slice());
        self.store.begin_snapshot(star, &state.records);
    }
}
