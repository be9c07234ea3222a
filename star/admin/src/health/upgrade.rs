//! Detects servers that cannot work together, because their protocols differ.

use star_core::{VERSION, network::Cause, status::list};

use super::{Level, Problem, ProblemKind, text::subject};
use crate::status::ServerLine;

/// Returns the problem of servers that have another protocol than this program, or wait for such servers.
pub(super) fn find(lines: &[ServerLine]) -> Option<Problem> {
    let with =
        |cause| lines.iter().filter(|line| line.cause == cause).map(|line| line.name.as_str()).collect::<Vec<_>>();
    let (older, newer, waiting) = (with(Cause::OlderRelease), with(Cause::NewerRelease), with(Cause::AwaitsUpgrade));
    let run = |names: &[&str], age| {
        format!("{} {age} release than this program (Star {VERSION})", subject(names, "runs", "run"))
    };
    let has_begun = !waiting.is_empty() || lines.iter().any(|line| line.own.is_some());
    let (cause, action) = if !newer.is_empty() {
        (run(&newer, "a newer"), "upgrade this program, and every server that has its release".to_owned())
    } else if older.is_empty() {
        let first = lines.iter().find(|line| line.cause == Cause::AwaitsUpgrade)?;
        ("an upgrade is not finished".to_owned(), first.error.clone()?)
    } else if has_begun {
        let why = "servers with different protocols cannot work together";
        (run(&older, "an older"), format!("upgrade and restart {} now: {why}", list(&older)))
    } else {
        let action = "use the servers' own program. To upgrade, back up with it, stop all servers at once, and start the new one";
        (run(&older, "an older"), action.to_owned())
    };
    Some(Problem::new(ProblemKind::Upgrade, &[older, newer, waiting].concat(), cause, action))
}

/// Replaces the explanation of an outage during an upgrade. The servers that seem to be down run, and nothing needs a repair.
pub(super) fn explain_outage(problems: &mut [Problem]) {
    let Some(upgrade) = problems.iter().find(|problem| problem.kind == ProblemKind::Upgrade).map(ToString::to_string)
    else {
        return;
    };
    for outage in problems.iter_mut().filter(|problem| problem.kind.level() == Level::Unavailable) {
        let is_total = outage.kind == ProblemKind::NoAnswer;
        // Servers of another protocol may well serve their own clients.
        let cause = if is_total { "this program can use no server" } else { "keys are not served" };
        cause.clone_into(&mut outage.cause);
        outage.action.clone_from(&upgrade);
        outage.detail = None;
    }
}
