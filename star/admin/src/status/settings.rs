//! Describes where the servers' configurations differ from the cluster's settings.

use std::{collections::BTreeMap, time::Duration};

use star_control::settings::Setting;
use star_core::storage::SettingsStatus;

/// Returns a value as a user would write it.
pub fn value_text(setting: Setting, value: u64) -> String {
    if setting == Setting::ReplaceAfter {
        humantime::format_duration(Duration::from_millis(value)).to_string()
    } else {
        value.to_string()
    }
}

/// Returns a sentence for each setting that differs, and one for the servers that have not reported theirs.
pub fn lines(status: &SettingsStatus) -> Vec<String> {
    let mut lines: Vec<String> = Setting::ALL.into_iter().filter_map(|setting| difference(status, setting)).collect();
    if !status.unreported.is_empty() {
        let effect = if status.is_adopted {
            "the cluster's settings cannot change"
        } else {
            "the cluster adopts its settings later"
        };
        lines.push(format!(
            "{effect}, because these servers have not reported theirs: {}. Start them, or remove them",
            status.unreported.join(" ")
        ));
    }
    lines
}

fn difference(status: &SettingsStatus, setting: Setting) -> Option<String> {
    let key = setting.key();
    let mut by_value = BTreeMap::<u64, Vec<&str>>::new();
    for (server, value) in status.differing.get(key)? {
        by_value.entry(*value).or_default().push(server);
    }
    let group = |(value, servers): (u64, Vec<&str>)| format!("{} on {}", value_text(setting, value), servers.join(" "));
    let groups: Vec<String> = by_value.into_iter().map(group).collect();
    let option = match setting {
        Setting::Replicas => "--replicas N",
        Setting::ReplaceAfter => "--replace-after TIME",
        Setting::MinCopies => "--min-copies N",
    };
    Some(format!(
        "{key} is {} in the cluster; the configuration differs, with {}. Correct it, or change the cluster's value with \
         `star server settings {option}`",
        value_text(setting, *status.values.get(key)?),
        groups.join(" and ")
    ))
}
