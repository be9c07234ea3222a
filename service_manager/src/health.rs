//! Asks the processes of a service whether they are healthy.

use std::time::Duration;

use star_core::{network::ClientOptions, status::ServerStatus};
use tokio::task::JoinSet;

use crate::{
    objstore,
    record::{Process, Record, Service},
    redis,
    settings::Settings,
    triton,
};

/// How long a process may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the health of each process, in the order of the record, and the statuses of the servers that have answered.
/// A server that `is_new` must have the configured number of write threads.
pub(crate) async fn healths(
    settings: &Settings,
    record: &Record,
    is_new: impl Fn(&Process) -> bool,
) -> (Vec<Result<String, String>>, Vec<ServerStatus>) {
    let mut statuses = Vec::new();
    if record.service != Service::Objstore {
        let mut healths = Vec::new();
        for process in &record.processes {
            healths.push(match record.service {
                _ if !record.is_alive(process) => Err("has exited".to_owned()),
                Service::Triton => triton_health(&process.addr).await,
                _ => redis_health(settings).await,
            });
        }
        return (healths, statuses);
    }
    let mut asked = JoinSet::new();
    for (place, process) in record.processes.iter().enumerate() {
        let (name, addr, alive) = (process.name.clone(), process.addr.clone(), record.is_alive(process));
        let config = &settings.config;
        let writers = if is_new(process) { config.server.writers } else { 1 };
        let options = ClientOptions {
            pool_size: 1,
            connect_timeout: TIMEOUT,
            request_timeout: TIMEOUT,
            ..config.client_options()
        };
        // The key folder comes first: a server that starts cannot check client keys yet.
        let credentials =
            if config.key_folder().is_readable() { config.admin_credentials() } else { options.credentials.clone() };
        let options = ClientOptions { credentials, ..options };
        asked.spawn(async move {
            let dead = Err("has exited".to_owned());
            let mut seen = Vec::new();
            let health = if alive { objstore::health(&name, &addr, writers, options, &mut seen).await } else { dead };
            (place, health, seen)
        });
    }
    let mut answers = asked.join_all().await;
    answers.sort_by_key(|(place, ..)| *place);
    statuses.extend(answers.iter_mut().flat_map(|(_, _, seen)| seen.drain(..)));
    (answers.into_iter().map(|(_, health, _)| health).collect(), statuses)
}

pub(crate) async fn redis_health(settings: &Settings) -> Result<String, String> {
    let limit = tokio::time::timeout(TIMEOUT, redis::health(settings)).await;
    limit.unwrap_or_else(|_| Err(format!("no answer to PING within {} ms", TIMEOUT.as_millis())))
}

pub(crate) async fn triton_health(addr: &str) -> Result<String, String> {
    let limit = tokio::time::timeout(TIMEOUT, triton::health(addr)).await;
    limit.unwrap_or_else(|_| Err(format!("no answer to GET /v2/health/ready within {} ms", TIMEOUT.as_millis())))
}
