//! `star keys import-minio`: adds a key for each user and service account of a `MinIO`.

use serde_json::Value;
use star_admin::format::counted;
use star_core::security::{KeyRecord, Keyring};
use star_import::iam::{self, Account, Export, Outcome};

use super::{
    admin::{Admin, existing_folder},
    clients::{describe_key, is_expired},
};
use crate::{commands::s3::SingleSite, prelude::*};

const EXAMPLES: &str = "\
Examples:
  mc admin cluster iam export old                            write old-iam-info.zip, which has all secrets
  star keys import-minio old-iam-info.zip --dry-run          show the keys, and what would differ
  star keys import-minio old-iam-info.zip --root-user admin  also import the root user's access keys
A key keeps its id and secret, and never gets more rights than it had. With `star s3 --single`, add --config DATA/config.toml.
Exit code 1: the import failed, or has listed a key that it skipped, gave fewer rights, or did not find in the export.
The other keys are imported.";

const STILL_WORKS: &str = "it is disabled or expired in MinIO, but its key still works. --update ends that";
const NOT_COMPARED: &str = "Star's key with this id still works, and may allow more than MinIO does now";
const NOT_IN_EXPORT: &str = "MinIO has deleted or refuses the account, but its key still works. --update ends that";
const DISABLED: &str = "MinIO has deleted or refuses the account, so its key has expired";
const REVOKED: &str = "Star has revoked its secret, so it gets no key. --allow-revoked ID adds it again";
const OWN_KEY: &str = "Star has a key with this id and another secret, which no import has written. It stays";
const CONFLICT: &str =
    "Star has a key with this id, but with another secret, expiry or rights. --update replaces those";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct MinioArgs {
    /// The archive of `mc admin cluster iam export`, or its unpacked directory; `-` is stdin
    file: PathBuf,
    /// The name of the root user, which the export lacks. Without it, that user's service accounts are skipped
    #[arg(long, value_name = "NAME")]
    root_user: Option<String>,
    /// Replace the secret, expiry and rights of keys that differ from the export, and disable the keys of deleted accounts
    #[arg(long)]
    update: bool,
    /// Add the account with this id although Star has revoked its secret; can be repeated
    #[arg(long, value_name = "ID")]
    allow_revoked: Vec<String>,
    /// Import the source's own users although the export has traces of LDAP
    #[arg(long)]
    ldap_is_off: bool,
    /// Show the result, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The result for one account.
struct Row<'a> {
    account: &'a Account,
    outcome: Outcome,
    /// The cluster's key with this id, after the import.
    key: Option<&'a KeyRecord>,
}

impl Row<'_> {
    fn name(&self) -> &str {
        self.key.map_or(&self.account.id, |key| &key.name)
    }

    fn is_own_key(&self) -> bool {
        let keys = self.key.zip(self.account.key.as_ref());
        keys.is_some_and(|(key, imported)| !key.is_from_minio && !key.has_secret(&imported.secret))
    }

    /// Returns the kind and the text of each difference that makes the command fail.
    fn problems(&self) -> Vec<(&'static str, &str)> {
        let kind = match self.outcome {
            Outcome::Revoked => return Vec::new(),
            Outcome::Conflict if self.is_own_key() => return vec![("conflict", OWN_KEY)],
            Outcome::Conflict => {
                let has_ended = self.account.key.as_ref().is_some_and(is_expired) && !self.key.is_some_and(is_expired);
                return vec![("conflict", if has_ended { STILL_WORKS } else { CONFLICT })];
            }
            Outcome::Skipped => "skipped",
            _ => "unsupported",
        };
        let mut problems: Vec<_> = self.account.remarks.problems.iter().map(|text| (kind, text.as_str())).collect();
        if self.outcome == Outcome::Skipped && self.key.is_some_and(|key| !is_expired(key)) {
            problems.push(("conflict", NOT_COMPARED));
        }
        problems
    }

    /// The warnings describe the translation, so they do not hold for a key with other contents.
    fn warnings(&self) -> impl Iterator<Item = &String> {
        self.account.remarks.warnings.iter().filter(|_| !matches!(self.outcome, Outcome::Conflict | Outcome::Revoked))
    }

    fn json(&self) -> Value {
        let problems: Vec<_> = self.problems().into_iter().map(|(_, text)| text).collect();
        let warnings: Vec<_> = self.warnings().collect();
        let mut fields =
            json!({"id": self.account.id, "outcome": self.outcome, "problems": problems, "warnings": warnings});
        if let Some(key) = self.key {
            fields["name"] = json!(key.name);
            fields["admin"] = json!(key.rights.admin);
            fields["expires_ms"] = json!(key.expires_ms);
            fields["policies"] = key.policies.iter().filter_map(|policy| policy.parse::<Value>().ok()).collect();
        }
        fields
    }
}

pub(super) fn run(global: &GlobalArgs, config: Config, args: &MinioArgs) -> CliResult {
    let mut export = Export::read(&args.file).map_err(|error| {
        CliError::usage(output::printable(&format!("cannot import {}: {error}", args.file.display())))
            .hint("pass the archive that `mc admin cluster iam export ALIAS` writes")
    })?;
    existing_folder(&config)?;
    if args.ldap_is_off {
        export.ignore_ldap();
    }
    let now_ms = Clock.unix_ms();
    let accounts = export.translate(args.root_user.as_deref(), now_ms);
    if let Some(id) = args.allow_revoked.iter().find(|id| accounts.iter().all(|account| account.id != **id)) {
        return Err(CliError::usage(format!("--allow-revoked names {id:?}, but the export has no such account")));
    }
    let (keyring, outcomes, ended) = connection::runtime()?.block_on(Box::pin(async {
        let admin = Admin::connect(global, config).await?;
        write(&admin, args, &accounts, now_ms).await
    }))?;

    let by_id: BTreeMap<_, _> = keyring.keys.iter().map(|key| (&key.id, key)).collect();
    let rows: Vec<_> = accounts
        .iter()
        .zip(outcomes)
        .map(|(account, outcome)| Row { account, outcome, key: by_id.get(&account.id).copied() })
        .collect();
    let absent = if args.update { &[] } else { &ended[..] };
    let disabled = if args.update { &ended[..] } else { &[] };
    let differing = rows.iter().filter(|row| !row.problems().is_empty()).count() + absent.len();
    // A closed stdout must not hide that the import is incomplete.
    if global.json {
        let status = if differing == 0 { "OK" } else { "INCOMPLETE" };
        let keys: Vec<_> = rows.iter().map(Row::json).collect();
        let fields = json!({
            "status": status, "dry_run": args.dry_run, "keys": keys, "not_in_export": absent, "disabled": disabled,
        });
        output::json_line(&fields).ok();
    } else {
        print(&rows, absent, disabled, args.dry_run).ok();
    }
    if export.external_users() > 0 {
        let users = counted(export.external_users() as u64, "user");
        output::note(format!(
            "warning: no key for {users} of LDAP or OpenID. Only their service accounts have secrets"
        ));
    }
    if differing == 0 {
        return Ok(Exit::Done);
    }
    let error = CliError::new(format!("Star differs from MinIO in {}", counted(differing as u64, "listed key")));
    Ok(error
        .hint("each line above has the reason. `star keys edit NAME --policy FILE` sets another policy")
        .report(false))
}

/// Returns the resulting keys, the outcome of each account, and the names of the keys whose accounts have ended.
async fn write(
    admin: &Admin<'_>,
    args: &MinioArgs,
    accounts: &[Account],
    now_ms: u64,
) -> Result<(Keyring, Vec<Outcome>, Vec<String>), CliError> {
    let merge = |keyring: &mut Keyring| {
        let keys = accounts.iter().filter_map(|account| account.key.as_ref());
        keys.filter(|key| args.allow_revoked.contains(&key.id)).for_each(|key| keyring.revoked.forget(&key.secret));
        iam::merge(keyring, accounts, args.update, SingleSite::KEY_NAME, now_ms)
    };
    let before = admin.read().await?.1;
    let mut planned = before.clone();
    let mut outcomes = merge(&mut planned);
    let ended = iam::disable_ended(&mut planned, accounts, args.update, now_ms);
    if args.dry_run {
        Box::pin(admin.check_change(&before, &planned)).await?;
        return Ok((planned, outcomes, ended));
    }
    let change = |keyring: &mut Keyring| {
        // After a lost response, this finds its own keys.
        for (outcome, latest) in outcomes.iter_mut().zip(merge(keyring)) {
            if latest != Outcome::Unchanged || *outcome == Outcome::Conflict {
                *outcome = latest;
            }
        }
        iam::disable_ended(keyring, accounts, args.update, now_ms);
        Ok(())
    };
    let after = Box::pin(admin.change_keys(change)).await?;
    Ok((after, outcomes, ended))
}

fn print(rows: &[Row<'_>], absent: &[String], disabled: &[String], is_dry_run: bool) -> io::Result<()> {
    let [add, update] = if is_dry_run { ["would add", "would update"] } else { ["added", "updated"] };
    let mut warnings: BTreeMap<&String, Vec<&str>> = BTreeMap::new();
    for row in rows {
        if let (Outcome::Added | Outcome::Updated, Some(key)) = (row.outcome, row.key) {
            let verb = if row.outcome == Outcome::Added { add } else { update };
            output::line(output::printable(&format!("{verb} {} ({}): {}", key.name, key.id, describe_key(key))))?;
        }
        if row.outcome == Outcome::Revoked {
            output::line(output::printable(&format!("revoked: {}: {REVOKED}", row.name())))?;
        }
        row.warnings().for_each(|text| warnings.entry(text).or_default().push(row.name()));
    }
    for (text, names) in warnings {
        output::note(output::printable(&format!("warning: {}: {text}", names.join(", "))));
    }
    for row in rows {
        for (kind, text) in row.problems() {
            output::line(output::printable(&format!("{kind}: {}: {text}", row.name())))?;
        }
    }
    for name in absent {
        output::line(format!("not-in-export: {name}: {NOT_IN_EXPORT}"))?;
    }
    for name in disabled {
        output::line(format!("{}: {name}: {DISABLED}", if is_dry_run { "would disable" } else { "disabled" }))?;
    }
    let count = |outcome: Outcome| rows.iter().filter(|row| row.outcome == outcome).count() as u64;
    let mut parts = vec![format!("{add} {}", counted(count(Outcome::Added), "key"))];
    parts.extend(output::nonzero(&[
        (count(Outcome::Updated), if is_dry_run { "to update" } else { "updated" }),
        (count(Outcome::Unchanged), "unchanged"),
        (count(Outcome::Conflict), "in conflict"),
        (count(Outcome::Revoked), "revoked"),
        (count(Outcome::Skipped), "skipped"),
    ]));
    output::line(parts.join(", "))
}
