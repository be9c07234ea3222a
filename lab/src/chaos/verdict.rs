//! What the history proves: the checkers' verdict, and in numbers what went wrong if anything did.

use std::collections::BTreeMap;

use serde::Serialize;
use star_core::{Time, Version};
use star_history::{History, Judgement, Name, Op, Operation, Outcome, linearizable::wgl};

/// Clients from this number on read after everything was healed.
pub(super) const FIRST_LAST_READER: u32 = 900;

/// The judgement of a whole run.
#[derive(Debug)]
pub(super) struct Verdict {
    /// `None` where writes may be lost, so that the history need not be linearizable.
    pub(super) judgement: Option<Judgement>,
    /// Acknowledged writes that power failures took within the bound of `sync = "soon"`.
    pub(super) lost_within_bound: u64,
    pub(super) faults: Faults,
}

/// What must be 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Faults {
    /// Acknowledged writes that no server has at the end, although nobody overwrote them.
    pub(super) lost_writes: u64,
    /// Acknowledged writes that were missing after a power failure, whether or not somebody wrote the object again.
    pub(super) lost_to_power: u64,
    /// Reads that saw less than was acknowledged, or read, before they began.
    pub(super) stale_reads: u64,
    /// Values that stood under more than one version: their write took effect more than once.
    pub(super) duplicated_effects: u64,
}

impl Verdict {
    /// `power_failures`: when servers were started after each of them.
    pub(super) fn of(history: &History, power_failures: &[Time]) -> Self {
        let mut faults = Faults { duplicated_effects: duplicated(history), ..Faults::default() };
        for group in history.by_key() {
            let key = Key::of(history, &group);
            faults.stale_reads += key.stale_reads();
            faults.lost_writes += key.lost_writes();
            faults.lost_to_power += key.lost_to_power(power_failures, power_failures);
        }
        Self { judgement: Some(Judgement::of(history, wgl::STATES_MAX)), lost_within_bound: 0, faults }
    }

    /// Checks the bound of `sync = "soon"`: a failure may take only writes acknowledged after its entry in `durable_until`.
    pub(super) fn of_bounded_loss(history: &History, power_failures: &[Time], durable_until: &[Time]) -> Self {
        let (mut lost, mut faults) = (0, Faults::default());
        for group in history.by_key() {
            let key = Key::of(history, &group);
            lost += key.lost_to_power(power_failures, power_failures);
            faults.lost_to_power += key.lost_to_power(power_failures, durable_until);
        }
        Self { judgement: None, lost_within_bound: lost - faults.lost_to_power, faults }
    }

    pub(super) fn is_clean(&self) -> bool {
        self.judgement.as_ref().is_none_or(Judgement::is_linearizable) && self.faults == Faults::default()
    }
}

/// Each write carries a value of its own, so a value has one version.
fn duplicated(history: &History) -> u64 {
    let mut versions: BTreeMap<Name, Version> = BTreeMap::new();
    let mut twice = std::collections::BTreeSet::new();
    for operation in history.operations() {
        if let (Some(value), Outcome::Done { version: Some(version), .. }) = (operation.value, operation.outcome)
            && *versions.entry(value).or_insert(version) != version
        {
            twice.insert(value);
        }
    }
    twice.len() as u64
}

/// The place of a write or delete among the changes of its key: later ones are greater.
fn place(op: Op, version: Version) -> u64 {
    version.0 * 2 + u64::from(op == Op::Delete)
}

/// The operations of one key.
struct Key<'a> {
    operations: Vec<&'a Operation>,
    /// Calls of the deletes that were done, or may have been, with their places (the last one there is, if unknown).
    deletes: Vec<(u64, u64)>,
}

impl<'a> Key<'a> {
    fn of(history: &'a History, group: &[usize]) -> Self {
        let operations: Vec<&Operation> = group.iter().map(|index| &history.operations()[*index]).collect();
        let delete = |operation: &&Operation| match operation.outcome {
            _ if operation.op != Op::Delete => None,
            Outcome::Unknown => Some((operation.call, u64::MAX)),
            Outcome::Done { version: Some(version), .. } => Some((operation.call, place(Op::Delete, version))),
            _ => None,
        };
        Self { deletes: operations.iter().filter_map(delete).collect(), operations }
    }

    /// Changes that were acknowledged, with their places.
    fn acknowledged(&self) -> impl Iterator<Item = (&'a Operation, u64)> + '_ {
        self.operations.iter().filter(|operation| operation.op != Op::Read).filter_map(|operation| {
            match operation.outcome {
                Outcome::Done { version: Some(version), .. } => Some((*operation, place(operation.op, version))),
                _ => None,
            }
        })
    }

    /// Whether a delete may have come after what is at `floor`, and before `until`.
    fn may_be_deleted(&self, floor: u64, until: u64) -> bool {
        self.deletes.iter().any(|(call, at)| *call < until && *at > floor)
    }

    /// Reads behind what was known before they began.
    fn stale_reads(&self) -> u64 {
        // What is known from when on: of the changes acknowledged and the versions read.
        let mut known: Vec<(u64, u64)> =
            self.acknowledged().filter_map(|(one, at)| Some((one.outcome.ret()?, at))).collect();
        let reads: Vec<(&Operation, u64, Option<Version>)> = self
            .operations
            .iter()
            .filter(|operation| operation.op == Op::Read)
            .filter_map(|operation| match operation.outcome {
                Outcome::Done { ret, version } => Some((*operation, ret, version)),
                _ => None,
            })
            .collect();
        known.extend(reads.iter().filter_map(|(_, ret, version)| Some((*ret, place(Op::Read, (*version)?)))));
        known.sort_unstable();
        let mut highest = 0;
        for entry in &mut known {
            highest = highest.max(entry.1);
            entry.1 = highest;
        }
        let is_stale = |(read, ret, version): &&(&Operation, u64, Option<Version>)| {
            let before = known.partition_point(|(told, _)| *told < read.call);
            let floor = before.checked_sub(1).map_or(0, |last| known[last].1);
            match version {
                Some(version) => place(Op::Read, *version) < floor,
                // Nothing was found: right after a delete, wrong after a write.
                None => floor > 0 && floor % 2 == 0 && !self.may_be_deleted(floor, *ret),
            }
        };
        reads.iter().filter(is_stale).count() as u64
    }

    /// Acknowledged changes that the last reads do not show.
    fn lost_writes(&self) -> u64 {
        let last = self.operations.iter().filter(|operation| operation.client >= FIRST_LAST_READER);
        let shown = last.filter_map(|operation| match operation.outcome {
            Outcome::Done { version: Some(version), .. } => Some(place(Op::Read, version)),
            // Where a delete of unknown outcome may have been done, nothing is certainly lost.
            Outcome::Done { version: None, .. } => Some(self.deletes.iter().map(|(_, at)| *at).max().unwrap_or(0)),
            _ => None,
        });
        let Some(shown) = shown.min() else { return 0 };
        self.acknowledged().filter(|(_, at)| *at > shown).count() as u64
    }

    /// Acknowledged changes that an operation did not meet although it began after a later power failure. Only changes
    /// acknowledged before that failure's entry in `durable_until` count.
    fn lost_to_power(&self, failures: &[Time], durable_until: &[Time]) -> u64 {
        let failures_until = |time: u64| failures.partition_point(|failure| failure.0 <= time);
        // For each failure, the least that was met after it.
        let mut met = vec![u64::MAX; failures.len()];
        for operation in &self.operations {
            if let Some(latest) = failures_until(operation.call).checked_sub(1)
                && let Some(place) = self.met(operation)
            {
                met[latest] = met[latest].min(place);
            }
        }
        for later in (1..met.len()).rev() {
            met[later - 1] = met[later - 1].min(met[later]);
        }
        let is_lost = |(change, at): &(&Operation, u64)| {
            let Some(ret) = change.outcome.ret() else { return false };
            let next = failures_until(ret);
            met.get(next).is_some_and(|met| met < at && ret < durable_until[next].0)
        };
        self.acknowledged().filter(is_lost).count() as u64
    }

    /// The highest place that the latest change before this operation may have had.
    fn met(&self, operation: &Operation) -> Option<u64> {
        let (ret, version) = match operation.outcome {
            Outcome::Done { ret, version } => (ret, version),
            Outcome::Conflict { ret, met } => (ret, Some(met).filter(|met| met.0 > 0)),
            Outcome::Unknown | Outcome::Refused { .. } => return None,
        };
        let is_write =
            !matches!(operation.op, Op::Read | Op::Delete) && matches!(operation.outcome, Outcome::Done { .. });
        Some(match version {
            Some(version) if is_write => place(Op::Delete, version).saturating_sub(2),
            Some(version) => place(Op::Read, version),
            // Nothing was there: only what a delete may have removed is accounted for.
            None => self.deletes.iter().filter(|(call, _)| *call < ret).map(|(_, at)| *at).max().unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(lines: &[&str]) -> Faults {
        let history = History::read(lines.join("\n").as_bytes()).expect("good lines");
        let verdict = Verdict::of(&history, &[]);
        let is_clean = verdict.faults == Faults::default();
        assert_eq!(
            verdict.judgement.expect("it is judged").is_linearizable(),
            is_clean,
            "the checkers say the same: {:?}",
            verdict.faults
        );
        verdict.faults
    }

    const ONE: &str = r#"{"client":0,"op":"w","key":"k","value":"one","version":1,"call":0,"ret":10,"ok":true}"#;
    const TWO: &str = r#"{"client":0,"op":"w","key":"k","value":"two","version":2,"call":20,"ret":30,"ok":true}"#;
    const GONE: &str = r#"{"client":0,"op":"del","key":"k","version":3,"call":40,"ret":50,"ok":true}"#;
    const SEES_TWO: &str =
        r#"{"client":900,"op":"r","key":"k","value":"two","version":2,"call":60,"ret":70,"ok":true}"#;
    const SEES_ONE: &str =
        r#"{"client":900,"op":"r","key":"k","value":"one","version":1,"call":60,"ret":70,"ok":true}"#;
    const SEES_NOTHING: &str = r#"{"client":900,"op":"r","key":"k","call":60,"ret":70,"ok":true}"#;

    #[test]
    fn what_is_right_is_clean() {
        for lines in [&[ONE, TWO, SEES_TWO][..], &[ONE, TWO, GONE, SEES_NOTHING], &[SEES_NOTHING], &[ONE, SEES_ONE]] {
            assert_eq!(faults(lines), Faults::default(), "{lines:?}");
        }
        let pending_delete = r#"{"client":0,"op":"del","key":"k","call":40,"ok":false}"#;
        assert_eq!(faults(&[ONE, TWO, pending_delete, SEES_NOTHING]), Faults::default());
    }

    #[test]
    fn what_is_lost_is_also_stale() {
        let lost = Faults { lost_writes: 1, stale_reads: 1, ..Faults::default() };
        assert_eq!(faults(&[ONE, TWO, SEES_ONE]), lost, "the second write");
        assert_eq!(faults(&[ONE, SEES_NOTHING]), lost, "the only write");
        assert_eq!(faults(&[ONE, TWO, GONE, SEES_TWO]), lost, "the delete");
        let early = SEES_ONE.replace("900", "1");
        let stale = Faults { lost_writes: 0, ..lost };
        assert_eq!(faults(&[ONE, TWO, &early, &SEES_TWO.replace("60", "80").replace("70", "90")]), stale);
    }

    #[test]
    fn what_power_failures_took_is_counted_though_it_was_written_again() {
        let lost = |lines: &[&str], failures: &[u64]| {
            let history = History::read(lines.join("\n").as_bytes()).expect("good lines");
            let failures: Vec<Time> = failures.iter().copied().map(Time).collect();
            Verdict::of(&history, &failures).faults.lost_to_power
        };
        let again = TWO.replace("two", "again").replace("20", "60").replace("30", "70");
        let next = again.replace("\"version\":2", "\"version\":3");
        let read = SEES_TWO.replace("two", "again").replace("60", "80").replace("70", "90");
        assert_eq!(lost(&[ONE, TWO, &again, &read], &[35]), 1, "the version was given a second time");
        assert_eq!(lost(&[ONE, TWO, &again, &read], &[35, 75]), 1, "a write is lost once");
        assert_eq!(lost(&[ONE, TWO, &next], &[15, 35]), 0, "the next version follows what is there");
        assert_eq!(lost(&[ONE, TWO, &again, &read], &[]), 0, "power never failed");
        assert_eq!(lost(&[ONE, TWO, SEES_NOTHING], &[35]), 2);
        assert_eq!(lost(&[ONE, TWO, GONE, SEES_NOTHING], &[55]), 0, "it was deleted");
        assert_eq!(lost(&[ONE, TWO, GONE, SEES_TWO], &[55]), 1, "the delete");
        assert_eq!(lost(&[ONE, TWO, SEES_ONE], &[65]), 0, "the read began before");
    }

    #[test]
    fn a_delayed_sync_may_lose_only_the_last_writes() {
        let history = History::read([ONE, TWO, SEES_ONE].join("\n").as_bytes()).expect("good lines");
        let lost = |durable_until| {
            let verdict = Verdict::of_bounded_loss(&history, &[Time(50)], &[Time(durable_until)]);
            (verdict.is_clean(), verdict.lost_within_bound, verdict.faults.lost_to_power)
        };
        assert_eq!((lost(25), lost(35)), ((true, 1, 0), (false, 0, 1)));
    }

    #[test]
    fn a_write_done_twice_is_seen() {
        let again = SEES_ONE.replace("\"version\":1", "\"version\":3");
        assert_eq!(faults(&[ONE, TWO, &again]), Faults { duplicated_effects: 1, ..Faults::default() });
    }
}
