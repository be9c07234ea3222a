//! `star keys`: the key folder, client keys, and the switch from an open to a closed cluster.

pub(crate) mod admin;
mod clients;
pub(crate) mod credentials;
mod denies;
pub(crate) mod import;
mod require;
mod rotate;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use serde_json::json;
use star_core::{config::Config, security::Rights};

use self::{admin::Admin, rotate::Step};
use crate::{
    args::GlobalArgs,
    connection,
    error::{CliError, CliResult, Exit},
    output, settings, status,
};

const EXAMPLES: &str = "\
Examples:
  star keys init                                  create the key folder; copy it to every server
  star keys add shop --write shop/ --read img/    write shop.key for a client
  star keys add backup --read b/ --add b/         a key that can neither overwrite nor delete
  star keys add app --write app/ --credentials -  keep the ID:SECRET of another S3 server, from stdin
  STAR_KEY_FILE=shop.key star get img/logo        use it
  star keys require                               refuse clients without a key from now on
  star keys denies shop                           list the buckets whose policies deny it something
  star keys revoke shop                           cut that client off

These commands need the key folder: `keys` beside the configuration file, or [cluster] keys_directory.
Prefixes restrict requests over the network. Only file permissions protect a server's mapped store.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct KeysArgs {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Create the key folder, with a CA and the cluster's secret
    Init {
        /// Trust your own CA instead; each server then needs server.crt and server.key in the folder
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// The DNS name that only servers have in their certificates [default: CLUSTER.star.internal]
        #[arg(long, value_name = "NAME")]
        server_name: Option<String>,
    },
    /// Create a client key, and write its key file
    Add {
        /// A name for the key
        name: String,
        /// Allow reads under this prefix; '' is everything. Can be repeated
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
        /// Allow all reads and writes, restores, and faults
        #[arg(long, conflicts_with_all = ["read", "write", "add", "put", "delete"])]
        admin: bool,
        /// Take the id and the secret from this file, or from stdin for `-`, instead of generating them
        #[arg(long, value_name = "FILE")]
        credentials: Option<PathBuf>,
        /// The key file; `-` is stdout [default: NAME.key]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List the client keys and their rights
    #[command(visible_alias = "ls")]
    List,
    /// List the buckets whose policies have a Deny that names a key
    Denies {
        /// The key's name or id; the id of a revoked key
        name: String,
    },
    /// Revoke a client key, also for its open connections
    Revoke {
        /// The key's name or id
        #[arg(required_unless_present = "all")]
        name: Option<String>,
        /// Revoke every key, even if the list cannot be decrypted
        #[arg(long, conflicts_with = "name")]
        all: bool,
    },
    /// Write a key's file again, with the current addresses and CAs
    File {
        /// The key's name or id
        name: String,
        /// The key file; `-` is stdout [default: NAME.key]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Save all client keys, encrypted with the key folder's secret
    Export {
        /// Where to save them; `-` is stdout
        file: PathBuf,
    },
    /// Add the client keys of an export that the cluster lacks, also those that were revoked since
    Import {
        /// The export
        file: PathBuf,
    },
    /// Refuse all connections without a key
    Require {
        /// Do it even though clients without a key are connected
        #[arg(long)]
        force: bool,
        /// Accept connections without a key again
        #[arg(long, conflicts_with = "force")]
        undo: bool,
    },
    /// Replace the CA in three steps, without a restart
    Rotate {
        /// The step. Copy the key folder to every server after each
        step: Step,
    },
}

pub(crate) fn run(global: &GlobalArgs, args: &KeysArgs) -> CliResult {
    let config = settings::load(global)?;
    if let What::Init { ca, server_name } = &args.what {
        return init(global, &config, ca.as_ref(), server_name.as_deref());
    }
    connection::runtime()?.block_on(async {
        let admin = Admin::connect(global, config).await?;
        match &args.what {
            What::Add { name, read, write, add, put, delete, admin: is_admin, credentials, output } => {
                let mut rights = Rights::default();
                rights.read = read.clone();
                rights.write = write.clone();
                rights.add = add.clone();
                rights.put = put.clone();
                rights.delete = delete.clone();
                rights.admin = *is_admin;
                let credentials = credentials.as_deref().map(credentials::read).transpose()?;
                clients::add(&admin, name, rights, credentials, output.as_deref()).await
            }
            What::List => clients::list(&admin).await,
            What::Denies { name } => denies::list(&admin, name).await,
            What::Revoke { name: Some(name), .. } => clients::revoke(&admin, name).await,
            What::Revoke { name: None, .. } => clients::revoke_all(&admin).await,
            What::File { name, output } => clients::write_again(&admin, name, output.as_deref()).await,
            What::Export { file } => clients::export(&admin, file).await,
            What::Import { file } => import::run(&admin, file).await,
            What::Require { undo: true, .. } => require::undo(&admin).await,
            What::Require { force, .. } => require::run(&admin, *force).await,
            What::Rotate { step } => rotate::run(&admin, *step).await,
            What::Init { .. } => unreachable!("it needs no cluster"),
        }
    })?;
    Ok(Exit::Done)
}

fn init(global: &GlobalArgs, config: &Config, ca: Option<&PathBuf>, server_name: Option<&str>) -> CliResult {
    let folder = config.key_folder();
    if !folder.exists() && (settings::file(global).is_some() || !global.connect.is_empty()) {
        connection::runtime()?.block_on(check_first_folder(global, config))?;
    }
    let label: String = config.cluster.name.to_lowercase().replace('_', "-").chars().take(63).collect();
    let default_name =
        format!("{}.star.internal", Some(label.trim_matches('-')).filter(|label| !label.is_empty()).unwrap_or("star"));
    let server_name = server_name.unwrap_or(&default_name);
    folder
        .create(server_name, ca.map(|path| admin::read_small(path)).transpose()?.as_deref())
        .map_err(CliError::from)?;
    let path = folder.path().display();
    report(global, json!({"folder": folder.path(), "server_name": server_name}), &format!("created {path}"))?;
    if ca.is_some() {
        output::note(format!(
            "each server needs server.crt and server.key in it: for {server_name}, and for both server and client use"
        ));
    }
    output::note("copy it to every server, beside the configuration file. Whoever can read it controls the cluster");
    output::note(
        "a new cluster then requires keys from its first start. A running one stays open until `star keys require`",
    );
    Ok(Exit::Done)
}

/// Fails if a server of the cluster has a key folder. Servers with different ones cannot reach each other.
async fn check_first_folder(global: &GlobalArgs, config: &Config) -> Result<(), CliError> {
    let known = connection::servers(&global.connect, config);
    let servers = status::gather(&known, Duration::from_secs(1)).await.servers;
    match servers.iter().find(|server| server.error.is_some() || admin::security(server).is_some()) {
        Some(server) => Err(CliError::new(format!("server {} has a key folder already", server.name))
            .hint("copy that one here. To replace it, stop all servers first")),
        None => Ok(()),
    }
}

/// Prints a command's result: `fields` for `--json`, and otherwise `text`.
fn report(global: &GlobalArgs, mut fields: serde_json::Value, text: &str) -> Result<(), CliError> {
    fields["status"] = "OK".into();
    output::result(global, &fields, text).map(drop)
}
