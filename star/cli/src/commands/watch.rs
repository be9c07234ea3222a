//! `star watch`: prints what changes.

use clap::Args;
use serde_json::json;
use star::{Event, StarClient};
use star_core::message::Change;

use crate::{
    args::{ConnectArgs, GlobalArgs},
    connection,
    error::{CliResult, Exit},
    output,
    signals::Signals,
};

const EXAMPLES: &str = "\
Examples:
  star watch                  print every change, until Ctrl-C
  star watch photos/ --json   {\"key\":\"photos/cat\",\"version\":3,\"size\":51234}, one per line
  star watch --count 1        exit after the first change
The command subscribes to enough servers to cover all keys, and prints each change after it is committed.
Changes can be missed if the output is read too slowly or a server fails. The command then reports the gap and continues:
read the keys again to get their current state.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WatchArgs {
    /// Only keys with this prefix
    #[arg(default_value = "", allow_negative_numbers = true)]
    prefix: String,
    /// Exit after this many changes
    #[arg(long, value_name = "COUNT")]
    count: Option<u64>,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) fn run(global: &GlobalArgs, args: &WatchArgs) -> CliResult {
    connection::runtime()?.block_on(async {
        let mut signals = Signals::new()?;
        let client = connection::client(global, &args.connect).await?;
        tokio::select! {
            done = watch(global, args, &client) => done,
            () = signals.next() => Ok(Exit::Interrupted),
        }
    })
}

async fn watch(global: &GlobalArgs, args: &WatchArgs, client: &StarClient) -> CliResult {
    let mut subscription = client.subscribe(&args.prefix).await?;
    // Whoever reads this knows from now on that nothing is missed in silence.
    output::note("watching");
    let mut left = args.count.unwrap_or(u64::MAX);
    while left > 0 {
        match subscription.next().await? {
            Event::Changed(notice) => {
                print(global, &notice)?;
                left -= 1;
            }
            Event::Missed if global.json => output::json_line(&json!({"missed": true}))?,
            Event::Missed => {
                output::note("some changes were missed: read the current state with `star ls` and `star get`");
            }
        }
    }
    Ok(Exit::Done)
}

fn print(global: &GlobalArgs, Change { key, version, value_bytes, .. }: &Change) -> std::io::Result<()> {
    let field = output::key_field(key);
    match value_bytes {
        Some(bytes) if global.json => output::json_line(&json!({"key": key, "version": version, "size": bytes})),
        None if global.json => output::json_line(&json!({"key": key, "version": version, "deleted": true})),
        Some(bytes) => output::data_line(format!("{field}  version {version}  {}", output::bytes(*bytes))),
        None => output::data_line(format!("{field}  version {version}  deleted")),
    }
}
