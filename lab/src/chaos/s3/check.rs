//! Checks the S3 operations of one key for linearizability. The checkers of `star-history` need versions, which S3 does not show.
//!
//! The check goes through calls and returns in time order, and keeps the set of all possible states. It linearizes an operation as late
//! as possible: when that one returns, or just before another one that returns (Lowe's just-in-time linearization).

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::history::{BodyId, Condition, Event, Operation};

/// Stands for every body that no other operation names. PUTs of such bodies are interchangeable.
const UNSEEN: BodyId = BodyId::MAX;
/// The limit on the states that one return may visit.
const STATES_MAX: usize = 1_000_000;

/// Why a history did not pass, with the index of the operation at which the check ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Violation(usize),
    TooManyStates(usize),
}

type Indices = BTreeSet<usize>;

#[derive(Clone, Default)]
struct State {
    object: Option<BodyId>,
    /// The operations that have taken effect and have yet to return.
    applied: Indices,
    /// The operations of unknown outcome that have taken effect.
    used: Indices,
}

/// A set of states. It omits a state if an otherwise equal one has used only a subset of its unknown operations.
#[derive(Default)]
struct States(BTreeMap<(Option<BodyId>, Indices), Vec<Indices>>);

impl States {
    /// Returns whether the state was added.
    fn insert(&mut self, state: State) -> bool {
        let minimal = self.0.entry((state.object, state.applied)).or_default();
        if minimal.iter().any(|used| used.is_subset(&state.used)) {
            return false;
        }
        minimal.retain(|used| !used.is_superset(&state.used));
        minimal.push(state.used);
        true
    }

    fn into_queue(self) -> VecDeque<State> {
        let mut queue = VecDeque::new();
        for ((object, applied), minimal) in self.0 {
            queue.extend(minimal.into_iter().map(|used| State { object, applied: applied.clone(), used }));
        }
        queue
    }
}

/// Checks the operations of a key that has no object at first.
pub(super) fn check(operations: &[Operation]) -> Result<(), Failure> {
    let operations = resolve_unknown_puts(operations);
    // At equal times calls come first, so those operations overlap.
    let mut timeline = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        timeline.push((operation.call, false, index));
        timeline.extend(operation.ret.map(|ret| (ret, true, index)));
    }
    timeline.sort_unstable();
    let mut states = VecDeque::from([State::default()]);
    let mut open = Vec::new();
    for (_, is_return, index) in timeline {
        if is_return {
            states = linearize(&operations, &open, states, index)?;
            open.retain(|other| *other != index);
        } else {
            open.push(index);
        }
    }
    Ok(())
}

/// Returns the states in which `returning` has taken effect, possibly after other operations of `open`.
fn linearize(
    operations: &[Operation],
    open: &[usize],
    mut queue: VecDeque<State>,
    returning: usize,
) -> Result<VecDeque<State>, Failure> {
    let mut visited = States::default();
    let mut reached = States::default();
    for _ in 0..STATES_MAX {
        let Some(mut state) = queue.pop_front() else {
            return if reached.0.is_empty() { Err(Failure::Violation(returning)) } else { Ok(reached.into_queue()) };
        };
        if state.applied.remove(&returning) {
            reached.insert(state);
            continue;
        }
        // Of equal unknown operations, only the first unused one is tried.
        let mut tried = Vec::new();
        for index in open.iter().filter(|index| !state.applied.contains(index) && !state.used.contains(index)) {
            let Operation { event, ret, .. } = operations[*index];
            if !event.is_possible(state.object) || ret.is_none() && tried.contains(&event) {
                continue;
            }
            let mut next = State { object: event.apply(state.object), ..state.clone() };
            if ret.is_some() {
                next.applied.insert(*index);
            } else {
                next.used.insert(*index);
                tried.push(event);
            }
            if visited.insert(next.clone()) {
                queue.push_back(next);
            }
        }
    }
    Err(Failure::TooManyStates(returning))
}

/// Ends each unknown PUT with the first GET that returned its body, and replaces bodies that no other operation names.
fn resolve_unknown_puts(operations: &[Operation]) -> Vec<Operation> {
    let mut first_read = BTreeMap::new();
    let mut named = BTreeSet::new();
    for operation in operations {
        match (operation.event, operation.ret) {
            (Event::Found(body), Some(ret)) => {
                first_read.entry(body).and_modify(|first| *first = ret.min(*first)).or_insert(ret);
            }
            (Event::Put(_, Condition::IfMatch(body)) | Event::Rejected(Condition::IfMatch(body)), _) => {
                named.insert(body);
            }
            _ => {}
        }
    }
    let mut resolved = operations.to_vec();
    for operation in resolved.iter_mut().filter(|operation| operation.ret.is_none()) {
        if let Event::Put(body, _) = &mut operation.event {
            operation.ret = first_read.get(body).map(|ret| operation.call.max(*ret));
            if operation.ret.is_none() && !named.contains(body) {
                *body = UNSEEN;
            }
        }
    }
    resolved
}
