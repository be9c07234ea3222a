//! `star keys rotate`: replaces the CA. Each step first checks that every server has applied the one before.

use clap::ValueEnum;
use serde_json::json;
use star_core::security::SecurityStatus;

use super::{admin::Admin, report};
use crate::{error::CliError, output};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Step {
    /// Create a new CA, and trust it beside the old one
    Begin,
    /// Sign the servers' certificates with the new CA; clients need new key files before this
    Switch,
    /// Stop trusting the old CA
    Finish,
}

pub(super) async fn run(admin: &Admin<'_>, step: Step) -> Result<(), CliError> {
    let folder = &admin.folder;
    let own = &admin.certificates;
    let due = match (folder.has_next_ca(), own.trusted.len()) {
        (true, 2..) => Step::Switch,
        (false, 2..) => Step::Finish,
        _ => Step::Begin,
    };
    if step != due {
        let due = format!("{due:?}").to_lowercase();
        return Err(CliError::usage("this step is not the next one").hint(format!("run `star keys rotate {due}`")));
    }
    let is_behind = |status: &SecurityStatus| status.trusted != own.trusted || status.issuer != own.issuer;
    admin.check_servers(|status| is_behind(status).then_some("it has an older copy of the key folder")).await?;
    let (done, next) = match step {
        Step::Begin => (
            folder.add_next_ca().map(|()| "created a new CA, which is trusted beside the old one"),
            ", and give every client a new file from `star keys file NAME`. Then run `star keys rotate switch`",
        ),
        Step::Switch => (folder.switch_ca().map(|()| "the new CA signs now"), ". Then run `star keys rotate finish`"),
        Step::Finish => (
            folder.remove_old_cas().map(|()| "the old CA is no longer trusted"),
            ". Clients trust it until they get a new file from `star keys file NAME`",
        ),
    };
    report(admin.global, json!({"folder": folder.path()}), done?)?;
    output::note(format!("copy {} to every server{next}", folder.path().display()));
    Ok(())
}
