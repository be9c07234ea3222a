//! `raft client`: an interactive shell.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;

use super::ServersArgs;
use crate::{KvClient, literal};

const HELP: &str = "\
put KEY VALUE          set the key's value and print its version
get KEY                print the key's value
status                 print the status of each server
quit
KEY and VALUE are any JSON, such as 1, \"text\", [1, 2] or {\"key\": \"value\"}; a word that is not JSON is read as a string";

/// What the client is started with.
#[derive(Debug, Args)]
pub struct ClientArgs {
    /// This client's number, 1 to 999; each client needs a different one
    #[arg(value_parser = clap::value_parser!(u32).range(1..=999))]
    number: u32,
    #[command(flatten)]
    servers: ServersArgs,
    /// How long to retry each command, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = star_core::config::units::whole_seconds_in(0..=u64::MAX))]
    timeout: u64,
}

pub(super) fn run(args: &ClientArgs) -> anyhow::Result<()> {
    let runtime = super::runtime()?;
    let mut client = KvClient::new(&args.servers.servers, args.number, Duration::from_secs(args.timeout));
    super::read_lines("raft", |line| {
        (!matches!(line, "quit" | "exit")).then(|| runtime.block_on(perform(&mut client, line)))
    })
}

async fn perform(client: &mut KvClient, line: &str) -> anyhow::Result<String> {
    let (verb, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    Ok(match verb {
        "" => String::new(),
        "put" => {
            let (key, rest) = read(rest)?;
            let (value, rest) = read(rest)?;
            ensure!(rest.trim().is_empty(), "usage: put KEY VALUE; unexpected argument {rest:?}");
            format!("version {}", client.put(&key, &value).await?)
        }
        "get" => {
            let (key, rest) = read(rest)?;
            ensure!(rest.trim().is_empty(), "usage: get KEY; unexpected argument {rest:?}");
            client.get(&key).await?.map_or_else(|| "no such key".to_owned(), |(value, _)| value)
        }
        "status" => {
            let said = client.status().await;
            said.iter().map(|(addr, status)| format!("{addr} {status}")).collect::<Vec<_>>().join("\n")
        }
        "help" => HELP.to_owned(),
        _ => bail!("{line:?} is not a command; type `help` for a list"),
    })
}

fn read(text: &str) -> anyhow::Result<(serde_json::Value, &str)> {
    literal(text).map_err(anyhow::Error::msg).context("invalid argument (type `help` for the syntax)")
}
