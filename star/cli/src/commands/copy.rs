//! `star cp` and `star sync`: copy files to objects, and objects to files. `DESIGN/files.md` has the rules that protect data.

mod directory;
mod exclude;
mod files;
mod job;
mod location;
mod named;
mod objects;
mod queue;
mod report;
mod tree;

use std::{path::PathBuf, sync::Arc};

use clap::Args;

use self::{
    exclude::Exclude,
    job::{Compare, Context},
    location::{Direction, SCHEME},
    queue::Queue,
    report::Report,
    tree::Tree,
};
use crate::{
    args::{ConnectArgs, GlobalArgs},
    error::{CliError, CliResult},
    interrupt::Interrupt,
    transfer::{self, AttributeArgs},
    value,
};

const CP_EXAMPLES: &str = "\
Examples:
  star cp cat.jpg star://photos/cat      store a file under this key
  star cp *.jpg star://photos/           a key that ends with / gets each file's name
  star cp star://photos/cat.jpg .        copy an object into a directory
  star cp -r site star://www             site/index.html becomes www/index.html
  star cp -r star://www site
star:KEY is short for star://KEY. Copies keep modification times, and get a content type from the file's extension.
Exit code 1: something was skipped. 3: the source has no keys.";

const SYNC_EXAMPLES: &str = "\
Examples:
  star sync site star://www                       site/index.html becomes www/index.html
  star sync star://www site
  star sync site star://www --delete --dry-run    print what would be copied and deleted
  star sync . star://src --exclude .git --exclude '*.o'
A file and an object differ if their sizes or modification times do. The source wins, even if it is older.
An object is also copied again if it lacks a given attribute, or has less than half of its --ttl left.
--delete runs after the copies, and only if none of them failed. It refuses a source without files.
Exit code 1: something was skipped. 3: the source has no keys.";

#[derive(Debug, Args)]
#[command(after_help = CP_EXAMPLES)]
pub(crate) struct CpArgs {
    #[arg(required = true, value_name = "SOURCE", help = "Files, or objects as star://KEY")]
    sources: Vec<PathBuf>,
    #[arg(help = "A key as star://KEY, a file, or a directory")]
    target: PathBuf,
    /// Copy everything below a directory or a prefix
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Args)]
#[command(after_help = SYNC_EXAMPLES)]
pub(crate) struct SyncArgs {
    #[arg(help = "A directory, or star://PREFIX")]
    source: PathBuf,
    #[arg(help = "star://PREFIX, or a directory")]
    target: PathBuf,
    /// Delete what is in the target but not in the source
    #[arg(long)]
    delete: bool,
    /// Confirm --delete with the target star://, which includes every key
    #[arg(long, requires = "delete")]
    all: bool,
    /// Compare the bytes instead of the modification times
    #[arg(short, long)]
    checksum: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Args)]
struct CommonArgs {
    /// Neither copy nor delete what matches: a name such as '*.tmp', or a path such as 'build/cache'; can be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Print what would be done, and change nothing
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Print each copy and each delete
    #[arg(short, long)]
    verbose: bool,
    /// Follow symbolic links in a source directory instead of skipping them
    #[arg(short = 'L', long)]
    follow_symlinks: bool,
    /// The most files to copy at once; fewer if they are large
    #[arg(short, long, value_name = "COUNT", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    /// Read through this machine's cache, which fetches a large object only once; see `star cache`
    #[arg(long)]
    cache: bool,
    #[command(flatten)]
    attributes: AttributeArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) fn cp(global: &GlobalArgs, args: &CpArgs) -> CliResult {
    let direction = Direction::parse(&args.sources, &args.target)?;
    let exclude = Exclude::new(&args.common.exclude)?;
    if args.recursive && !direction.has_only_files() {
        let tree = Tree::new(&direction, exclude)?;
        return run(global, &args.common, &direction, Compare::Never, async |queue| tree.copy(queue).await);
    }
    run(global, &args.common, &direction, Compare::Never, async |queue| named::copy(&direction, &exclude, queue).await)
}

pub(crate) fn sync(global: &GlobalArgs, args: &SyncArgs) -> CliResult {
    let direction = Direction::parse(std::slice::from_ref(&args.source), &args.target)?;
    let tree = Tree::new(&direction, Exclude::new(&args.common.exclude)?)?;
    if args.delete && !args.all && !args.common.dry_run && tree.targets_every_key() {
        let error = CliError::usage(format!("the target {SCHEME} has no prefix, so --delete applies to every key"));
        return Err(error.hint(format!("name a prefix, such as {SCHEME}www, or add --all")));
    }
    let compare = if args.checksum { Compare::Bytes } else { Compare::Times };
    run(global, &args.common, &direction, compare, async |queue| {
        if args.delete { tree.mirror(queue).await } else { tree.copy(queue).await }
    })
}

/// Connects, runs the jobs that `plan` queues, and prints the summary.
fn run(
    global: &GlobalArgs,
    args: &CommonArgs,
    direction: &Direction,
    compare: Compare,
    plan: impl AsyncFnOnce(&mut Queue) -> Result<(), CliError>,
) -> CliResult {
    let options = args.attributes.options()?;
    if matches!(direction, Direction::Download { .. }) && !options.is_plain() {
        let text = format!("--ttl, --content-type and --attribute apply only to copies to {SCHEME}");
        return Err(CliError::usage(text).hint("omit them"));
    }
    if args.cache && !matches!(direction, Direction::Download { .. }) {
        return Err(CliError::usage(format!("--cache applies only to copies from {SCHEME}")).hint("omit it"));
    }
    transfer::run_connected(global, &args.connect, args.cache, async |client| {
        let interrupt = Interrupt::on_signals()?;
        let progress = value::stream_progress(None, "copying");
        let report = Report::new(global.json, args, progress.clone());
        let dry_run = args.dry_run;
        let follow_symlinks = args.follow_symlinks;
        let context =
            Context { client, options, compare, dry_run, follow_symlinks, progress, interrupt: interrupt.clone() };
        let mut queue = Queue::new(Arc::new(context), usize::from(args.jobs), report);
        let work = interrupt.guard(async {
            plan(&mut queue).await?;
            queue.drain().await
        });
        let result = work.await;
        queue.finish(result).await
    })
}
