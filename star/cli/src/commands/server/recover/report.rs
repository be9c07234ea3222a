//! Prints the outcome of a recovery, as text or as JSON.

use std::{io, path::Path};

use serde_json::json;
use star_control::plan::RecoveryPlan;
use star_core::StarId;

use crate::{args::GlobalArgs, output};

/// Prints the plan and the next step. The first of `survivors` is the recovering server. `old_file` is `None` in a dry run,
/// and empty if there was none.
pub(super) fn print(
    global: &GlobalArgs,
    survivors: &[String],
    plan: &RecoveryPlan,
    accepts_loss: bool,
    old_file: Option<&Path>,
) -> io::Result<()> {
    if global.json {
        let RecoveryPlan { removed, unknown, current, stale, missing, .. } = plan;
        return output::json_line(&json!({
            "status": "OK", "dry_run": old_file.is_none(), "survivors": survivors, "removed": removed, "unknown": unknown,
            "current": current, "stale": stale, "missing": missing, "old_file": old_file.map(Path::to_string_lossy),
        }));
    }
    lines(survivors, plan, accepts_loss).into_iter().try_for_each(output::line)?;
    output::line(match old_file {
        None => "dry run: nothing was changed".to_owned(),
        Some(path) if path.as_os_str().is_empty() => format!("recovered: now start {}", survivors.join(", ")),
        Some(path) => {
            format!("the old control file is kept as {}\nrecovered: now start {}", path.display(), survivors.join(", "))
        }
    })
}

/// Describes what happens to each server and star.
pub(super) fn lines(survivors: &[String], plan: &RecoveryPlan, accepts_loss: bool) -> Vec<String> {
    let me = &survivors[0];
    let removed = if plan.removed.is_empty() { "none".to_owned() } else { plan.removed.join(", ") };
    let mut lines = vec![format!("keep: {}", survivors.join(", ")), format!("remove: {removed}")];
    if !plan.unknown.is_empty() {
        let unknown = plan.unknown.join(", ");
        lines.push(format!(
            "warning: {me} has no record of {unknown}. Check the spelling: all stars wait for every survivor"
        ));
    }
    let older = match survivors.len() {
        1 => "",
        _ => "their latest writes are lost: they resume from an older copy if another survivor has one, and otherwise ",
    };
    let outcome = if accepts_loss { "start empty or from damaged files" } else { "stay unavailable" };
    let groups = [
        (&plan.current, "current", format!("a survivor held them in the last view that {me} knows")),
        (&plan.stale, "stale", "only lost servers held them, so they resume from an older copy".to_owned()),
        (&plan.missing, "missing", format!("{older}they {outcome}")),
    ];
    for (stars, label, meaning) in groups.into_iter().filter(|(stars, ..)| !stars.is_empty()) {
        let stars: Vec<String> = stars.iter().map(StarId::to_string).collect();
        lines.push(format!("{label}: stars {} ({meaning})", stars.join(" ")));
    }
    lines.push("writes that the lost servers accepted after the survivors had failed are lost in any star".to_owned());
    lines
}
