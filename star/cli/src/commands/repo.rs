//! `star repo`: creates, lists, verifies and prunes a backup repository.

pub(super) mod backup;
pub(super) mod choice;
mod list;
mod objects;
pub(super) mod place;
pub(super) mod progress;
mod prune;
pub(super) mod recorded;
pub(super) mod site;
mod verify;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;
use star_backup::repository::{Repository, RunState};

use self::{choice::RunArgs, place::PlaceArgs, prune::PruneArgs, verify::VerifyArgs};
use crate::{args::GlobalArgs, error::CliResult, output};

const EXAMPLES: &str = "\
Examples:
  star repo init --repo /mnt/backups                 create a repository in a directory
  star repo init --repo https://minio:9000/backups   or in a bucket of an S3 server
  star backup --repo /mnt/backups                    add a run, which stores only what has changed
  star repo list --repo /mnt/backups                 show the runs
  star repo history KEY --repo /mnt/backups          show which of them have a key
  star restore --repo /mnt/backups                   restore the latest run
A place is a directory, https://HOST[:PORT]/BUCKET[/PREFIX], the same with http://, or s3://BUCKET[/PREFIX].
The server of s3:// is AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, the profile's endpoint_url, or else Amazon.
Its key comes from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE, or a role. HTTPS_PROXY and NO_PROXY apply.
The passphrase comes from --passphrase-file, STAR_REPO_PASSPHRASE_FILE, STAR_REPO_PASSPHRASE, or a prompt, in this order.
Without the passphrase, nothing can be restored.";

const SITE_EXAMPLES: &str = "\
Examples:
  star repo site saved           write the key folder and the settings of the latest run into saved/
  star repo site saved --run 7   those of run 7
Start a new cluster with these files, and then run `star restore --repo PLACE --site`. The files contain secrets.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RepoArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    place: PlaceArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a repository in a new or empty place
    #[command(after_help = EXAMPLES)]
    Init,
    /// List the runs, the oldest first
    #[command(after_help = list::EXAMPLES)]
    List,
    /// List the objects of a run
    #[command(after_help = objects::EXAMPLES)]
    Objects {
        /// Only keys with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Show what each run has under a key
    #[command(after_help = objects::EXAMPLES)]
    History {
        /// The key. That of an S3 object is BUCKET/KEY
        key: String,
    },
    /// Read the runs, and name what is missing or damaged
    Verify(VerifyArgs),
    /// Remove old runs, and free the space that no run needs
    Prune(PruneArgs),
    /// Write the saved key folder and settings, for a new cluster
    #[command(after_help = SITE_EXAMPLES)]
    Site {
        /// The directory for the files
        directory: PathBuf,
        #[command(flatten)]
        run: RunArgs,
    },
}

pub(crate) fn run(global: &GlobalArgs, args: &RepoArgs) -> CliResult {
    match &args.action {
        Action::Init => init(global, &args.place),
        Action::List => list::run(global, &args.place.open()?),
        Action::Objects { prefix, run } => objects::list(global, &args.place.open()?, run, prefix),
        Action::History { key } => objects::history(global, &args.place.open()?, key),
        Action::Verify(verify) => verify::run(global, &args.place, verify),
        Action::Prune(prune) => prune::run(global, &args.place, prune),
        Action::Site { directory, run } => write_site(global, &args.place.open()?, run, directory),
    }
}

fn init(global: &GlobalArgs, place: &PlaceArgs) -> CliResult {
    let location = place.create()?.location();
    let json = json!({"status": "OK", "repository": location});
    let exit = output::result(global, &json, format!("created a backup repository in {location}"));
    output::note("keep a copy of the passphrase outside the cluster: without it, nothing can be restored");
    exit
}

fn write_site(global: &GlobalArgs, repository: &Repository, run: &RunArgs, directory: &Path) -> CliResult {
    let (id, record) = run.find_site(repository)?;
    let later = site::later_keys(&repository.runs()?, id, &record, false);
    // If a later run is unreadable, it may have revoked any secret. `star restore --site` reports that.
    let is_revoked =
        |secret: &_| later.as_ref().map_or(true, |all| all.iter().any(|keys| keys.revoked.contains(secret)));
    site::write_files(global, record.site.as_deref(), directory, is_revoked)
}

fn state_name(state: RunState) -> &'static str {
    match state {
        RunState::Complete => "complete",
        RunState::Incomplete => "incomplete",
        RunState::Damaged => "damaged",
        RunState::Unreadable => "unreadable",
        RunState::Running => "running",
        RunState::Interrupted => "interrupted",
    }
}
