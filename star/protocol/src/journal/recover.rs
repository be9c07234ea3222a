//! How a server goes on from its journal.

use std::collections::{BTreeMap, BTreeSet};

use star_core::{
    ClusterState,
    ids::{Incarnation, StarId},
    key::Key,
    message::from_postcard,
    note::cluster_mark,
    store::Store,
    time::Time,
    view::Replayed,
};

use super::{Change, Nobody, Record, position::Position, replay::StarReplay, snapshot::Moment};
use crate::{config::NodeConfig, node::StarNode};

/// What a journal says of the server as a whole.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The latest state of the cluster that the server acted on.
    pub cluster: Option<ClusterState>,
    /// The last run that had a place in the cluster, and those that began after it. Only if the control plane knows one of them as
    /// the server's latest does the journal have everything.
    pub runs: Vec<Incarnation>,
    /// Every run of which the journal has a record.
    pub lineage: BTreeSet<Incarnation>,
    /// What the replay found of each star.
    pub logs: BTreeMap<StarId, Replayed>,
}

impl Recovered {
    pub(super) fn redo_run(&mut self, run: Incarnation) {
        self.runs.retain(|known| *known != run);
        self.runs.push(run);
        self.lineage.insert(run);
    }

    /// A batch is of this run, whose first record may be lost.
    pub(super) fn confirm_run(&mut self, run: Incarnation) {
        if self.runs.last() != Some(&run) {
            self.redo_run(run);
        }
    }

    pub(super) fn redo_cluster(&mut self, state: &[u8]) -> Result<(), String> {
        self.cluster = Some(ClusterState::decode(state)?);
        self.runs.drain(..self.runs.len().saturating_sub(1));
        Ok(())
    }
}

/// How many earlier incarnations a start records again.
const REPEATED_RUNS: usize = 16;

/// So many records are looked at together, so that the store can fetch what they need.
const AHEAD: usize = 16;

impl<S: Store> StarNode<S> {
    /// A server that goes on from its journal: from the snapshots whose objects are in the store, and from the batches of all its
    /// runs since the first of them, in order. The error says what cannot be read. What ages in the server's own time is as old as
    /// at `now`.
    pub fn recover<'b>(
        now: Time,
        config: NodeConfig,
        store: S,
        snapshots: impl Iterator<Item = &'b [u8]>,
        batches: impl Iterator<Item = &'b [u8]>,
    ) -> Result<(Self, Recovered), String> {
        Self::recover_with_gaps(now, config, store, snapshots, batches.map(Some))
    }

    /// Recovers from a log in which `None` stands for lost batches, also for those before its beginning. A star that has lost records
    /// is detached from the journal, and [`Recovered::logs`] says so. All other stars are intact.
    pub fn recover_with_gaps<'b>(
        now: Time,
        config: NodeConfig,
        store: S,
        snapshots: impl Iterator<Item = &'b [u8]>,
        log: impl Iterator<Item = Option<&'b [u8]>>,
    ) -> Result<(Self, Recovered), String> {
        let mut node = Self::new(config, store);
        (node.shared.now, node.shared.journal.is_on) = (now, false);
        let mut recovered = Recovered::default();
        let mut replays: Vec<StarReplay<'b>> = node.replicas.iter().map(|_| StarReplay::default()).collect();
        for snapshot in in_order(snapshots)? {
            let position = node.redo_snapshot(snapshot, &mut recovered)?;
            let (star, moment) = moment_of(snapshot)?;
            replays[node.place_of(star)?] = StarReplay::after_snapshot(moment, position);
        }
        for batch in log {
            match batch {
                Some(batch) => node.redo_batch(batch, &mut recovered, &mut replays)?,
                None => replays.iter_mut().for_each(StarReplay::take_gap),
            }
        }
        if node.shared.counters.no_space > 0 {
            return Err("the store has no room for what it holds: raise [store] capacity_bytes".to_owned());
        }
        let last = recovered.runs.iter().copied().max().filter(|last| *last >= node.config.incarnation);
        if let Some(last) = last {
            node.set_incarnation(last.after()); // The date went back.
        }
        let mut replays = replays.into_iter();
        node.each_replica(&mut Nobody, |replica, cx| {
            replica.recovered(cx);
            recovered.logs.extend(replays.next().map(|replay| (replica.star, replay.finish(replica, cx))));
        });
        node.shared.own_bytes = 0;
        node.store.set_lease(Time::ZERO);
        node.begin_journal(&recovered.runs[recovered.runs.len().saturating_sub(REPEATED_RUNS)..]);
        // A journal that lacked its end counts again only once that is settled.
        node.shared.journal.is_in_doubt = true;
        let mark = recovered.cluster.as_ref().map_or(0, |state| cluster_mark(&state.cluster));
        node.each_replica(&mut Nobody, |replica, cx| replica.note_journal(cx, mark));
        Ok((node, recovered))
    }

    /// Applies the state in a snapshot. Returns its position, unless a released version wrote it.
    fn redo_snapshot(&mut self, mut state: &[u8], recovered: &mut Recovered) -> Result<Option<Position>, String> {
        let (mut position, mut nobody) = (None, Nobody);
        while !state.is_empty() {
            match next_record(&mut state)? {
                (Record::Run(run), _) => recovered.redo_run(run),
                (Record::Cluster(cluster), _) => recovered.redo_cluster(&cluster)?,
                (Record::Star(star, change), value) => {
                    let (replica, mut cx) = self.parts(self.place_of(star)?, &mut nobody);
                    replica.redo(&mut cx, change, value);
                }
                (Record::Positions(_, positions), _) => position = positions.first().copied(),
            }
        }
        if let Some(position) = position {
            let star = self.place_of(position.star)?;
            self.replicas[star].tally.order = position.end.epoch;
        }
        Ok(position)
    }

    fn redo_batch<'b>(
        &mut self,
        mut batch: &'b [u8],
        recovered: &mut Recovered,
        replays: &mut [StarReplay<'b>],
    ) -> Result<(), String> {
        while !batch.is_empty() {
            let mut some = Vec::with_capacity(AHEAD);
            while !batch.is_empty() && some.len() < AHEAD {
                some.push(next_record(&mut batch)?);
            }
            self.store.expect(some.iter().filter_map(|(record, _)| key_of(record)));
            some.into_iter().try_for_each(|(record, value)| self.redo_record(record, value, recovered, replays))?;
        }
        Ok(())
    }

    fn redo_record<'b>(
        &mut self,
        record: Record<'b>,
        value: &'b [u8],
        recovered: &mut Recovered,
        replays: &mut [StarReplay<'b>],
    ) -> Result<(), String> {
        let mut nobody = Nobody;
        match record {
            Record::Run(run) => recovered.redo_run(run),
            Record::Cluster(state) => recovered.redo_cluster(&state)?,
            Record::Star(star, change) => {
                let star = self.place_of(star)?;
                let (replica, mut cx) = self.parts(star, &mut nobody);
                replays[star].take_change(replica, &mut cx, change, value);
            }
            Record::Positions(run, positions) => {
                recovered.confirm_run(run);
                let stars = self.config.stars;
                // A start with too many stars has positions of them before it is refused.
                for position in positions.iter().filter(|position| position.records > 0 || position.star.0 < stars) {
                    let star = self.place_of(position.star)?;
                    let (replica, mut cx) = self.parts(star, &mut nobody);
                    replays[star].take_position(replica, &mut cx, (run, *position))?;
                }
            }
        }
        Ok(())
    }

    fn place_of(&self, star: StarId) -> Result<usize, String> {
        let stars = self.replicas.len();
        let place = Some(usize::from(star.0)).filter(|place| *place < stars);
        place.ok_or_else(|| format!("it is of a cluster with more stars than {stars}"))
    }
}

/// The key that a record writes.
fn key_of<'r>(record: &'r Record<'_>) -> Option<&'r Key> {
    match record {
        Record::Star(_, Change::Ready(_, Some(head))) => Some(&head.key),
        _ => None,
    }
}

/// Snapshots in the order in which they were taken.
fn in_order<'b>(snapshots: impl Iterator<Item = &'b [u8]>) -> Result<Vec<&'b [u8]>, String> {
    let mut snapshots =
        snapshots.map(|one| Ok((moment_of(one)?.1, one))).collect::<Result<Vec<(Moment, &[u8])>, String>>()?;
    snapshots.sort_unstable_by_key(|(moment, _)| *moment);
    Ok(snapshots.into_iter().map(|(_, snapshot)| snapshot).collect())
}

/// Of which star a snapshot is, and where it was taken.
fn moment_of(mut snapshot: &[u8]) -> Result<(StarId, Moment), String> {
    match next_record(&mut snapshot)?.0 {
        Record::Star(star, Change::Snapshot(moment)) => Ok((star, moment)),
        _ => Err("a snapshot does not say where it was taken".to_owned()),
    }
}

pub(super) fn next_record<'b>(batch: &mut &'b [u8]) -> Result<(Record<'b>, &'b [u8]), String> {
    let cut = || "a batch ends in the middle of a record".to_owned();
    let (lengths, rest) = batch.split_at_checked(8).ok_or_else(cut)?;
    let length =
        |at: usize| u32::from_le_bytes([lengths[at], lengths[at + 1], lengths[at + 2], lengths[at + 3]]) as usize;
    let (head, rest) = rest.split_at_checked(length(0)).ok_or_else(cut)?;
    let (value, rest) = rest.split_at_checked(length(4)).ok_or_else(cut)?;
    *batch = rest;
    Ok((from_postcard(head)?, value))
}
