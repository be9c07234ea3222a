//! The configuration of the server of `--single`.

use std::path::Path;

use star_core::config::{Config, Located, SyncMode};

use crate::{args::GlobalArgs, error::CliError, settings};

pub(super) const CLUSTER_NAME: &str = "s3";
pub(super) const SERVER_NAME: &str = "a";

/// The stars of a new data directory.
pub(super) const STARS: u16 = 2;

/// Defaults that the user's variables and `--set` override.
const DEFAULTS: [(&str, &str); 5] = [
    // The gateway reads the mapped store.
    ("STAR_SERVER__READER_IO", "off"),
    ("STAR_CLIENT__CONNECT_TIMEOUT_MS", "60 s"),
    ("STAR_CLIENT__REQUEST_TIMEOUT_MS", "60 s"),
    ("STAR_LIMITS__PARTIAL_AGE_MS_MAX", "2 min"),
    ("STAR_LOG__LEVEL", "warn,star_cli=info,star_s3=info"),
];

/// Returns the configuration of a server at `addr`. The caller fills in its directories.
pub(super) fn load(global: &GlobalArgs, addr: &str, is_temporary: bool) -> Result<Located, CliError> {
    let servers = servers(addr);
    let fixed = [
        ("cluster.name", CLUSTER_NAME),
        ("cluster.servers", servers.as_str()),
        ("cluster.listen", ""),
        ("cluster.replicas", "0"),
        ("cluster.keys_directory", ""),
        ("client.key_file", ""),
        ("control.backend", "embedded"),
        ("control.bootstrap_wait_ms", "0"),
        ("control.directory", ""),
        ("journal.directory", ""),
        ("service.directory", "."),
    ];
    if let Some((key, _)) = fixed.iter().find(|(key, _)| global.overrides.iter().any(|(given, _)| given == key)) {
        return Err(CliError::usage(format!("`star s3 --single` chooses {key} itself"))
            .hint("omit this setting, or run `star serve` and `star s3` separately"));
    }
    let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
    let sync = ("STAR_JOURNAL__SYNC", if is_temporary { "soon" } else { "always" });
    // A first start waits a sixth of the lease, and a start after a crash all of it. An expired lease only delays requests: no other
    // server takes over, and the gateway retries until the server has acquired it again. With --data, that takes a sync.
    let lease = ("STAR_CONTROL__LEASE_TTL_MS", if is_temporary { "600 ms" } else { "900 ms" });
    let variables = DEFAULTS.into_iter().chain([sync, lease]).map(owned).chain(settings::variables());
    let overrides: Vec<_> = global.overrides.iter().cloned().chain(fixed.map(owned)).collect();
    let located = Config::locate(None, variables, &overrides)?;
    // The number of stars limits the write threads.
    let mut with_stars = located.config.clone();
    with_stars.cluster.stars = stars(&with_stars);
    with_stars.validate()?;
    if !is_temporary && located.config.journal.sync != SyncMode::Always {
        return Err(CliError::usage("a durable store syncs every write, but journal.sync is not \"always\"")
            .hint("omit `--set journal.sync` and unset STAR_JOURNAL__SYNC, or add --temporary"));
    }
    Ok(located)
}

/// Returns the number of stars, unless the data directory has another.
pub(super) fn stars(config: &Config) -> u16 {
    config.cluster.fixed_stars().unwrap_or(STARS)
}

/// Returns the file with which other commands find the server, its key folder and its journal.
pub(super) fn for_commands(config: &Config) -> String {
    let Config { cluster, limits, control, service, .. } = config;
    // Relative paths stay valid in a copy of the directory, but a configuration under /dev cannot have them.
    let directory = if service.directory.starts_with("/dev") { &service.directory } else { Path::new(".") };
    let quoted = |path: &Path| serde_json::Value::from(path.to_string_lossy());
    format!(
        "# For `star --config FILE status` and other commands. `star s3 --single` rewrites this file at each start, and never reads it.\n\n\
         [cluster]\nname = {:?}\nservers = {}\nkeys_directory = {}\n\n\
         [limits]\nkey_bytes_max = {}\nvalue_bytes_max = {}\n\n\
         [control]\nlease_ttl_ms = {}\nlease_drift_margin_ms = {}\n\n\
         [service]\ndirectory = {}\n",
        cluster.name,
        servers(&cluster.servers[0].addr),
        quoted(&directory.join(super::directory::KEY_FOLDER)),
        limits.key_bytes_max,
        limits.value_bytes_max,
        control.lease_ttl_ms,
        control.lease_drift_margin_ms,
        quoted(directory),
    )
}

fn servers(addr: &str) -> String {
    format!("[{{ name = {SERVER_NAME:?}, addr = {addr:?} }}]")
}
