//! Prints the outcomes and the totals of `star restore`.

use indicatif::ProgressBar;
use serde_json::{Value, json};
use star_admin::format::counted;
use star_backup::{
    describe,
    restore::{Options, Outcome, Status, Totals},
};
use star_s3::restore::{Role, classify};

use crate::{
    args::GlobalArgs,
    error::{CliResult, Exit},
    output,
};

/// The result of a restore that has run to its end.
pub(super) struct Finished {
    pub(super) totals: Totals,
    /// The restored buckets whose denies may not bind native clients.
    pub(super) unenforced_denies: Vec<String>,
}

/// Prints an object that was skipped, or that a dry run would write.
pub(super) fn print_outcome(global: &GlobalArgs, options: &Options, outcome: &Outcome, progress: &ProgressBar) {
    let Outcome { key, version_id, status, .. } = outcome;
    let name = || match version_id {
        Some(id) => format!("version {} of {}", output::printable(id), describe(key)),
        None => describe(key),
    };
    let (code, text) = match status {
        // The line of its version or its key stands for it.
        Status::Restored if !options.only_damaged && matches!(classify(key).role, Role::Content | Role::Removals) => {
            return;
        }
        Status::Restored if options.dry_run => ("WOULD_RESTORE", format!("would restore {}", name())),
        Status::Replaced if options.dry_run => ("WOULD_REPLACE", format!("would replace {}", name())),
        Status::Conflict { version, is_damaged, .. } => {
            let reason = match (is_damaged, star_core::object::is_system(key)) {
                (false, false) => " holds a different object",
                (true, false) => " holds a damaged object that differs from the backup",
                (false, true) => ": the cluster has a different record",
                (true, true) => ": the cluster has a damaged record that differs from the backup",
            };
            ("CONFLICT", format!("skipped: {}{reason}, version {version}", name()))
        }
        Status::MadeCurrent { is_deleted: true } if !options.dry_run => {
            ("MARKED_DELETED", format!("deleted, as in the backup: {}. Its versions stay", name()))
        }
        Status::MadeCurrent { is_deleted } if options.dry_run => {
            let what = if *is_deleted { "a delete marker" } else { "the backup's version" };
            ("WOULD_MAKE_CURRENT", format!("would make {what} current for {}", name()))
        }
        Status::NotCurrent { is_deleted, is_deleted_in_backup } => {
            let reason = match (is_deleted, is_deleted_in_backup) {
                (true, _) => "stays deleted",
                (_, true) => "is deleted in the backup, but keeps its current version",
                _ => "keeps a current version that differs from the backup's",
            };
            ("NOT_CURRENT", format!("not current: {} {reason}", describe(key)))
        }
        Status::SettingsWithheld(names) => {
            ("SETTINGS_WITHHELD", format!("skipped a part of {}: {}", name(), names.join(", ")))
        }
        Status::ContentMissing => ("CONTENT_MISSING", format!("skipped: {} has no content in the backup", name())),
        Status::DeletedDuringBackup => {
            ("DELETED", format!("skipped: {} was deleted during the backup, or had lost its content before", name()))
        }
        Status::NotMerged(error) => ("NOT_MERGED", format!("skipped: {}: {error}", name())),
        Status::SettingsAssumed { has_object_lock } => {
            let (assumed, unknown) = if *has_object_lock {
                ("versioning and object lock", "default retention")
            } else {
                ("versioning", "object lock")
            };
            let text = format!(
                "assumed for {}: {assumed} enabled, as its versions need. Set its {unknown}, lifecycle rules, CORS rules, tags, \
                 policy, public access block and quota again, if it had any",
                name()
            );
            ("SETTINGS_ASSUMED", text)
        }
        _ => return,
    };
    let mut line = json!({"status": code, "key": key, "message": text});
    if let Status::Conflict { version, .. } = status {
        line["version"] = json!(version);
    }
    if let Status::SettingsWithheld(names) = status {
        line["settings"] = json!(names);
    }
    if let Some(id) = version_id {
        line["version_id"] = json!(id);
    }
    progress.suspend(|| print_line(global, &line));
}

/// Prints the JSON line of one key, or its message. Only the plan of a dry run is a result.
pub(super) fn print_line(global: &GlobalArgs, line: &Value) {
    let text = line["message"].as_str().unwrap_or_default();
    // The restore continues if its output is closed.
    let _ = if global.json {
        output::json_line(line)
    } else if line["status"].as_str().is_some_and(|code| code.starts_with("WOULD_")) {
        output::line(text)
    } else {
        return output::note(text);
    };
}

pub(super) fn summary(options: &Options, totals: Totals) -> String {
    let mut restored = output::objects(totals.restored);
    let others = [(totals.versions(), "version"), (totals.buckets, "bucket")];
    let others: Vec<_> =
        others.into_iter().filter(|(count, _)| *count > 0).map(|(count, noun)| counted(count, noun)).collect();
    for (index, other) in others.iter().enumerate() {
        restored = [restored.as_str(), if index + 1 == others.len() { " and " } else { ", " }, other].concat();
    }
    let verb = if options.dry_run { "would be restored" } else { "restored" };
    let unchanged = output::count(totals.unchanged);
    let mut parts = vec![format!("{restored} {verb}, {unchanged} unchanged")];
    parts.extend(output::nonzero(&[
        (totals.markers, "marked as deleted"),
        (totals.expired, "expired"),
        (totals.deleted, "deleted"),
        (totals.not_current, "not current"),
    ]));
    parts.join(", ")
}

/// Prints the totals and the next steps. The fields of `details` extend or replace those of the JSON line.
pub(super) fn print_totals(global: &GlobalArgs, options: &Options, finished: &Finished, details: Value) -> CliResult {
    let totals = finished.totals;
    let Totals { restored, unchanged, conflicts, not_current, unchecked, withheld, expired, failed, .. } = totals;
    let line = json!({
        "restored": restored + totals.markers,
        "marked_deleted": totals.markers,
        "unchanged": unchanged,
        "versions": totals.versions(),
        "buckets": totals.buckets,
        "others": conflicts,
        "not_current": not_current,
        "unchecked": unchecked,
        "withheld": withheld,
        "unenforced_denies": finished.unenforced_denies,
        "expired": expired,
        "deleted": totals.deleted,
        "failed": failed,
        "dry_run": options.dry_run,
    });
    let problems = (conflicts + not_current + withheld, failed + unchecked + finished.unenforced_denies.len() as u64);
    let exit = print_last_line(global, problems, line, details, &summary(options, totals));
    print_advice(global, options, totals);
    exit
}

/// Prints `text`, or `line` with its status and the `details`.
pub(super) fn print_last_line(
    global: &GlobalArgs,
    (conflicts, failures): (u64, u64),
    mut line: Value,
    details: Value,
    text: &str,
) -> CliResult {
    let (status, exit) = match (conflicts, failures) {
        (0, 0) => ("OK", Exit::Done),
        (_, 0) => ("CONFLICT", Exit::Error),
        _ => ("INCOMPLETE", Exit::Error),
    };
    line["status"] = json!(status);
    if let (Value::Object(line), Value::Object(details)) = (&mut line, details) {
        line.extend(details);
    }
    let printed = output::result(global, &line, text);
    // A closed stdout must not hide that keys were skipped.
    if exit == Exit::Done { printed } else { Ok(exit) }
}

fn print_advice(global: &GlobalArgs, options: &Options, totals: Totals) {
    let Totals { conflicts, replaceable, other_settings, failed, .. } = totals;
    let flag = if options.only_damaged { "--overwrite" } else { "--revert" };
    let (was, were) = if options.dry_run { ("would be", "would be") } else { ("was", "were") };
    match replaceable {
        0 => {}
        1 => output::note(format!("1 key {was} skipped because it holds a different object; use {flag} to replace it")),
        _ => output::note(format!(
            "{} keys {were} skipped because they hold different objects; use {flag} to replace them",
            output::count(replaceable)
        )),
    }
    if other_settings > 0 {
        output::note(format!(
            "kept the present settings of {}; use --all-settings to restore the backup's",
            counted(other_settings, "bucket")
        ));
    }
    if conflicts > replaceable + other_settings {
        output::note(format!(
            "skipped {} that would replace S3 versions or the restrictions of a deleted bucket, which a restore never does. If those are damaged, restore a later backup",
            output::objects(conflicts - replaceable - other_settings)
        ));
    }
    if totals.not_current > 0 {
        output::note(format!(
            "another version stays current for {}; use --revert to add a copy of the backup's above it. That removes no version",
            output::objects(totals.not_current)
        ));
    }
    if totals.unchecked > 0 {
        output::note(format!(
            "another version may stay current for {}, which were too many to check. Run the restore again with --revert, or \
             select fewer keys with --prefix",
            output::objects(totals.unchecked)
        ));
    }
    if totals.withheld > 0 {
        output::note(
            "the skipped settings would widen access, lift a limit or expire objects; use --all-settings to restore them too",
        );
    }
    if failed > 0 {
        output::note(format!(
            "the restore is incomplete: {} could not be merged with the cluster's S3 records. Remove the causes above, or restore \
             another backup that has the missing contents, and run the restore again",
            output::objects(failed)
        ));
    }
    if options.only_damaged && !global.json {
        output::note("damaged objects that are not in the backup stay damaged: `star backup` lists them");
    }
}
