//! `star keys require`: closes the cluster to connections without a key, or opens it again.

use serde_json::json;
use star_core::security::{DenyRule, Keyring};

use super::{admin::Admin, report};
use crate::{error::CliError, output, status::security::anonymous_clients};

pub(super) async fn run(admin: &Admin<'_>, is_forced: bool) -> Result<(), CliError> {
    if admin.read().await?.1.is_required != Some(true) {
        let servers = admin.check_servers(|_| None).await?;
        if let Some(connected) = anonymous_clients(&servers, true) {
            if !is_forced {
                let hint = "nothing was changed. Give them keys with `star keys add`, or cut them off with --force";
                return Err(CliError::new(format!("clients without a key are connected from {connected}")).hint(hint));
            }
            output::note(format!("cutting off the clients from {connected}"));
        }
        if let Some(recent) = anonymous_clients(&servers, false) {
            output::note(format!(
                "warning: in the last ten minutes, clients without a key connected from {recent}. They will be refused"
            ));
        }
    }
    set(admin, true).await?;
    report(admin.global, json!({"required": true}), "keys are required")
}

pub(super) async fn undo(admin: &Admin<'_>) -> Result<(), CliError> {
    set(admin, false).await?;
    report(
        admin.global,
        json!({"required": false}),
        "keys are not required: servers admit their own Unix user and root without one, or anyone with [cluster] open",
    )
}

async fn set(admin: &Admin<'_>, is_required: bool) -> Result<(), CliError> {
    let change = |keyring: &mut Keyring| {
        if let Some(DenyRule { bucket, .. }) = keyring.deny_rules.first().filter(|_| !is_required) {
            let why = format!("the policy of the bucket {bucket} has a Deny, which clients without a key could avoid");
            return Err(CliError::new(why).hint("nothing was changed. Remove the Deny first"));
        }
        keyring.is_required = Some(is_required);
        Ok(())
    };
    admin.update(change).await.map(drop)
}
