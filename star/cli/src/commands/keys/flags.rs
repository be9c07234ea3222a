//! The flags that give a key its rights, its policies and its expiry.

use std::path::{Path, PathBuf};

use clap::Args;
use star_core::{Clock, config::units::parse_duration, security::Rights};

use super::admin::read_text;
use crate::{error::CliError, output};

#[derive(Debug, Args)]
pub(super) struct RightsArgs {
    /// Allow reads under this prefix. A name such as photos means photos/, 'team*' several buckets, and '' everything. Can be repeated
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Allow reads and writes under this prefix; '' is everything. Can be repeated
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Allow creating objects under this prefix, but not reading, replacing or deleting them. Can be repeated
    #[arg(long, value_name = "PREFIX")]
    add: Vec<String>,
    /// Allow creating and replacing objects under this prefix. Can be repeated
    #[arg(long, value_name = "PREFIX")]
    put: Vec<String>,
    /// Allow deleting objects under this prefix. Can be repeated
    #[arg(long, value_name = "PREFIX")]
    delete: Vec<String>,
    /// Allow --write on this bucket, and publishing and locking it: its policy, ACL, object lock, and suspending versioning. Can be repeated
    #[arg(long, value_name = "BUCKET")]
    manage: Vec<String>,
    /// Allow all reads and writes, restores, and faults
    #[arg(long, conflicts_with_all = ["read", "write", "add", "put", "delete", "manage"])]
    admin: bool,
    /// Allow what this S3 policy allows, only through gateways. If it is repeated, each policy must allow a request
    #[arg(long, value_name = "FILE", conflicts_with_all = ["read", "write", "add", "put", "delete", "manage", "admin"])]
    policy: Vec<PathBuf>,
}

/// What a key may do. It has rights or policies, and never both.
pub(super) struct Grant {
    pub(super) rights: Rights,
    pub(super) policies: Vec<String>,
}

impl RightsArgs {
    /// Reads the policies' files. Returns `None` if no flag is given.
    pub(super) fn load(&self) -> Result<Option<Grant>, CliError> {
        let mut rights = Rights::default();
        rights.read.clone_from(&self.read);
        rights.write.clone_from(&self.write);
        rights.add.clone_from(&self.add);
        rights.put.clone_from(&self.put);
        rights.delete.clone_from(&self.delete);
        rights.manage.clone_from(&self.manage);
        rights.admin = self.admin;
        let names: Vec<_> = rights.prefixes().filter(|text| Rights::is_bare_name(text)).cloned().collect();
        let rights = rights.parse(&Rights::default()).map_err(|error| CliError::usage(error.to_string()))?;
        for name in names {
            let name = output::printable(&name);
            output::note(format!("{name} stands for {name}/. For every key that begins with it, write '{name}*'"));
        }
        let policies = self.policy.iter().map(|path| read_policy(path)).collect::<Result<Vec<_>, _>>()?;
        Ok((rights != Rights::default() || !policies.is_empty()).then_some(Grant { rights, policies }))
    }
}

fn read_policy(path: &Path) -> Result<String, CliError> {
    let invalid = |why: &str| {
        CliError::usage(format!("{} is not a valid policy for a key: {}", path.display(), output::printable(why)))
    };
    star_s3::key_policy::normalize(&read_text(path)?).map_err(|error| invalid(error.message()))
}

/// When a key or a secret ends, in milliseconds since 1970. `None` is never.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Expires(pub(super) Option<u64>);

impl Expires {
    /// Parses `never`, a duration from now, or a date with an optional time. It must be in the future.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        Self::parse_at(text, Clock.unix_ms())
    }

    fn parse_at(text: &str, now_ms: u64) -> Result<Self, String> {
        if text.trim().eq_ignore_ascii_case("never") {
            return Ok(Self(None));
        }
        let time_ms = match parse_duration(text) {
            Ok(duration) => now_ms.saturating_add(duration.as_millis().try_into().unwrap_or(u64::MAX)),
            Err(_) => star_s3::rollback::parse_time(text, now_ms)
                .ok_or("use a duration such as 90d, a date such as 2030-01-31, 2030-01-31T12:00:00Z, or never")?,
        };
        if time_ms <= now_ms {
            return Err(format!("{} is not in the future", output::time(time_ms)));
        }
        if time_ms > star::Expiry::TIME_MS_MAX {
            return Err("that is after the year 9999. Use never".to_owned());
        }
        Ok(Self(Some(time_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_is_a_duration_or_a_time_in_the_future() {
        const DAY_MS: u64 = 86_400_000;
        for text in ["2d", "48 h", "1970-01-04", "1970-01-04T00:00:00Z", "1970-01-04 02:00+02:00"] {
            assert_eq!(Expires::parse_at(text, DAY_MS), Ok(Expires(Some(3 * DAY_MS))), "{text}");
        }
        assert_eq!(Expires::parse_at("Never", DAY_MS), Ok(Expires(None)));
        for text in ["", "90", "0s", "1h ago", "-1d", "1970-01-02", "1970-02-30", "9000 years", "soon"] {
            assert!(Expires::parse_at(text, DAY_MS).is_err(), "{text}");
        }
    }
}
