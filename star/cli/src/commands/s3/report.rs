//! What `star s3` prints when it is ready.

use std::{io, path::PathBuf};

use serde_json::json;
use star_core::damage::shell_quoted;

use super::{AdminKey, single};
use crate::{output, restart::path_word};

/// Returns whether stdout is certainly no log. A container engine also records the terminal of its first process.
pub(super) fn may_print_secret() -> bool {
    output::stdout_is_terminal() && std::process::id() != 1
}

pub(super) struct Report {
    pub(super) endpoint: String,
    pub(super) region: String,
    pub(super) key: Option<AdminKey>,
    /// The directory with the generated key, if its secret must not be printed.
    pub(super) secret_directory: Option<PathBuf>,
    /// The buckets that this start has created, or has found to exist already.
    pub(super) buckets: Vec<String>,
    /// The data directory of `--single`.
    pub(super) directory: Option<PathBuf>,
    pub(super) is_temporary: bool,
    /// False if a damaged journal blocks some keys.
    pub(super) is_ready: bool,
}

impl Report {
    pub(super) fn print(&self, json: bool, console: Option<&str>) -> io::Result<()> {
        if json { output::json_line(&self.json(console)) } else { output::line(self.shell_lines(console).join("\n")) }
    }

    fn json(&self, console: Option<&str>) -> serde_json::Value {
        let id = self.key.as_ref().map(|key| &key.id);
        let mut line = json!({"endpoint": self.endpoint, "access_key": id, "buckets": self.buckets});
        if let Some(AdminKey { secret, variable: None, .. }) = &self.key {
            match &self.secret_directory {
                Some(directory) => line["secret_file"] = directory.join(single::GENERATED_KEY).to_string_lossy().into(),
                None => line["secret_key"] = secret.expose().into(),
            }
        }
        if self.is_temporary {
            line["temporary"] = true.into();
        }
        if let Some(directory) = &self.directory {
            line["key_file"] = directory.join(single::KEY_FILE).to_string_lossy().into();
            line["config"] = directory.join(single::CONFIG_FILE).to_string_lossy().into();
        }
        if !self.is_ready {
            line["ready"] = false.into();
        }
        if let Some(url) = console {
            line["console"] = url.into();
        }
        line
    }

    /// Returns comments and `export` commands, so that a shell can source the whole output.
    fn shell_lines(&self, console: Option<&str>) -> Vec<String> {
        let mut lines = vec![if self.is_ready {
            format!("# S3 is ready at {}", self.endpoint)
        } else {
            format!(
                "# S3 listens at {}, but is not ready: its journal is damaged. The log names the next step.",
                self.endpoint
            )
        }];
        lines.extend(console.map(|url| format!("# Web console: {url}")));
        if !self.buckets.is_empty() {
            lines.push(format!("# Buckets: {}", self.buckets.join(", ")));
        }
        if self.is_temporary {
            lines.push("# This store is temporary: its objects are deleted at exit.".to_owned());
        } else if let Some(directory) = &self.directory {
            lines.push(format!("# The objects are kept in {}", output::printable(&directory.to_string_lossy())));
        }
        let mut variables = vec![("AWS_ENDPOINT_URL", self.endpoint.as_str())];
        variables.extend(["AWS_REGION", "AWS_DEFAULT_REGION"].map(|name| (name, self.region.as_str())));
        variables.extend(self.key.iter().map(|key| ("AWS_ACCESS_KEY_ID", key.id.as_str())));
        let mut secret_word = None;
        match &self.key {
            Some(AdminKey { secret, variable: None, .. }) => {
                let command =
                    |directory: &PathBuf| format!("\"$({} s3 secret --data {})\"", program(), path_word(directory));
                secret_word =
                    Some(self.secret_directory.as_ref().map_or_else(|| shell_quoted(secret.expose()), command));
            }
            Some(AdminKey { variable: Some(name), .. }) => lines.push(format!("# The secret comes from {name}.")),
            None => lines.push("# Sign requests with the id and secret in a key file of: star keys add".to_owned()),
        }
        let key_file = self.directory.as_ref().map(|directory| directory.join(single::KEY_FILE).display().to_string());
        variables.extend(key_file.iter().map(|path| ("STAR_KEY_FILE", path.as_str())));
        lines.extend(variables.iter().map(|(name, value)| format!("export {name}={}", shell_quoted(value))));
        lines.extend(secret_word.map(|word| format!("export AWS_SECRET_ACCESS_KEY={word}")));
        lines
    }
}

/// Returns this program as a word for a shell, whose `PATH` may lack it.
fn program() -> String {
    std::env::current_exe().map_or_else(|_| "star".to_owned(), |path| path_word(&path))
}
