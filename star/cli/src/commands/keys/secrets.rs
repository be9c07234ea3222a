//! Rotates a key's secret: `star keys new-secret` adds the second one, and `star keys revoke --old-secret` ends the first.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use star_core::{
    Clock,
    security::{KeyFile, Keyring},
};

use super::{
    admin::Admin,
    clients::{PrivateOutput, find, find_mut, key_file_path, write_key_file},
    credentials,
    flags::Expires,
    list::describe_use,
    report,
};
use crate::{error::CliError, output};

/// A client that has used a secret this recently probably still has it.
const RECENT_MS: u64 = 15 * 60_000;

#[derive(Debug, Args)]
pub(super) struct NewSecretArgs {
    /// The key's name or id
    name: String,
    /// Refuse the old secret from this time: a duration such as 7d, a date in UTC, or an RFC 3339 time [default: never]
    #[arg(long, value_name = "TIME", value_parser = Expires::parse)]
    old_expires: Option<Expires>,
    /// Take the key's id and the new secret from this file, or from stdin for `-`, instead of generating the secret
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Accept the secret of --credentials although it was revoked or replaced
    #[arg(long, requires = "credentials")]
    allow_revoked: bool,
    /// The key file; `-` is stdout [default: NAME.key]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub(super) async fn add(admin: &Admin<'_>, args: &NewSecretArgs) -> Result<(), CliError> {
    let before = find(&admin.read().await?.1, &args.name)?.clone();
    let name = &before.name;
    let given = args.credentials.as_deref().map(credentials::read).transpose()?;
    if given.as_ref().is_some_and(|(id, _)| *id != before.id) {
        // The given id is not shown, because it is the secret if the two are swapped.
        return Err(CliError::usage(format!("the credentials must have the key's id, which is {}", before.id)));
    }
    let revoke = format!("`star keys revoke {name} --old-secret`");
    let old_expires_ms = args.old_expires.and_then(|expires| expires.0);
    let mut planned = before.clone();
    planned.add_secret(given.map(|(_, secret)| secret), old_expires_ms, Clock.unix_ms()).map_err(|error| {
        let error = CliError::from(error);
        if before.old_secret.is_some() { error.hint(format!("{revoke} ends the older one")) } else { error }
    })?;

    // A file with an unknown secret may be the only copy of another cluster's key.
    let is_own =
        |bytes: &[u8]| KeyFile::parse(bytes).is_ok_and(|file| file.id == before.id && before.has_secret(&file.secret));
    let file = PrivateOutput::open(&key_file_path(name, args.output.as_deref()), is_own)?;
    let add = |keyring: &mut Keyring| {
        if args.allow_revoked {
            keyring.revoked.forget(&planned.secret);
        }
        let key = find_mut(keyring, &before)?;
        if key.secret != planned.secret {
            key.add_secret(Some(planned.secret.clone()), old_expires_ms, Clock.unix_ms())?;
        }
        Ok(())
    };
    admin.change_keys(add).await?;
    let again = format!("the new secret exists. `star keys file {name}` writes its file");
    write_key_file(admin, &planned, file, "added a new secret, and wrote").await.map_err(|error| error.hint(again))?;
    let until = old_expires_ms.map_or_else(|| format!("you run {revoke}"), output::time);
    output::note(format!("the old secret works until {until}"));
    Ok(())
}

pub(super) async fn revoke_old(admin: &Admin<'_>, name: &str) -> Result<(), CliError> {
    let key = find(&admin.read().await?.1, name)?.clone();
    let name = &key.name;
    let Some(old) = &key.old_secret else {
        return Err(CliError::new(format!("the key {name:?} has no old secret"))
            .hint(format!("`star keys new-secret {name}` makes the present one the old one")));
    };
    // The revocation must not depend on this.
    let last_use = admin.last_uses().await.map(|uses| uses.get(&key.id, &old.secret));
    let remove = |keyring: &mut Keyring| {
        for present in keyring.keys.iter_mut().filter(|present| present.id == key.id) {
            present.old_secret.take_if(|present| present.secret == old.secret);
        }
        Ok(())
    };
    admin.update(remove).await?;
    let mut fields = json!({"name": name, "id": key.id});
    let (used_ms, described) = match last_use {
        Ok(used_ms) => (used_ms, describe_use(used_ms)),
        Err(error) => {
            let why = error.message();
            output::note(format!("warning: cannot read the last uses, so a client may still need that secret: {why}"));
            fields["last_use_error"] = why.into();
            (None, "unknown".to_owned())
        }
    };
    fields["last_used_ms"] = used_ms.into();
    report(admin.global, fields, &format!("revoked the old secret of the key {name}. Its last use: {described}"))?;
    if used_ms.is_some_and(|used_ms| Clock.unix_ms().saturating_sub(used_ms) < RECENT_MS) {
        output::note("warning: a client has used that secret in the last 15 minutes. It needs the new one now");
    }
    Ok(())
}
