//! Decides from a run's observations whether the status was true, and whether writes recovered. It reads no clock.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use star_core::Time;

use super::Fault;

/// The status must report trouble that has lasted this long.
pub(super) const REPORT_WITHIN: Duration = Duration::from_secs(15);
/// The status must report no trouble this long after a repair.
pub(super) const RECOVER_WITHIN: Duration = Duration::from_secs(60);
/// No write may fail that begins this long after a fault from which writes must recover.
pub(super) const FAILOVER_WITHIN: Duration = Duration::from_secs(30);
/// The status is judged when this many checks had to report a fault's trouble.
const DUE_CHECKS: usize = 5;
/// It is judged after this time, even if the fault has caused no lasting trouble.
const JUDGED_AFTER: Duration = Duration::from_secs(90);
/// Trouble lasts while the client sees it again within this time. Longer than a request's timeout.
const GAP_MAX: Duration = Duration::from_secs(3);
/// The time without trouble before each fault. Longer than `GAP_MAX`, so that no fault inherits trouble from another.
const CALM_FOR: Duration = Duration::from_secs(5);

/// Writes are slow in a second in which a quarter of them take this much longer than twice the healthy latency.
const SLOW_MARGIN: Duration = Duration::from_millis(100);
/// A machine that keeps the client waiting for a core also keeps the servers waiting, at each step of a write. So slow writes
/// must also take this many times longer than that wait.
const SLOW_TIMES_CLIENT_DELAY: u32 = 10;

const ALL_IS_WELL: &str = "All is well";

/// All that a run has recorded. Checks and episodes are in the order of time.
#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) writes: Vec<Write>,
    /// Failed requests and missing copies. Slow writes follow from `writes`.
    pub(super) troubles: Vec<Trouble>,
    pub(super) checks: Vec<Check>,
    pub(super) episodes: Vec<Episode>,
}

/// A write that has succeeded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) begin: Time,
    pub(super) end: Time,
    /// How much later than planned the client began it.
    pub(super) client_delay: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Symptom {
    /// Of the client's regular writes to the stars.
    FailedWrite,
    /// Any other request.
    FailedRequest,
    SlowWrites,
    MissingCopy,
}

/// Something that went wrong for the client, at some time between `begin` and `end`.
#[derive(Clone, Debug)]
pub(super) struct Trouble {
    pub(super) symptom: Symptom,
    pub(super) begin: Time,
    pub(super) end: Time,
    pub(super) text: String,
}

/// One run of `star status --check`.
#[derive(Clone, Debug)]
pub(super) struct Check {
    pub(super) begin: Time,
    pub(super) end: Time,
    /// Whether the exit code was 0.
    pub(super) has_succeeded: bool,
    pub(super) first_line: String,
}

/// One fault, and the time until the next.
#[derive(Clone, Debug)]
pub(super) struct Episode {
    pub(super) fault: Fault,
    pub(super) target: String,
    /// Whether writes must recover while the fault lasts.
    pub(super) must_recover: bool,
    /// How many packets a network fault has hit, once it is repaired.
    pub(super) packets: Option<u64>,
    pub(super) begin: Time,
    pub(super) repaired: Option<Time>,
    /// When the run began to restart servers for the next fault.
    pub(super) end: Option<Time>,
}

#[derive(Debug)]
pub(super) struct Verdict {
    /// The run has passed if there are none.
    pub(super) findings: Vec<Finding>,
    pub(super) faults: Vec<FaultResult>,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) kind: FindingKind,
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FindingKind {
    MissedTrouble,
    NotWellAfterRepair,
    WritesNotRecovered,
    /// A network fault hit no packet, or another fault caused no trouble that the status had to report.
    ProvedNothing,
    /// The run could not continue.
    Error,
}

#[derive(Debug, Serialize)]
pub(super) struct FaultResult {
    pub(super) fault: Fault,
    pub(super) target: String,
    /// How many packets a network fault dropped, delayed or changed.
    pub(super) packets: Option<u64>,
    /// From the fault's beginning until the last write failed, before the repair.
    pub(super) writes_failed_for_ms: Option<u64>,
    /// How often the client saw each symptom, until the next fault.
    pub(super) symptoms: BTreeMap<Symptom, u64>,
    /// The checks during the fault that had to report trouble.
    pub(super) due_checks: usize,
    /// The first line of the last of them.
    pub(super) status: Option<String>,
    /// From the fault's beginning until the status first reported trouble.
    pub(super) reported_after_ms: Option<u64>,
    /// From the repair until the status first said that all is well.
    pub(super) well_after_ms: Option<u64>,
}

/// A time in which the client certainly had trouble, without a gap.
struct Period {
    begin: Time,
    end: Time,
}

impl Check {
    /// People read the first line and scripts the exit code, so each alone can mislead.
    fn claims_health(&self) -> bool {
        self.has_succeeded || self.first_line.starts_with(ALL_IS_WELL)
    }

    fn claims_trouble(&self) -> bool {
        !self.has_succeeded || !self.first_line.starts_with(ALL_IS_WELL)
    }

    fn describe(&self) -> String {
        let exit = if self.has_succeeded { "succeeded" } else { "failed" };
        format!("`star status --check` {exit} with {:?}", self.first_line)
    }
}

impl Observations {
    /// Returns why the next fault must wait, if the last one was repaired at `since`.
    pub(super) fn why_not_calm(&self, since: Time, now: Time) -> Option<String> {
        let is_recent = |time: Time| now.since(time) < CALM_FOR;
        if is_recent(since) || self.checks.last().is_none_or(|check| check.begin < since) {
            return Some("no status has been taken for long enough".to_owned());
        }
        let mut checks =
            self.checks.iter().rev().enumerate().take_while(|(age, check)| *age == 0 || is_recent(check.end));
        let alarm = checks.find(|(_, check)| check.claims_trouble()).map(|(_, check)| check.describe());
        alarm.or_else(|| self.all_troubles().pop().filter(|last| is_recent(last.end)).map(|last| last.text))
    }

    /// Returns whether the current fault may be repaired. One from which writes must recover lasts at least `fault_min`.
    pub(super) fn is_judged(&self, fault_min: Duration, now: Time) -> bool {
        let verdict = Verdict::of(self);
        let Some((episode, result)) = self.episodes.last().zip(verdict.faults.last()) else { return true };
        let lasted = now.since(episode.begin);
        let mut recent = self.all_troubles();
        recent.retain(|trouble| now.since(trouble.end) < CALM_FOR);
        let is_absorbed = episode.fault.is_network() && lasted > FAILOVER_WITHIN && recent.is_empty();
        let is_status_judged = result.due_checks >= DUE_CHECKS || is_absorbed || lasted > JUDGED_AFTER;
        let have_recovered = lasted >= fault_min && recent.iter().all(|one| one.symptom != Symptom::FailedWrite);
        !verdict.findings.is_empty() || (is_status_judged && (have_recovered || !episode.must_recover))
    }

    /// Returns the upper quartile of the writes' latencies before the first fault.
    pub(super) fn healthy_latency(&self) -> Duration {
        let is_healthy = |write: &&Write| self.episodes.first().is_none_or(|first| write.end < first.begin);
        upper_quartile(self.writes.iter().filter(is_healthy).map(|write| write.end.since(write.begin)))
    }

    /// Returns the troubles and the seconds with slow writes, in the order in which the client saw them.
    fn all_troubles(&self) -> Vec<Trouble> {
        let healthy = self.healthy_latency();
        let mut seconds = BTreeMap::<u64, Vec<Write>>::new();
        for write in &self.writes {
            seconds.entry(Duration::from_nanos(write.begin.0).as_secs()).or_default().push(*write);
        }
        let mut all = self.troubles.clone();
        all.extend(seconds.values().filter_map(|writes| slow_writes(writes, healthy)));
        all.sort_by_key(|trouble| trouble.end);
        all
    }
}

fn slow_writes(writes: &[Write], healthy: Duration) -> Option<Trouble> {
    let latency = upper_quartile(writes.iter().map(|write| write.end.since(write.begin)));
    let client_delay = upper_quartile(writes.iter().map(|write| write.client_delay));
    if latency <= (2 * healthy + SLOW_MARGIN).max(client_delay * SLOW_TIMES_CLIENT_DELAY) {
        return None;
    }
    Some(Trouble {
        symptom: Symptom::SlowWrites,
        begin: writes.iter().map(|write| write.begin).min()?,
        end: writes.iter().map(|write| write.end).max()?,
        text: format!(
            "a quarter of the writes take over {} ms instead of {}",
            latency.as_millis(),
            healthy.as_millis()
        ),
    })
}

fn upper_quartile(spans: impl Iterator<Item = Duration>) -> Duration {
    let mut spans: Vec<Duration> = spans.collect();
    spans.sort_unstable();
    spans.get(spans.len() * 3 / 4).copied().unwrap_or_default()
}

/// Joins troubles into periods. A period runs from the end of its first request to the beginning of its last, so doubt favors the status.
fn periods(troubles: &[Trouble]) -> Vec<Period> {
    let period = |chain: &[Trouble]| {
        Some(Period { begin: chain.first()?.end, end: chain.iter().map(|trouble| trouble.begin).max()? })
    };
    troubles.chunk_by(|one, next| next.end.since(one.end) <= GAP_MAX).filter_map(period).collect()
}

impl Verdict {
    pub(super) fn of(seen: &Observations) -> Self {
        let troubles = seen.all_troubles();
        let periods = periods(&troubles);
        let due_since = |check: &Check| {
            let covers = |period: &&Period| period.begin + REPORT_WITHIN <= check.begin && check.end <= period.end;
            periods.iter().find(covers).map(|period| period.begin)
        };
        let last_trouble = |check: &Check| troubles.iter().rfind(|trouble| trouble.end <= check.end);
        let mut verdict = Self { findings: Vec::new(), faults: Vec::new() };

        let mut healthy_checks = seen.checks.iter().filter(|check| check.claims_health());
        if let Some((check, since)) = healthy_checks.find_map(|check| Some((check, due_since(check)?))) {
            let seconds = check.begin.since(since).as_secs();
            let last = last_trouble(check).map_or("", |trouble| &trouble.text);
            let next = troubles.iter().find(|trouble| trouble.begin >= check.end).map_or("", |trouble| &trouble.text);
            let text = format!(
                "{}, after the client had seen trouble for {seconds} s: {last}. It went on: {next}",
                check.describe()
            );
            verdict.findings.push(Finding { kind: FindingKind::MissedTrouble, text });
        }

        for (index, episode) in seen.episodes.iter().enumerate() {
            let fault = episode.fault;
            let next_begin = seen.episodes.get(index + 1).map_or(Time(u64::MAX), |next| next.begin);
            let end = episode.end.unwrap_or(next_begin);
            let repaired = episode.repaired.unwrap_or(end);
            let checks = |from: Time, to: Time| seen.checks.iter().filter(move |one| from <= one.begin && one.end < to);
            let due: Vec<&Check> = checks(episode.begin, repaired).filter(|check| due_since(check).is_some()).collect();
            let mut failed_writes = troubles
                .iter()
                .filter(|one| one.symptom == Symptom::FailedWrite && (episode.begin..repaired).contains(&one.end));
            let too_late = failed_writes.clone().find(|one| one.begin >= episode.begin + FAILOVER_WITHIN);
            if let Some(write) = too_late.filter(|_| episode.must_recover) {
                let seconds = write.begin.since(episode.begin).as_secs();
                let text =
                    format!("writes fail {seconds} s after `{fault}` ({}) began: {}", episode.target, write.text);
                verdict.findings.push(Finding { kind: FindingKind::WritesNotRecovered, text });
            }
            // Star or TCP may absorb a network fault.
            if episode.repaired.is_some() && episode.packets.map_or(due.is_empty(), |packets| packets == 0) {
                let why = match episode.packets {
                    Some(_) => "it hit no packet".to_owned(),
                    None => format!("the client saw no trouble that lasted {} s", REPORT_WITHIN.as_secs()),
                };
                let text = format!("the fault `{fault}` proved nothing: {why}");
                verdict.findings.push(Finding { kind: FindingKind::ProvedNothing, text });
            }
            if let Some(check) = checks(repaired + RECOVER_WITHIN, end).find(|check| check.claims_trouble()) {
                let seconds = check.begin.since(repaired).as_secs();
                let recent = last_trouble(check).filter(|trouble| check.begin.since(trouble.end) <= GAP_MAX);
                let client = recent.map_or("no trouble", |trouble| &trouble.text);
                let text = format!(
                    "{}, {seconds} s after the repair of `{fault}`. The client saw: {client}",
                    check.describe()
                );
                verdict.findings.push(Finding { kind: FindingKind::NotWellAfterRepair, text });
            }
            let mut symptoms = BTreeMap::new();
            for trouble in troubles.iter().filter(|trouble| (episode.begin..end).contains(&trouble.end)) {
                *symptoms.entry(trouble.symptom).or_default() += 1;
            }
            let after_ms =
                |from: Time, check: Option<&Check>| check.map(|check| check.end.since(from).as_millis() as u64);
            verdict.faults.push(FaultResult {
                fault,
                target: episode.target.clone(),
                packets: episode.packets,
                writes_failed_for_ms: failed_writes
                    .next_back()
                    .map(|last| last.end.since(episode.begin).as_millis() as u64),
                symptoms,
                due_checks: due.len(),
                status: due.last().map(|check| check.first_line.clone()),
                reported_after_ms: after_ms(
                    episode.begin,
                    checks(episode.begin, repaired).find(|one| !one.claims_health()),
                ),
                well_after_ms: after_ms(repaired, checks(repaired, end).find(|one| !one.claims_trouble())),
            });
        }
        verdict
    }
}
