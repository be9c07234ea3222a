//! The configuration: its file, and the overrides of the command line.

use std::fs;

use star_core::config::Config;

use crate::parts;

/// The first part is the file. Each further part is an override, `section.key=value`.
pub(crate) fn run(input: &[u8]) -> bool {
    let (text, rest) = parts::first(input);
    let overrides =
        rest.into_iter().flat_map(parts::split).filter_map(|part| str::from_utf8(part).ok()?.split_once('='));
    let overrides: Vec<_> = overrides.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("config.toml");
    fs::write(&path, text).expect("the directory is writable");
    let home = ("HOME".to_owned(), directory.path().display().to_string());
    let loaded = Config::load(Some(&path), [home].into_iter(), &overrides).map_err(|error| error.to_string());
    loaded.inspect(|config| assert_eq!(config.validate(), Ok(()))).is_ok()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let settings = include_str!("../../../config.toml").split("\n[").skip(1).map(|section| {
        let lines = section.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        format!("[{}", lines.collect::<Vec<_>>().join("\n")).into_bytes()
    });
    let overrides = ["", "limits.value_bytes_max=1.5 MiB", "control.lease_ttl_ms=0.6 s", "log.level=info,star=debug"];
    settings.chain([parts::join(overrides)]).collect()
}
