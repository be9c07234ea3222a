//! `star upgrade`: shows whether an upgrade is finalized, and finalizes it.

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use serde_json::json;
use star::StarClient;
use star_s3::{S3Error, upgrade};

use crate::{
    args::{ConnectArgs, GlobalArgs},
    connection,
    error::{CliError, CliResult, Exit},
    output,
};

const EXAMPLES: &str = "\
Examples:
  star upgrade status      show whether the cluster still writes the records of an earlier release
  star upgrade finalize    switch to the new records, once all servers and S3 gateways are upgraded";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct UpgradeArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show which format of S3 version records the cluster writes
    Status(ConnectArgs),
    /// Switch to the newest format. This cannot be undone: S3 gateways of 0.1.2 refuse all buckets afterwards
    Finalize(ConnectArgs),
}

pub(crate) fn run(global: &GlobalArgs, args: &UpgradeArgs) -> CliResult {
    let (Action::Status(connect) | Action::Finalize(connect)) = &args.action;
    connection::runtime()?.block_on(async {
        let client = connection::transfer_client(global, connect).await?;
        let status = upgrade::status(&client).await.map_err(|error| failed("cannot read the S3 records", &error))?;
        match args.action {
            Action::Status(_) => print_status(global, &status),
            Action::Finalize(_) if status.has_only_new_servers => Box::pin(finalize(global, &client)).await,
            Action::Finalize(_) => Err(CliError::new("a server runs a release before 0.2.0, so nothing was changed")
                .hint("upgrade or remove it; `star status` shows the release of each server")),
        }
    })
}

fn print_status(global: &GlobalArgs, status: &upgrade::Status) -> CliResult {
    let upgrade::Status { format, is_finalized, is_unfinished, has_only_new_servers, .. } = *status;
    if global.json {
        output::json_line(
            &json!({"s3_format": format, "finalized": is_finalized, "unfinished": is_unfinished, "servers_upgraded": has_only_new_servers}),
        )?;
    } else if is_finalized {
        output::line(format!("finalized: S3 versions are written in format {format}"))?;
    } else if is_unfinished {
        output::line(
            "not finalized: the switch has begun, but some buckets or keys may still have the records of 0.1.2",
        )?;
        output::line("Unless `star upgrade finalize` is still running, run it again.")?;
    } else {
        let remaining = if has_only_new_servers { "S3 gateways" } else { "servers and S3 gateways" };
        output::line(format!("not finalized: S3 versions are written in format {format}, which 0.1.2 reads"))?;
        output::line(format!("Once all {remaining} are upgraded, run `star upgrade finalize`."))?;
    }
    Ok(Exit::Done)
}

async fn finalize(global: &GlobalArgs, client: &StarClient) -> CliResult {
    let spinner = if global.json { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    let report = |progress: upgrade::Progress| spinner.set_message(format!("{} keys", output::count(progress.keys)));
    let finalized = upgrade::finalize(client, report).await;
    spinner.finish_and_clear();
    let upgrade::Progress { keys, converted, .. } = finalized.map_err(|error| {
        failed("cannot finalize the upgrade", &error)
            .hint("no version is lost. Remove the cause, and run the command again")
    })?;
    let text =
        format!("finalized: converted the versions of {} of {} keys", output::count(converted), output::count(keys));
    output::result(global, &json!({"status": "OK", "keys": keys, "converted": converted}), text)
}

fn failed(what: &str, error: &S3Error) -> CliError {
    CliError::new(error.message()).context(what)
}
