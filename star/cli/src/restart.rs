//! The command that starts a server again, and the record of a failure, which `star status` shows while the server is down.

use std::{
    fs, io,
    path::{self, Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use star_core::{
    config::Config,
    damage::{shell_quoted, start_command},
};
use tracing::debug;

use crate::{args::GlobalArgs, atomic_file::AtomicFile, error::CliError, settings};

/// The flags that consent to a repair.
const REPAIR_FLAGS: [&str; 2] = ["--repair", "--lose-objects"];
const OMITTED_FLAGS: [&str; 2] = ["--until-stdin-closes", "--single"];
/// The callers add these themselves, because their values may come from the environment.
const OMITTED_OPTIONS: [&str; 2] = ["--config", "--data"];
const PATH_OPTIONS: [&str; 3] = ["--key-file", "--tls-cert", "--tls-key"];

/// Returns an absolute path as a word for a shell.
pub(crate) fn path_word(path: &Path) -> String {
    shell_quoted(&path::absolute(path).as_deref().unwrap_or(path).to_string_lossy())
}

/// Returns `star` with the flags that choose the same cluster from any directory.
pub(crate) fn client_command(global: &GlobalArgs) -> String {
    let config = settings::file(global).map(|file| format!("--config {}", path_word(&file)));
    let connect =
        (!global.connect.is_empty()).then(|| format!("--connect {}", shell_quoted(&global.connect.join(","))));
    let key_file = global.key_file.as_ref().map(|file| format!("--key-file {}", path_word(file)));
    ["star".to_owned()].into_iter().chain(config).chain(connect).chain(key_file).collect::<Vec<_>>().join(" ")
}

/// Records the command of `star serve`.
pub(crate) fn remember_serve(global: &GlobalArgs, config: &Config) {
    remember(&match settings::file(global) {
        Some(file) => format!("--config {}", path_word(&file)),
        None => format!("--set service.directory={}", path_word(&config.service.directory)),
    });
}

/// Records this process's command line, with `suffix` in place of the omitted flags.
pub(crate) fn remember(suffix: &str) {
    let args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    star_core::damage::set_start_command(format!("{} {suffix}", command_line(args)));
}

fn command_line(mut args: impl Iterator<Item = String>) -> String {
    let mut words = vec!["star".to_owned()];
    while let Some(arg) = args.next() {
        let (flag, attached) = arg.split_once('=').map_or((&*arg, None), |(flag, value)| (flag, Some(value)));
        let mut value = || attached.map(str::to_owned).or_else(|| args.next()).unwrap_or_default();
        if OMITTED_OPTIONS.contains(&flag) {
            value();
        } else if PATH_OPTIONS.contains(&flag) {
            words.push(format!("{flag} {}", path_word(value().as_ref())));
        } else if flag == "--set" {
            words.push(format!("--set {}", setting_word(&value())));
        } else if !REPAIR_FLAGS.contains(&flag) && !OMITTED_FLAGS.contains(&flag) {
            words.push(shell_quoted(&arg));
        }
    }
    words.join(" ")
}

/// Hides a value that may have a password, because the command appears in logs and in the status.
fn setting_word(setting: &str) -> String {
    let (key, value) = setting.split_once('=').unwrap_or((setting, ""));
    let is_secret = value.contains("://") || value.contains('@') || key.contains("password");
    format!("{}={}", shell_quoted(key), if is_secret { "VALUE".to_owned() } else { shell_quoted(value) })
}

/// The file that says why a server has exited. It exists until the server starts again.
pub(crate) struct FailureFile(PathBuf);

#[derive(Serialize, Deserialize)]
struct Failure {
    /// A copy of the directory has this file too, but its commands are those of the original.
    path: PathBuf,
    advice: String,
}

impl FailureFile {
    /// Names the file of a server in `[service] directory`.
    pub(crate) fn new(directory: &Path, cluster: &str, server: &str) -> Self {
        Self(directory.join(format!("failure-{cluster}-{server}")))
    }

    pub(crate) fn remove(&self) {
        fs::remove_file(&self.0).unwrap_or_else(|error| debug!(%error, "no record of a failure was removed"));
    }

    /// Records an error. If a flag overcomes it, the result also has the whole command with that flag.
    pub(crate) fn record(&self, error: CliError) -> CliError {
        let Some(command) = start_command() else { return error };
        let hint = error.hint_text().map(str::to_owned);
        let text = [Some(error.message()), hint.clone()].into_iter().flatten().collect::<Vec<_>>().join(": ");
        let step = error.consent_flag().map(|flag| format!("The command with {flag} is `{command} {flag}`"));
        let advice = match &step {
            // Only the next command is quoted.
            Some(step) => format!("{}. {step}", text.replace('`', "")),
            None => format!("{text}. The command that starts the server is `{command}`"),
        };
        self.write(advice).unwrap_or_else(|error| debug!(%error, "the failure is not recorded"));
        match step {
            Some(step) => error.hint(hint.into_iter().chain([step]).collect::<Vec<_>>().join(". ")),
            None => error,
        }
    }

    fn write(&self, advice: String) -> io::Result<()> {
        AtomicFile::create(&self.0)?.finish_with(&serde_json::to_vec(&Failure { path: self.real_path()?, advice })?)
    }

    fn real_path(&self) -> io::Result<PathBuf> {
        let directory = self.0.parent().unwrap_or(&self.0).canonicalize()?;
        Ok(directory.join(self.0.file_name().unwrap_or_default()))
    }

    /// Returns the recorded error with its next step; `None` if there is none that this user can read.
    pub(crate) fn advice(&self) -> Option<String> {
        let failure: Failure = serde_json::from_slice(&fs::read(&self.0).ok()?).ok()?;
        self.real_path().is_ok_and(|path| path == failure.path).then_some(failure.advice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_has_no_consent_and_no_password() {
        let args = "s3 --single --data=x --lose-objects --listen :80 --tls-key /k --set a.b=it's --set=control.url=redis://:secret@host";
        let command = command_line(args.split(' ').map(str::to_owned));
        assert_eq!(command, r"star s3 --listen :80 --tls-key /k --set a.b='it'\''s' --set control.url=VALUE");
    }
}
