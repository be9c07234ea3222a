//! `star server add`: runs a server that joins an existing cluster, and never creates one.

use std::{io::Write, net::UdpSocket, path::Path, time::Duration};

use star::{ControlOptions, ServerOptions, StarServer};
use star_control::Standing;
use star_core::{
    cluster::ServerInfo,
    config::{Config, FILE_NAME},
};
use star_raft::Description;
use toml_edit::{Array, DocumentMut, InlineTable, Item, Table, value};

use super::{describe_any, find_state, seeds};
use crate::{
    args::GlobalArgs,
    atomic_file::AtomicFile,
    commands::serve,
    connection,
    error::{CliError, CliResult},
    output, settings,
};

const RETRY_AFTER: Duration = Duration::from_millis(500);

pub(super) fn run(global: &GlobalArgs, name: &str, addr: Option<&str>) -> CliResult {
    let runtime = connection::runtime()?;
    if settings::file(global).is_none() && !global.connect.is_empty() {
        let addr = addr.map_or_else(|| default_addr(&global.connect), |addr| Ok(addr.to_owned()))?;
        let description = runtime.block_on(wait_for_description(&global.connect))?;
        save_configuration(&description, name, &addr)?;
    }
    let mut config = settings::load(global)?;
    let listed = config.cluster.servers.iter().find(|server| server.name == name).map(|server| server.addr.clone());
    if listed.is_some() && global.connect.is_empty() {
        let hint = format!("run it with `star serve --name {name}`");
        return Err(CliError::usage(format!("server {name:?} is already in the configuration")).hint(hint));
    }
    if let Some((listed, addr)) = listed.as_deref().zip(addr).filter(|(listed, addr)| listed != addr) {
        output::note(format!(
            "the configuration has server {name} at {listed}: change that to {addr} before you use `star serve`"
        ));
    }
    let addr = addr.map(str::to_owned).or(listed).map_or_else(|| default_addr(&global.connect), Ok)?;

    config.cluster.servers.retain(|server| server.name != name);
    let others = with_seeds_first(config.clone(), &global.connect);
    if let Err(error) = runtime.block_on(check_address(&others, name, &addr)) {
        if !error.is_plane_unreachable() {
            return Err(error);
        }
        // This server may be one of the voters that the others are waiting for.
        output::note(format!("the control plane does not respond yet; server {name} starts, and waits for it"));
    }
    config.cluster.servers.push(ServerInfo::new(name, &addr));
    config.validate()?;
    let mut options = ServerOptions::from_config(&config, name)?;
    options.seeds = others.cluster.servers;
    if let ControlOptions::Embedded { directory, .. } = options.control {
        options.control = ControlOptions::embedded(&options.seeds, directory);
    }
    serve::serve(&config, name, false, || StarServer::start_on(options.bind()?, options))
}

fn with_seeds_first(mut config: Config, addrs: &[String]) -> Config {
    config.cluster.servers.retain(|server| !addrs.contains(&server.addr));
    config.cluster.servers.splice(0..0, seeds(addrs));
    config
}

async fn check_address(config: &Config, name: &str, addr: &str) -> Result<(), CliError> {
    let plane = star::control_plane(config)?;
    let Some((_, state)) = find_state(&plane).await? else { return Ok(()) };
    let mut present = state.servers.iter().filter(|one| one.standing != Standing::Removed);
    if let Some(other) = present.find(|one| one.addr == addr && one.name != name) {
        return Err(CliError::usage(format!("server {:?} already uses {addr}: choose another address", other.name)));
    }
    let (cluster, stars) = (state.name(), state.stars.len());
    output::note(format!(
        "server {name} is joining {cluster}, which has {stars} stars; `star status` shows the progress"
    ));
    Ok(())
}

/// Returns this machine's address on the route to the cluster, with the cluster's port.
fn default_addr(cluster: &[String]) -> Result<String, CliError> {
    let route = |addr: &String| {
        // Connecting a datagram socket only looks up the route.
        let connect = |any: &str| UdpSocket::bind(any).and_then(|socket| socket.connect(addr).map(|()| socket));
        let socket = connect("0.0.0.0:0").or_else(|_| connect("[::]:0")).ok()?;
        let (mut own, peer) = (socket.local_addr().ok()?, socket.peer_addr().ok()?);
        own.set_port(peer.port());
        (own != peer).then(|| own.to_string())
    };
    cluster.first().and_then(route).ok_or_else(|| {
        CliError::usage("cannot derive the new server's address").hint("name it: star server add NAME HOST:PORT")
    })
}

async fn wait_for_description(addrs: &[String]) -> Result<Description, CliError> {
    let mut has_waited = false;
    loop {
        match describe_any(addrs).await {
            Ok(Some(description)) if !description.servers.is_empty() => return Ok(description),
            // A configuration that listed only the new server would make it create a cluster of its own.
            Ok(Some(_)) if !std::mem::replace(&mut has_waited, true) => {
                output::note("waiting for the cluster's first start");
            }
            Ok(None) => {
                let why = "the cluster does not provide its settings: it uses Redis, or a release before 0.1.2";
                return Err(CliError::usage(why).hint("copy its configuration file to this machine"));
            }
            Err(error) if !std::mem::replace(&mut has_waited, true) => {
                output::note(format!("waiting for the cluster: {error}"));
            }
            Ok(Some(_)) | Err(_) => {}
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// Writes the cluster's settings to the working directory. Later starts must not depend on the server that has provided them.
fn save_configuration(cluster: &Description, name: &str, addr: &str) -> Result<(), CliError> {
    let others = cluster.servers.iter().filter(|(other, _)| other != name);
    if let Some((other, _)) = others.clone().find(|(_, other)| other == addr) {
        return Err(CliError::usage(format!("server {other:?} already uses {addr}: choose another address")));
    }
    let mut servers = Array::new();
    for (name, addr) in others.map(|(name, addr)| (name.as_str(), addr.as_str())).chain([(name, addr)]) {
        servers.push(InlineTable::from_iter([("name", name), ("addr", addr)]));
    }
    let mut file = DocumentMut::new();
    let mut set = |path: &str, item: Item| {
        if let Some((section, key)) = path.split_once('.') {
            file.entry(section).or_insert(Item::Table(Table::new()))[key] = item;
        }
    };
    set("cluster.name", value(&cluster.cluster));
    set("cluster.servers", value(servers));
    for (path, number) in &cluster.settings {
        set(path, value(i64::try_from(*number).unwrap_or(i64::MAX)));
    }
    let path = Path::new(FILE_NAME);
    let write = || {
        let mut output = AtomicFile::create_with_mode(path, 0o644)?;
        output.write_all(file.to_string().as_bytes())?;
        output.finish()
    };
    write().map_err(|error| {
        CliError::new(format!("cannot save the cluster's settings as {FILE_NAME}: {error}"))
            .hint("run the command in a writable directory, which will also hold the server's data")
    })?;
    // A wrong name or address must not stay behind, where the next attempt would read it.
    if let Err(error) = Config::load(Some(path), std::iter::empty(), &[]) {
        std::fs::remove_file(path)?;
        return Err(error.into());
    }
    output::note(format!(
        "saved the cluster's settings as {FILE_NAME}; `star serve --name {name}` starts the server again"
    ));
    Ok(())
}
