//! Checks the servers that remain when a stopped one is given up, wherever only one copy or one clock is left.

use std::time::Duration;

use star::{StarClient, Transport};
use star_control::{ClusterState, ControlPlane, Plane, ServerRecord, plan::alive};
use star_core::{Clock, ServerId, config::Config};

use crate::{backup_report::explain, connection, error::CliError, output, status};

const TIMEOUT: Duration = Duration::from_secs(30);
/// A server whose clock is further ahead of this machine's is not left alone.
const AHEAD_MS_MAX: u64 = 60_000;

async fn connect(config: &Config, server: &ServerRecord) -> Result<StarClient, CliError> {
    let mut options = connection::without_frame_limit(connection::options(config, TIMEOUT, Transport::Tcp));
    options.network.credentials = config.admin_credentials();
    Ok(StarClient::connect(std::slice::from_ref(&server.addr), options).await?)
}

/// Returns whether a server has values that may be only on disk, where damage is not noticed at once.
async fn has_values_on_disk(config: &Config, server: &ServerRecord) -> Result<bool, CliError> {
    let client = status::single_client(&server.addr, TIMEOUT, &config.admin_credentials());
    let own = status::ask_through(&client).await?;
    Ok(own.storage.key_index.cold_keys > 0 || own.journal.is_some_and(|journal| journal.value_bytes > 0))
}

/// Reads the former shards of the stopped server `id` that have only one other copy. Fails unless all their objects are intact.
pub(super) async fn check_copies(
    config: &Config,
    plane: &Plane,
    state: &ClusterState,
    id: ServerId,
) -> Result<(), CliError> {
    let alive = alive(state, &plane.leases().await?);
    let name = state.names(std::iter::once(id));
    let hint = format!(
        "start {name}, and drain it, which repairs the other copies. Or accept a loss: star server remove {name} --lose-objects"
    );
    let read = async {
        let mut shards = Vec::new();
        let mut entry = None;
        for shard in state.shards_relying_on(id, |_| false).into_iter().filter(|_| !alive.contains(&id)) {
            let holders = state.stars[usize::from(shard.0)].holders().filter(|one| alive.contains(one));
            if let [holder] = holders.filter_map(|one| state.server(one)).collect::<Vec<_>>()[..]
                && holder.journals
                && has_values_on_disk(config, holder).await?
            {
                shards.push(shard);
                entry = Some(holder);
            }
        }
        let Some(entry) = entry else { return Ok(()) };
        output::note(format!("reading the objects of which only one other copy is left than that of server {name}"));
        let client = connect(config, entry).await?;
        let summary = Box::pin(star_backup::backup::read_back(&client, state, shards)).await.map_err(explain)?;
        if summary.is_complete() && !summary.lacks_records {
            return Ok(());
        }
        Err(CliError::new("not all objects are readable on the other servers"))
    };
    read.await.map_err(|error| error.context(format!("server {name} may have the last intact copy")).hint(hint))
}

/// Fails if one server remains without server `id`, and the time that it would follow is ahead of this machine's.
pub(super) async fn check_clock(
    config: &Config,
    plane: &Plane,
    state: &ClusterState,
    id: ServerId,
) -> Result<(), CliError> {
    let others: Vec<_> = state.present().filter(|server| server.machine.is_empty() && server.id != id).collect();
    let [last] = others[..] else { return Ok(()) };
    let name = &last.name;
    if !alive(state, &plane.leases().await?).contains(&last.id) {
        warn_of_clock(name, "");
        return Ok(());
    }
    let time = connect(config, last).await?.time().await?;
    // With a majority of the clocks, a server continues from the time that they have reached.
    let followed_ms = if time.reached_ms > 0 { time.reached_ms } else { time.now_ms };
    let shown = output::time(followed_ms);
    if followed_ms > Clock.unix_ms() + AHEAD_MS_MAX {
        let own = output::time(Clock.unix_ms());
        let why = format!(
            "server {name} would expire objects by its clock alone, which shows {shown}, but this machine's shows {own}"
        );
        return Err(CliError::new(why).hint("correct the wrong clock, and try again"));
    }
    if time.reached_ms == 0 {
        warn_of_clock(name, &format!(" It shows {shown}."));
    }
    Ok(())
}

/// Warns that no other server can outvote the clock of server `name` any more.
pub(super) fn warn_of_clock(name: &str, detail: &str) {
    output::note(format!(
        "warning: only the clock of server {name} now decides when objects expire and locks end.{detail} Check that it is right"
    ));
}
