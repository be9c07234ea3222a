//! Chooses where `star up` keeps its objects, so that no empty cluster answers at the address of one that has data.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use star_core::{
    cluster::ServerInfo,
    config::{Config, SyncMode, system_file},
};

use super::UpArgs;
use crate::{args::GlobalArgs, error::CliError, processes::Storage, settings};

const OTHER_PORTS_HINT: &str = "choose other ports with --base-port, or start that server as usual";

/// Returns the storage for these servers.
pub(super) fn choose(
    global: &GlobalArgs,
    args: &UpArgs,
    config: &Config,
    servers: &[ServerInfo],
) -> Result<Storage, CliError> {
    // The machine's configuration names the directory of the service's user.
    let is_foreign = is_system_config(global)
        && config.service.directory.metadata().is_ok_and(|found| found.uid() != rustix::process::geteuid().as_raw());
    if !args.temporary && args.data.is_none() && !is_foreign && servers.first() == config.cluster.servers.first() {
        if config.journal.sync == SyncMode::Off {
            return Err(CliError::usage("journal.sync is \"off\", so `star up` would discard the objects at exit")
                .hint("accept that with --temporary, or keep them with --data DIR"));
        }
        if args.servers.is_some() {
            check_complete(&config.journal_directory().join(&config.cluster.name), servers)?;
        }
        return Ok(Storage::Configured);
    }
    if global.overrides.iter().any(|(key, _)| key == "journal.directory") {
        return Err(CliError::usage("with these flags, `star up` does not use journal.directory")
            .hint("name the directory with --data DIR instead"));
    }
    if let Some(data) = &args.data {
        return create(data).map(Storage::Directory);
    }
    check_addresses(global, config, servers)?;
    if args.temporary {
        return Ok(Storage::Temporary);
    }
    let parent = if is_foreign { settings::state_directory()? } else { config.service.directory.clone() };
    let data = parent.join(format!("up-{}", args.base_port.unwrap_or(super::BASE_PORT)));
    let data = create(&settings::on_disk(data)?)?;
    check_complete(&data.join("journal").join(&config.cluster.name), servers)?;
    Ok(Storage::Directory(data))
}

fn is_system_config(global: &GlobalArgs) -> bool {
    settings::file(global).is_some_and(|file| Some(file) == system_file())
}

fn create(data: &Path) -> Result<PathBuf, CliError> {
    fs::create_dir_all(data)
        .and_then(|()| fs::canonicalize(data))
        .map_err(|error| CliError::from(error).context(format!("cannot use the data directory {}", data.display())))
}

/// Fails if the journals in a directory belong to further servers, without which the cluster may never serve.
fn check_complete(journals: &Path, servers: &[ServerInfo]) -> Result<(), CliError> {
    // The servers report a directory that they cannot read.
    let names =
        fs::read_dir(journals).into_iter().flatten().flatten().filter_map(|it| it.file_name().into_string().ok());
    let mut omitted: Vec<String> =
        names.filter(|name| !name.contains('.') && servers.iter().all(|server| server.name != *name)).collect();
    if omitted.is_empty() {
        return Ok(());
    }
    omitted.sort();
    Err(CliError::usage(format!("the cluster in {} also has the servers {}", journals.display(), omitted.join(" ")))
        .hint("raise --servers, or start another cluster with --base-port PORT or --data DIR"))
}

/// Returns whether the machine's server is enabled or has data. Other users cannot list its directory, but see its count of links.
fn is_service_used(config: &Config, name: &str) -> bool {
    Path::new(&format!("/etc/systemd/system/multi-user.target.wants/star@{name}.service")).is_symlink()
        || config.service.directory.metadata().is_ok_and(|found| found.nlink() != 2 && found.len() > 0)
}

/// Fails if one of the servers would take the address of a configured server that keeps its objects.
fn check_addresses(global: &GlobalArgs, config: &Config, servers: &[ServerInfo]) -> Result<(), CliError> {
    for configured in config.cluster.servers.iter().filter(|one| servers.iter().any(|server| server.addr == one.addr)) {
        let [journal, store] = [&config.journal_directory(), &config.store.directory]
            .map(|directory| directory.join(&config.cluster.name).join(&configured.name));
        let place = if config.journal.sync == SyncMode::Off { store } else { journal };
        // A named directory may be on a disk that is not mounted now.
        let is_named = !config.journal.directory.as_os_str().is_empty();
        if is_named || place.exists() || is_system_config(global) && is_service_used(config, &configured.name) {
            let ServerInfo { name, addr, .. } = configured;
            let why = format!("{addr} is the address of server {name}, which keeps its objects in {}", place.display());
            return Err(CliError::usage(why).hint(OTHER_PORTS_HINT));
        }
    }
    Ok(())
}
