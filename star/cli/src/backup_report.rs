//! What `star backup` and `star restore` both print: the flaws of a backup, and errors with their next steps.

use serde_json::{Value, json};
use star::ClientError;
use star_backup::{Error, Flaw, describe};
use star_core::{network::NetworkError, object::is_system};

use crate::{error::CliError, output};

/// The JSON line lists at most this many keys, and as many messages. Stderr gets all of them.
const LISTED_MAX: usize = 10_000;

/// The flaws of one backup.
#[derive(Default)]
pub(crate) struct FlawList {
    count: u64,
    may_lose_objects: bool,
    keys: Vec<String>,
    messages: Vec<String>,
}

impl FlawList {
    /// Keeps a flaw for the JSON line.
    pub(crate) fn add(&mut self, flaw: &Flaw) {
        self.count += 1;
        self.may_lose_objects |= flaw.may_lose_objects();
        self.keys.extend(flaw.key().filter(|_| self.keys.len() < LISTED_MAX).map(str::to_owned));
        if self.messages.len() < LISTED_MAX {
            self.messages.push(flaw.to_string());
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn may_lose_objects(&self) -> bool {
        self.may_lose_objects
    }

    /// Adds the flaws to a command's last JSON line, if there are any.
    pub(crate) fn extend_json(&self, line: &mut Value) {
        if !self.is_empty() {
            line["status"] = json!(if self.may_lose_objects { "INCOMPLETE" } else { "DAMAGED" });
            line["unreadable_keys"] = json!(self.keys);
            line["flaws"] = json!(self.messages);
        }
    }
}

/// Returns a key as the last field of a line, or the description of an S3 record.
pub(crate) fn key_or_record(key: &str) -> String {
    if is_system(key) { describe(key) } else { output::key_field(key) }
}

/// Adds the next step to an error. A client's error stays the cause, so that `--json` shows its code.
pub(crate) fn explain(error: Error) -> CliError {
    let hint = match error {
        Error::Client(error) => return error.into(),
        Error::ReadObject { key, error } => {
            return CliError::from(error).context(format!("cannot read {}", describe(&key)));
        }
        Error::RestoreObject { key, error } => {
            let is_unanswered = matches!(
                *error,
                Error::Client(ClientError::Network(NetworkError::Broken { .. } | NetworkError::TimedOut { .. }))
            );
            let error = explain(*error).context(format!("cannot restore {}", describe(&key)));
            return if is_unanswered { error.hint("run the command again to restore the rest") } else { error };
        }
        Error::NewerFormat { .. } => "use the version that wrote it, or a newer one",
        Error::Truncated { .. } | Error::Damaged { .. } => {
            "nothing was restored, because no object in this file can be verified. Use another copy or another backup"
        }
        Error::Changed { .. } => "copy the file to a healthy disk, and restore the copy",
        Error::VersionTooHigh(_) => "restore another backup: Star never assigns such versions",
        Error::NoClusterState => "`star status` shows which servers answer",
        _ => return error.into(),
    };
    CliError::from(error).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_timed_out_is_to_be_repeated() {
        let cause = ClientError::Network(NetworkError::TimedOut { addr: "127.0.0.1:7000".to_owned(), waited_ms: 1 });
        let error = explain(Error::RestoreObject { key: "key".to_owned(), error: Box::new(Error::Client(cause)) });
        assert_eq!(error.hint_text(), Some("run the command again to restore the rest"));
    }
}
