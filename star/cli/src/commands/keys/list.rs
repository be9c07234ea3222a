//! `star keys list`: the client keys, with their rights, their expiry and the last use of each secret.

use star_core::Clock;

use super::{admin::Admin, clients::describe_access, import};
use crate::{error::CliError, output};

pub(super) async fn run(admin: &Admin<'_>) -> Result<(), CliError> {
    let mut keyring = admin.read().await?.1;
    keyring.keys.sort_by(|one, other| one.name.cmp(&other.name));
    let uses = admin.last_uses().await?;
    if admin.global.json {
        for key in &keyring.keys {
            let mut fields = import::json(key);
            fields["last_used_ms"] = uses.get(&key.id, &key.secret).into();
            if let Some(old) = &key.old_secret {
                fields["old_secret"]["last_used_ms"] = uses.get(&key.id, &old.secret).into();
            }
            output::json_line(&fields)?;
        }
        return Ok(());
    }
    let mut table = output::table(&["name", "id", "created", "expires", "last used", "rights"], &[]);
    for key in &keyring.keys {
        for (secret, expires_ms) in key.secrets() {
            let expires = describe_expiry(expires_ms);
            let last_use = describe_use(uses.get(&key.id, secret));
            table.add_row(if *secret == key.secret {
                let rights = output::printable(&describe_access(key));
                [key.name.clone(), key.id.clone(), output::time(key.created_ms), expires, last_use, rights]
            } else {
                [key.name.clone(), "(old secret)".to_owned(), String::new(), expires, last_use, String::new()]
            });
        }
    }
    output::line(if keyring.keys.is_empty() { "no client keys".to_owned() } else { table.to_string() })?;
    let is_required = keyring.is_required == Some(true);
    Ok(output::line(if is_required { "keys are required" } else { "keys are not required: the cluster is open" })?)
}

fn describe_expiry(expires_ms: Option<u64>) -> String {
    match expires_ms {
        None => "never".to_owned(),
        Some(time_ms) if time_ms <= Clock.unix_ms() => format!("expired {}", output::time(time_ms)),
        Some(time_ms) => output::time(time_ms),
    }
}

pub(super) fn describe_use(used_ms: Option<u64>) -> String {
    used_ms.map_or_else(|| "none recorded".to_owned(), output::time)
}
