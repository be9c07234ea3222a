//! `star keys edit`: changes the rights or the expiry of a key, and keeps its secrets.

use clap::Args;
use serde_json::json;
use star_core::security::{KeyRecord, Keyring};

use super::{
    admin::Admin,
    clients::{describe_key, find, find_mut, warn_of_rights},
    flags::{Expires, Grant, RightsArgs},
    import, report,
};
use crate::{error::CliError, output};

#[derive(Debug, Args)]
pub(super) struct EditArgs {
    /// The key's name or id
    name: String,
    #[command(flatten)]
    rights: RightsArgs,
    /// Keep the present rights, and add the given ones
    #[arg(long, conflicts_with_all = ["admin", "policy"])]
    keep: bool,
    /// Refuse the key from this time: a duration such as 90d, a date in UTC, an RFC 3339 time, or never
    #[arg(long, value_name = "TIME", value_parser = Expires::parse)]
    expires: Option<Expires>,
}

pub(super) async fn run(admin: &Admin<'_>, args: &EditArgs) -> Result<(), CliError> {
    let grant = args.rights.load()?;
    if grant.is_none() && args.expires.is_none() {
        return Err(CliError::usage("there is nothing to change")
            .hint("add rights such as --write PREFIX, or --policy FILE, or --expires TIME"));
    }
    let before = find(&admin.read().await?.1, &args.name)?.clone();
    let edit = |keyring: &mut Keyring| {
        let key = find_mut(keyring, &before)?;
        match &grant {
            Some(grant) if args.keep => add_rights(key, grant)?,
            Some(grant) => {
                key.rights.clone_from(&grant.rights);
                key.policies.clone_from(&grant.policies);
            }
            None => {}
        }
        if let Some(Expires(expires_ms)) = args.expires {
            key.expires_ms = expires_ms;
        }
        Ok(())
    };
    let mut keyring = admin.change_keys(edit).await?;
    let after = find_mut(&mut keyring, &before)?.clone();

    let name = &after.name;
    let old = output::printable(&describe_key(&before));
    let text = if after == before {
        format!("the key {name} is unchanged: {old}")
    } else {
        format!("changed the key {name}\n  before: {old}\n  after:  {}", output::printable(&describe_key(&after)))
    };
    let fields = json!({
        "name": name, "id": after.id, "changed": after != before,
        "before": import::json(&before), "after": import::json(&after),
    });
    report(admin.global, fields, &text)?;
    if grant.is_some() {
        warn_of_rights(admin, &keyring, &after);
    }
    Ok(())
}

fn add_rights(key: &mut KeyRecord, grant: &Grant) -> Result<(), CliError> {
    if key.rights.admin || !key.policies.is_empty() {
        let kind = if key.rights.admin { "is an admin key" } else { "has an S3 policy" };
        return Err(CliError::usage(format!("the key {:?} {kind}, so --keep cannot add prefixes to it", key.name))
            .hint("omit --keep to replace its rights. `star keys list --json` prints policies"));
    }
    for (prefixes, (_, added)) in key.rights.lists_mut().into_iter().zip(grant.rights.by_name()) {
        for prefix in added {
            if !prefixes.contains(prefix) {
                prefixes.push(prefix.clone());
            }
        }
    }
    Ok(())
}
