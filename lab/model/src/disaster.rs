//! A model of disaster recovery. Replication runs as in the main model until some servers are lost. The survivors then register in any
//! order with a control plane that knows an old view, and the star resumes from one of their journals.
//!
//! Leases are left out: no server holds one, so the control plane may remove any member at any time. That includes every history of
//! the main model. A server that has lost its memory stands for one without a journal.

use stateright::{Model, Property};

use crate::{
    Action, Bounds, Lease, Log, SERVERS, Servers, State,
    step::{actions, after},
};

/// More epochs than the model has before the disaster.
const EPOCHS_SKIPPED: u8 = 100;

/// The bounds of the model, and what is wrong with it.
#[derive(Clone, Debug)]
pub struct Disaster {
    /// The bounds of the time before the disaster.
    pub before: Bounds,
    /// A rule that is broken on purpose.
    pub mistake: Option<RecoveryMistake>,
}

/// The rules of a recovery that can be broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryMistake {
    /// The star resumes before all survivors have registered.
    SurvivorsNotAwaited,
    /// The holders are taken from the old document, and not from the latest view that a survivor knows.
    LaterViewsIgnored,
    /// A joining member's log counts like a holder's.
    HoldersNotPreferred,
    /// A copy may end before a write that another survivor has committed.
    CommitsIgnored,
    /// The star continues in the epoch after the old document's.
    EpochsNotSkipped,
    /// A star without a copy starts empty.
    MissingStarReset,
}

impl RecoveryMistake {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::SurvivorsNotAwaited,
        Self::LaterViewsIgnored,
        Self::HoldersNotPreferred,
        Self::CommitsIgnored,
        Self::EpochsNotSkipped,
        Self::MissingStarReset,
    ];
}

/// A view as a recovery needs it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LastView {
    epoch: u8,
    holders: Servers,
}

/// A survivor's journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Journal {
    /// The epoch whose order the log follows; 0 if the server has no copy.
    order: u8,
    log: Log,
    committed: u8,
    view: LastView,
}

/// The state from the disaster on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Recovery {
    journals: [Journal; SERVERS],
    survivors: Servers,
    registered: Servers,
    /// The view in the recovered document.
    last: LastView,
    /// The epoch in which the star resumes.
    epoch: u8,
    resumed: Option<Resumed>,
    /// For the properties only: the last epoch before the disaster.
    latest: u8,
    /// For the properties only: the acknowledged writes, if a holder of the last view has survived with its journal.
    held: Option<Log>,
}

/// The log with which the star has resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Resumed {
    log: Log,
    is_from_copy: bool,
}

/// The state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Before the disaster, with the epoch whose order each server's log follows.
    Running(State, [u8; SERVERS]),
    /// After the disaster.
    Recovering(Recovery),
}

/// One step of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A step of the main model.
    Run(Action),
    /// These servers survive, and recover from a document with this view.
    Recover(Servers, LastView),
    /// A survivor registers.
    Register(usize),
    /// The star resumes from a survivor's journal, or empty.
    Resume(Option<usize>),
}

fn last_view(state: &State, epoch: u8) -> LastView {
    LastView { epoch, holders: state.epoch(epoch).view.serving() }
}

impl Disaster {
    fn has(&self, mistake: RecoveryMistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn recover(&self, state: &State, orders: [u8; SERVERS], survivors: Servers, last: LastView) -> Recovery {
        let mut journals = [Journal::default(); SERVERS];
        for id in survivors.iter() {
            let server = state.servers[id];
            let view = last_view(state, server.epoch);
            journals[id] = Journal { order: orders[id], log: server.log, committed: server.committed, view };
        }
        let holders = last_view(state, state.latest).holders;
        let held = survivors.iter().any(|id| holders.has(id) && !state.servers[id].down).then_some(state.told);
        let epoch = last.epoch + if self.has(RecoveryMistake::EpochsNotSkipped) { 1 } else { EPOCHS_SKIPPED };
        Recovery { journals, survivors, registered: Servers(0), last, epoch, resumed: None, latest: state.latest, held }
    }

    /// Returns the servers from which the star may resume. A tie allows each of them.
    fn sources(&self, recovery: &Recovery) -> Vec<usize> {
        let Recovery { journals, last, .. } = recovery;
        let copies = || recovery.registered.iter().filter(|id| journals[*id].order > 0);
        let is_holder = |id: usize| last.holders.has(id) && !self.has(RecoveryMistake::HoldersNotPreferred);
        if recovery.registered.iter().any(is_holder) && !copies().any(is_holder) {
            return Vec::new();
        }
        let Some(furthest) = copies().map(|id| journals[id]).max_by_key(|journal| journal.committed) else {
            return Vec::new();
        };
        let is_complete = |id: &usize| {
            let Journal { order, log, committed, .. } = journals[*id];
            let has_order = log.last() >= furthest.committed && (is_holder(*id) || order >= furthest.order);
            committed >= furthest.committed || has_order || self.has(RecoveryMistake::CommitsIgnored)
        };
        let rank = |id: usize| (is_holder(id), journals[id].order, journals[id].log.last());
        let best = copies().filter(is_complete).map(rank).max();
        copies().filter(is_complete).filter(|id| Some(rank(*id)) == best).collect()
    }
}

impl Model for Disaster {
    type State = Phase;
    type Action = Step;

    fn init_states(&self) -> Vec<Phase> {
        let mut state = State { leased: Servers(0), ..State::first() };
        state.servers.iter_mut().for_each(|server| server.lease = Lease::None);
        vec![Phase::Running(state, [1; SERVERS])]
    }

    fn actions(&self, phase: &Phase, steps: &mut Vec<Step>) {
        match phase {
            Phase::Running(state, _) => {
                let mut all = Vec::new();
                actions(&self.before, state, &mut all);
                steps.extend(all.into_iter().filter(|action| !matches!(action, Action::Grant(_))).map(Step::Run));
                // The document is the first one, the latest, or one that some server acts on.
                let known = state.servers.iter().map(|server| server.epoch).filter(|epoch| *epoch > 1);
                let known = known.chain([state.latest]).map(|epoch| last_view(state, epoch));
                for document in known.chain([last_view(&State::first(), 1)]) {
                    steps.extend((1..1 << SERVERS).map(|survivors| Step::Recover(Servers(survivors), document)));
                }
            }
            Phase::Recovering(recovery) if recovery.resumed.is_none() => {
                let Recovery { survivors, registered, .. } = *recovery;
                steps.extend(survivors.iter().filter(|id| !registered.has(*id)).map(Step::Register));
                if registered == survivors || self.has(RecoveryMistake::SurvivorsNotAwaited) {
                    let sources = self.sources(recovery);
                    if sources.is_empty() && self.has(RecoveryMistake::MissingStarReset) {
                        steps.push(Step::Resume(None));
                    }
                    steps.extend(sources.into_iter().map(|id| Step::Resume(Some(id))));
                }
            }
            Phase::Recovering(_) => {}
        }
    }

    fn next_state(&self, phase: &Phase, step: Step) -> Option<Phase> {
        Some(match (phase.clone(), step) {
            (Phase::Running(state, mut orders), Step::Run(action)) => {
                let next = after(&self.before, &state, action);
                for (order, server) in orders.iter_mut().zip(&next.servers) {
                    if server.installed || server.down {
                        *order = server.epoch;
                    }
                }
                Phase::Running(next, orders)
            }
            (Phase::Running(state, orders), Step::Recover(survivors, last)) => {
                Phase::Recovering(self.recover(&state, orders, survivors, last))
            }
            (Phase::Recovering(mut recovery), Step::Register(id)) => {
                recovery.registered = recovery.registered.with(id);
                let view = recovery.journals[id].view;
                if view.epoch > recovery.last.epoch && !self.has(RecoveryMistake::LaterViewsIgnored) {
                    recovery.last = view;
                }
                Phase::Recovering(recovery)
            }
            (Phase::Recovering(mut recovery), Step::Resume(source)) => {
                let log = source.map_or_else(Log::default, |id| recovery.journals[id].log);
                recovery.resumed = Some(Resumed { log, is_from_copy: source.is_some() });
                Phase::Recovering(recovery)
            }
            _ => return None,
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a surviving holder's writes are kept", |_, phase| {
                resumed(phase).is_none_or(|(recovery, log)| recovery.held.is_none_or(|told| log.begins_with(told)))
            }),
            Property::always("a survivor's commits are kept", |_, phase| {
                resumed(phase).is_none_or(|(recovery, log)| {
                    recovery.journals.iter().all(|journal| log.begins_with(journal.log.up_to(journal.committed)))
                })
            }),
            Property::always("no epoch is used twice", |_, phase| {
                resumed(phase).is_none_or(|(recovery, _)| recovery.epoch > recovery.latest)
            }),
            Property::always("no star starts empty", |_, phase| {
                !matches!(phase, Phase::Recovering(Recovery { resumed: Some(Resumed { is_from_copy: false, .. }), .. }))
            }),
            Property::always("a star with a surviving holder resumes", |model: &Self, phase| {
                let Phase::Recovering(recovery) = phase else { return true };
                let lacks_journal = recovery.survivors.iter().any(|id| recovery.journals[id].order == 0);
                // The star waits for the operator if a holder comes without its journal.
                recovery.held.is_none()
                    || lacks_journal
                    || recovery.registered != recovery.survivors
                    || !model.sources(recovery).is_empty()
            }),
            Property::sometimes("a star resumes from an older copy", |_, phase| {
                resumed(phase).is_some_and(|(recovery, log)| recovery.held.is_none() && log.last() > 0)
            }),
        ]
    }
}

fn resumed(phase: &Phase) -> Option<(&Recovery, Log)> {
    let Phase::Recovering(recovery) = phase else { return None };
    Some((recovery, recovery.resumed?.log))
}
