//! Detects servers that cannot work together, because their protocols differ.

use super::{Level, Probe, Problem, ProblemKind, text::list};
use crate::{VERSION, network::Cause};

/// Returns the problem of servers that have another protocol than this program, or wait for such servers.
pub(super) fn find(probes: &[Probe<'_>]) -> Option<Problem> {
    let with = |cause| probes.iter().filter(|probe| probe.cause == cause).map(|probe| probe.name).collect::<Vec<_>>();
    let (older, newer, waiting) = (with(Cause::OlderRelease), with(Cause::NewerRelease), with(Cause::AwaitsUpgrade));
    let (cause, action) = if !newer.is_empty() {
        let cause = format!("a newer release than this program, Star {VERSION}, runs on {}", list(&newer));
        (cause, "upgrade this program, and every server that has its release".to_owned())
    } else if !older.is_empty() {
        let cause = format!("an older release than this program, Star {VERSION}, runs on {}", list(&older));
        (
            cause,
            format!("upgrade and restart {} now: servers with different protocols cannot work together", list(&older)),
        )
    } else {
        let first = probes.iter().find(|probe| probe.cause == Cause::AwaitsUpgrade)?;
        ("an upgrade is not finished".to_owned(), first.refusal?.to_owned())
    };
    Some(Problem::new(ProblemKind::Upgrade, &[older, newer, waiting].concat(), cause, action))
}

/// Replaces the advice for an outage during an upgrade. Nothing needs a repair then.
pub(super) fn explain_outage(problems: &mut [Problem]) {
    let Some(upgrade) = problems.iter().find(|problem| problem.kind == ProblemKind::Upgrade).map(ToString::to_string)
    else {
        return;
    };
    for outage in problems.iter_mut().filter(|problem| problem.kind.level() == Level::Unavailable) {
        outage.action.clone_from(&upgrade);
        outage.detail = None;
    }
}
