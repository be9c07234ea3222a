//! `star keys`: the key folder, client keys, and the switch from an open to a closed cluster.

pub(crate) mod admin;
mod change;
pub(crate) mod clients;
pub(crate) mod credentials;
pub(crate) mod denies;
mod edit;
mod flags;
pub(crate) mod import;
mod list;
mod minio;
mod require;
mod rotate;
mod secrets;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use serde_json::json;
use star_core::config::Config;

use self::{admin::Admin, clients::AddArgs, edit::EditArgs, rotate::Step, secrets::NewSecretArgs};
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
  star keys add ci --read ci/ --expires 90d       a key that ends in 90 days
  STAR_KEY_FILE=shop.key star get img/logo        use it
  star keys edit shop --keep --write orders/      add a right; the secret stays
  star keys new-secret shop                       add a second secret, and write shop.key with it
  star keys revoke shop --old-secret              end the first secret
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
    Add(AddArgs),
    /// Change a key's rights or its expiry. The given rights replace all present ones, unless you add --keep
    Edit(EditArgs),
    /// Give a key a second secret, and write its key file. The old secret works until it expires or is revoked
    NewSecret(NewSecretArgs),
    /// List the client keys with their rights, their expiry and their last use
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
        /// Revoke every client key, and the generated key of `star s3 --single`, even if the list cannot be decrypted
        #[arg(long, conflicts_with = "name")]
        all: bool,
        /// Revoke only the secret that the key had before `star keys new-secret`
        #[arg(long, conflicts_with = "all")]
        old_secret: bool,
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
    /// Add the client keys of an export that the cluster lacks, and has not revoked
    Import {
        /// The export
        file: PathBuf,
        /// Add this key although it was revoked; can be repeated
        #[arg(long, value_name = "NAME")]
        allow_revoked: Vec<String>,
    },
    /// Add a key for each user and service account in an export of `mc admin cluster iam export`
    ImportMinio(minio::MinioArgs),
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
    if let What::ImportMinio(args) = &args.what {
        return minio::run(global, config, args);
    }
    connection::runtime()?.block_on(async {
        let admin = Admin::connect(global, config).await?;
        match &args.what {
            What::Add(args) => Box::pin(clients::add(&admin, args)).await,
            What::Edit(args) => Box::pin(edit::run(&admin, args)).await,
            What::NewSecret(args) => Box::pin(secrets::add(&admin, args)).await,
            What::List => list::run(&admin).await,
            What::Denies { name } => denies::list(&admin, name).await,
            What::Revoke { name: Some(name), old_secret: true, .. } => secrets::revoke_old(&admin, name).await,
            What::Revoke { name: Some(name), .. } => clients::revoke(&admin, name).await,
            What::Revoke { name: None, .. } => clients::revoke_all(&admin).await,
            What::File { name, output } => clients::write_again(&admin, name, output.as_deref()).await,
            What::Export { file } => clients::export(&admin, file).await,
            What::Import { file, allow_revoked } => import::run(&admin, file, allow_revoked).await,
            What::Require { undo: true, .. } => require::undo(&admin).await,
            What::Require { force, .. } => require::run(&admin, *force).await,
            What::Rotate { step } => rotate::run(&admin, *step).await,
            What::Init { .. } | What::ImportMinio(_) => unreachable!("they have returned above"),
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
    output::note("a new cluster then requires keys from its first start. A running one does after `star keys require`");
    Ok(Exit::Done)
}

/// Fails if a server of the cluster has a key folder. Servers with different ones cannot reach each other.
async fn check_first_folder(global: &GlobalArgs, config: &Config) -> Result<(), CliError> {
    let known = connection::servers(&global.connect, config);
    let servers = status::gather_with(&known, Duration::from_secs(1), &star::Credentials::none()).await.servers;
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
