//! `star s3 import`: copies buckets from another S3 server.

use std::{cell::RefCell, ffi::OsStr};

use clap::{
    Arg, Command,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use indicatif::ProgressBar;
use star_admin::format::counted;
use star_core::config::units::parse_duration;
use star_import::{Event, Import, Options, Setting, Source, Summary};
use star_s3::{
    embedded::Service,
    remote::{AwsSettings, SigningKey},
};
use tokio::task::LocalSet;

use super::{cluster::check_admin, parse_bucket};
use crate::{
    args::TransportArg,
    commands::keys::{admin::Admin, credentials},
    prelude::*,
    signals::Signals,
    value,
};

const EXAMPLES: &str = "\
Examples:
  star s3 import http://minio:9000                  import all buckets
  star s3 import http://minio:9000 photos logs      import two buckets
  star s3 import http://minio:9000 --dry-run        show what would be copied
  star s3 import http://minio:9000 --delete         also remove what the source has deleted since the last run
  star s3 import http://minio:9000 --skip logs:acl  accept that the ACLs of one bucket differ
The source's key comes from --credentials, or from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE, or a role.
The source is only read. Run the command again to resume, or to fetch what has changed.
Nothing that clients have written to Star is replaced or removed, and nothing that they have deleted comes back.
With `star s3 --single`, add --config DATA/config.toml.
Exit code 1: the import failed, or has listed something that it did not carry over.";

const REDRAW_EVERY: Duration = Duration::from_millis(200);
/// How often progress is printed without a terminal.
const PRINT_EVERY: Duration = Duration::from_secs(10);
const KEYS_FILE_BYTES_MAX: usize = 256 << 20;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ImportArgs {
    /// The source's endpoint, as `http://HOST:PORT` or `https://HOST`
    url: String,
    /// The buckets to import [default: all]
    #[arg(value_name = "BUCKET", value_parser = parse_bucket)]
    buckets: Vec<String>,
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: String,
    /// Also import the keys in this file, which the source may hide from its listings; `-` is stdin. Each line is a key if one bucket is
    /// named, and otherwise BUCKET/KEY
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// Read the source's key from this file, such as ID:SECRET; `-` is stdin
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// The source's region. A region that the source names is followed [default: `$AWS_REGION`, the profile's, or us-east-1]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Also trust the CAs in this PEM file, or the source's own certificate in it
    #[arg(long, value_name = "FILE")]
    ca_cert: Option<PathBuf>,
    /// The most objects to transfer at once
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: u16,
    /// Remove imported versions and settings that the source no longer has
    #[arg(long)]
    delete: bool,
    /// Copy again what was deleted in Star after an import, in the named buckets
    #[arg(long, requires = "buckets")]
    copy_deleted: bool,
    /// Compare both sides, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not check imported versions for changed tags, locks and ACLs, which takes requests for each
    #[arg(long)]
    quick: bool,
    /// Verify by a checksum or a second download where an entity tag is not the MD5 of the bytes
    #[arg(long)]
    opaque_etags: bool,
    /// Do not copy these settings, and accept the difference: in one bucket, or else in all; can be repeated
    #[arg(long, value_name = "[BUCKET:]SETTING", value_parser = SkipParser)]
    skip: Vec<Skip>,
    /// How long the source or the cluster may be silent
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    timeout: Duration,
}

impl ImportArgs {
    fn source(&self) -> Result<Source, CliError> {
        let key = self.credentials.as_deref().map(credentials::read).transpose()?;
        let key = key.map(|(id, secret)| SigningKey { id, secret, session_token: None });
        let access = AwsSettings::load().and_then(|settings| settings.access(&self.url, key));
        let mut access = access
            .map_err(|message| CliError::usage(message).hint("--credentials FILE also gives the source's key"))?;
        access.region = self.region.clone().or(access.region);
        access.ca_file = self.ca_cert.clone().or(access.ca_file);
        // The URL is checked here, because the parser of the command line would print one that contains a secret.
        Source::new(&self.url, access, self.timeout).map_err(|error| CliError::from(error).exit(Exit::Usage))
    }

    fn options(&self) -> Result<Options, CliError> {
        let mut options = Options::default();
        options.buckets.clone_from(&self.buckets);
        options.prefix.clone_from(&self.prefix);
        options.parallel = self.parallel.into();
        options.delete = self.delete;
        options.copy_deleted = self.copy_deleted;
        options.dry_run = self.dry_run;
        options.quick = self.quick;
        options.opaque_etags = self.opaque_etags;
        self.skip.iter().for_each(|skip| skip.add_to(&mut options));
        if let Some(path) = &self.keys {
            if path == Path::new("-") && self.credentials.as_ref() == Some(path) {
                return Err(
                    CliError::usage("--keys and --credentials cannot both read stdin").hint("put one into a file")
                );
            }
            options.keys = read_keys(path, &self.buckets)?;
        }
        Ok(options)
    }
}

pub(super) fn run(global: &GlobalArgs, args: &ImportArgs) -> CliResult {
    let options = args.options()?;
    let source = args.source()?;
    let runtime = connection::runtime()?;
    LocalSet::new().block_on(&runtime, Box::pin(import(global, args, source, options)))
}

async fn import(global: &GlobalArgs, args: &ImportArgs, source: Source, options: Options) -> CliResult {
    let connect = ConnectArgs { timeout: args.timeout, transport: TransportArg::Auto };
    let client = connection::transfer_client(global, &connect).await?;
    check_admin(&client).await.map_err(|error| error.hint("use the cluster's key folder, or an admin key"))?;
    let service = Box::pin(service(global, args.timeout)).await?;
    let mut signals = Signals::new()?;
    let began = Clock.now();
    let progress = Progress { bar: value::waiting("connecting"), bucket: RefCell::default(), json: global.json };
    let on_event = |event: Event<'_>| progress.show(event);
    let import = Import::new(source, client, service, options, &on_event);
    let result = tokio::select! {
        result = Box::pin(import.run()) => result.map_err(|error| {
            let has_begun = import.summary().buckets > 0;
            CliError::from(error).hint(if has_begun {
                "what was copied stays. Remove the cause, and run the same command again to continue"
            } else {
                "nothing was copied. Check the source's URL and key"
            })
        }),
        () = signals.next() => {
            Err(CliError::new("interrupted").exit(Exit::Interrupted).hint("run the same command again to continue"))
        }
        never = progress.follow(&import) => match never {},
    };
    progress.bar.finish_and_clear();
    let summary = import.summary();
    // A closed stdout must not hide that the import is incomplete.
    if result.is_ok() || summary.buckets > 0 {
        print_summary(global, args, summary, result.is_ok(), Clock.now().since(began)).ok();
    }
    result?;
    if import.is_from_minio() && !global.json {
        output::note("this command copies no users. `star keys import-minio` gives them their keys");
    }
    if summary.problems == 0 {
        return Ok(Exit::Done);
    }
    let error = CliError::new(format!("Star differs from the source in {}", counted(summary.problems, "listed item")));
    Ok(error.hint("each line above says what to do. Then run the same command again").report(false))
}

/// Returns the gateway's operations, with the cluster's keys for the principals of policies.
async fn service(global: &GlobalArgs, timeout: Duration) -> Result<Service, CliError> {
    let config = settings::load(global)?;
    let mut keys = Vec::new();
    if config.key_folder().is_readable() {
        keys = Admin::connect(global, config.clone()).await?.read().await?.1.keys;
    }
    super::connect_service(global, &config, timeout, &keys).await
}

struct Progress {
    bar: ProgressBar,
    bucket: RefCell<String>,
    json: bool,
}

impl Progress {
    fn show(&self, event: Event<'_>) {
        match event {
            Event::Bucket(name) => *self.bucket.borrow_mut() = output::printable(name),
            Event::Problem(problem) => {
                let print = || {
                    if self.json {
                        output::json_line(&json!({"problem": problem}))
                    } else {
                        output::line(output::printable(&problem.to_string()))
                    }
                };
                self.bar.suspend(print).ok();
            }
            Event::Warning(text) => self.bar.suspend(|| output::note(format!("warning: {}", output::printable(text)))),
        }
    }

    async fn follow(&self, import: &Import<'_>) -> std::convert::Infallible {
        let interval = if self.bar.is_hidden() { PRINT_EVERY } else { REDRAW_EVERY };
        let began = Clock.now();
        loop {
            tokio::time::sleep(interval).await;
            let Summary { listed, copied, unchanged, updated, received_bytes, .. } = import.summary();
            let rate = received_bytes as f64 / Clock.now().since(began).as_secs_f64();
            let text = format!(
                "{} of {} listed versions done, {} received, {}/s; now in bucket {}",
                output::count(copied + unchanged + updated),
                output::count(listed),
                output::bytes(received_bytes),
                output::bytes(rate as u64),
                self.bucket.borrow(),
            );
            if self.bar.is_hidden() { output::note(text) } else { self.bar.set_message(text) }
        }
    }
}

fn print_summary(
    global: &GlobalArgs,
    args: &ImportArgs,
    summary: Summary,
    has_finished: bool,
    elapsed: Duration,
) -> io::Result<()> {
    if global.json {
        let status = if has_finished && summary.problems == 0 { "OK" } else { "INCOMPLETE" };
        let seconds = elapsed.as_secs_f64();
        return output::json_line(
            &json!({"status": status, "dry_run": args.dry_run, "seconds": seconds, "summary": summary}),
        );
    }
    output::line(format!(
        "{} {} ({}) and {} of {} in {}",
        if args.dry_run { "would copy" } else { "copied" },
        counted(summary.copied, "version"),
        output::bytes(summary.copied_bytes),
        counted(summary.settings, "setting"),
        counted(summary.buckets, "bucket"),
        output::seconds(elapsed),
    ))?;
    let others = output::nonzero(&[
        (summary.unchanged, "unchanged"),
        (summary.updated, if args.dry_run { "to update" } else { "updated" }),
        (summary.deleted, if args.dry_run { "to delete" } else { "deleted" }),
        (summary.vanished, "gone from the source"),
        (summary.reported, "listed above"),
    ]);
    let verified = output::nonzero(&[
        (summary.verified_by_etag, "by ETag"),
        (summary.verified_by_checksum, "by checksum"),
        (summary.verified_by_second_read, "by a second download"),
    ]);
    for (what, counts) in [("verified", verified), ("other versions", others)] {
        if !counts.is_empty() {
            output::line(format!("{what}: {}", counts.join(", ")))?;
        }
    }
    Ok(())
}

/// Settings, each with its bucket unless it is skipped in all.
#[derive(Clone, Debug)]
struct Skip(Vec<(Option<String>, Setting)>);

impl Skip {
    fn add_to(&self, options: &mut Options) {
        for (bucket, setting) in &self.0 {
            match bucket {
                Some(bucket) => options.skipped_in_bucket.push((bucket.clone(), *setting)),
                None => options.skipped.push(*setting),
            }
        }
    }
}

/// Parses `[BUCKET:]SETTING,...`. A bucket holds for all settings behind it, so `a:acl,policy` affects no other bucket.
#[derive(Clone)]
struct SkipParser;

fn setting_names() -> impl Iterator<Item = &'static str> {
    Setting::OPTIONAL.iter().map(|setting| setting.name())
}

impl TypedValueParser for SkipParser {
    type Value = Skip;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Skip, clap::Error> {
        let mut bucket = None;
        let mut skipped = Vec::new();
        for mut item in value.to_string_lossy().split(',') {
            if let Some((name, setting)) = item.split_once(':') {
                bucket = Some(parse_bucket.parse_ref(command, arg, OsStr::new(name))?);
                item = setting;
            }
            let name = PossibleValuesParser::new(setting_names()).parse_ref(command, arg, OsStr::new(item))?;
            let setting = Setting::OPTIONAL.iter().find(|setting| setting.name() == name);
            skipped.extend(setting.map(|setting| (bucket.clone(), *setting)));
        }
        Ok(Skip(skipped))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(setting_names().map(PossibleValue::new)))
    }
}

type Keys = BTreeMap<String, BTreeSet<String>>;

/// Reads the file of `--keys`, or stdin for `-`. `buckets` are those on the command line.
fn read_keys(path: &Path, buckets: &[String]) -> Result<Keys, CliError> {
    let bytes = value::read_input(path, KEYS_FILE_BYTES_MAX);
    let keys = bytes.map_err(|error| error.to_string()).and_then(|bytes| parse_keys(&bytes, buckets));
    keys.map_err(|why| CliError::usage(format!("cannot read keys from {}: {why}", path.display())))
}

fn parse_keys(bytes: &[u8], buckets: &[String]) -> Result<Keys, String> {
    let text = star_core::text::decode_exact(bytes).map_err(|error| error.to_string())?;
    // Spaces belong to a key. With the separator NUL, so do line breaks.
    let separator = if text.contains('\0') { '\0' } else { '\n' };
    let lines = text.split(separator).map(|line| line.strip_suffix('\r').filter(|_| separator == '\n').unwrap_or(line));
    let mut keys = Keys::new();
    for (line, number) in lines.zip(1..).filter(|(line, _)| !line.is_empty()) {
        let named = if let [bucket] = buckets { Some((bucket.as_str(), line)) } else { line.split_once('/') };
        let is_valid = |(bucket, key): &(&str, &str)| star_s3::check_bucket_name(bucket).is_ok() && !key.is_empty();
        let malformed = || format!("line {number} is not BUCKET/KEY. For plain keys, name one bucket after the URL");
        let (bucket, key) = named.filter(is_valid).ok_or_else(malformed)?;
        keys.entry(bucket.to_owned()).or_default().insert(key.to_owned());
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_forms_give_the_same_keys() {
        let windows = "\u{feff}a/ü \r\n\r\nb\r\n";
        let little: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<_> = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let expected = Keys::from([("docs".to_owned(), ["a/ü ", "b"].map(str::to_owned).into())]);
        for bytes in ["a/ü \nb".as_bytes(), "b\0a/ü \0".as_bytes(), windows.as_bytes(), &little, &big] {
            assert_eq!(parse_keys(bytes, &["docs".to_owned()]).as_ref(), Ok(&expected));
        }
        assert_eq!(parse_keys("docs/a/ü \ndocs/b\n".as_bytes(), &[]), Ok(expected));
        for bytes in [&b"docs/a\nb"[..], b"docs/", b"./docs/a", b"docs/\xff", &little[..5]] {
            assert!(parse_keys(bytes, &[]).is_err(), "{bytes:?}");
        }
    }
}
