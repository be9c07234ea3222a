//! The faults of `--status`. Each lasts until the status can be judged, and is then repaired.

use std::{fmt, time::Duration};

use clap::ValueEnum;
use rustix::process::Signal;
use serde::Serialize;
use star::{ClientError, Condition, StarClient, Transport};
use star_cli::{connection, error::CliError, processes::Processes};
use star_core::Clock;
use tokio::{task::JoinSet, time::sleep};

use super::{
    Run,
    client::{Client, VALUE},
    stopped_thread::StoppedThread,
    verdict::Symptom,
    wait_until_judged,
};
use crate::chaos::disk::FullDisk;

/// A slow server is paused for this long, and then runs for `RUNNING`.
const PAUSED: Duration = Duration::from_millis(300);
const RUNNING: Duration = Duration::from_millis(200);
/// How many objects are written or deleted at once.
const BATCH: usize = 256;
const FILL_TIMEOUT: Duration = Duration::from_secs(20);
/// A full store frees a little now and then. That space must be taken again at once, or the refusals would have gaps.
const REFILL_AFTER: Duration = Duration::from_millis(200);
const REFILL_BATCH: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::chaos) enum Fault {
    /// Kill (-9) a server
    Kill,
    /// Pause a server for 300 ms of each 500
    Slow,
    /// Stop the thread that serves a server's requests. Needs permission to use ptrace
    Hang,
    /// Kill (-9) an S3 gateway
    Gateway,
    /// Fill the memory of all servers. The whole run has small stores and no key index
    Memory,
    /// Fill the journal's disk of one server. Needs root
    Disk,
    /// Fill the journal's disk of every server. Needs root
    Disks,
}

impl Fault {
    pub(in crate::chaos) fn fills_disks(self) -> bool {
        matches!(self, Self::Disk | Self::Disks)
    }

    /// Names what the fault hits, if `victim` is the index of the server `name`.
    pub(super) fn target(self, victim: usize, name: &str) -> String {
        match self {
            Self::Kill | Self::Slow | Self::Hang | Self::Disk => format!("server {name}"),
            Self::Gateway => format!("gateway {victim}"),
            Self::Memory | Self::Disks => "all servers".to_owned(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

impl Run<'_> {
    /// Injects a fault, and returns when it is repaired.
    pub(super) async fn inject(&mut self, fault: Fault, victim: usize) -> Result<(), CliError> {
        let judged = wait_until_judged(&self.client);
        let processes = &mut self.cluster.processes;
        match fault {
            Fault::Kill => {
                processes.kill(victim);
                judged.await;
                processes.start_again(victim)
            }
            Fault::Slow => {
                tokio::select! {
                    () = judged => {}
                    () = pause_repeatedly(processes, victim) => {}
                }
                processes.signal(victim, Signal::CONT);
                Ok(())
            }
            Fault::Hang => {
                let server = processes.states().swap_remove(victim);
                let _thread = StoppedThread::new(server.pid, &format!("server-{}", server.info.name))?;
                judged.await;
                Ok(())
            }
            Fault::Gateway => {
                self.gateways.kill(victim)?;
                judged.await;
                self.gateways.start_again(processes, victim)
            }
            Fault::Memory => {
                let options = connection::options(self.config, FILL_TIMEOUT, Transport::Tcp);
                let client = StarClient::connect(&processes.addrs(), options).await?;
                let mut count = 0;
                tokio::select! {
                    () = judged => {}
                    () = keep_memory_full(&client, &self.client, &mut count) => {}
                }
                Ok(free_memory(&client, count).await?)
            }
            Fault::Disk | Fault::Disks => {
                let all = self.cluster.journal_disks.iter().flat_map(|journals| &journals.disks).enumerate();
                let chosen = all.filter(|(index, _)| fault == Fault::Disks || *index == victim);
                let disks: Vec<&FullDisk> = chosen.map(|(_, disk)| disk).collect();
                disks.iter().try_for_each(|disk| disk.fill())?;
                judged.await;
                disks.into_iter().try_for_each(FullDisk::make_room)
            }
        }
    }
}

async fn pause_repeatedly(processes: &mut Processes, victim: usize) {
    loop {
        processes.signal(victim, Signal::STOP);
        sleep(PAUSED).await;
        processes.signal(victim, Signal::CONT);
        sleep(RUNNING).await;
    }
}

fn filling_key(number: usize) -> String {
    format!("filling/{number}")
}

/// Writes new objects without end, and counts the attempts. `observer` records the refusals, which are failed requests too.
async fn keep_memory_full(client: &StarClient, observer: &Client, count: &mut usize) {
    let mut batch = BATCH;
    loop {
        let begin = Clock.now();
        let mut writes = JoinSet::new();
        for key in (*count..*count + batch).map(filling_key) {
            let client = client.clone();
            writes.spawn_local(async move { client.set(&key, VALUE).await });
        }
        *count += batch;
        if let Some(error) = writes.join_all().await.into_iter().find_map(Result::err) {
            observer.record(Symptom::FailedRequest, begin, format!("a write of a new object: {error}"));
            batch = REFILL_BATCH;
            sleep(REFILL_AFTER).await;
        }
    }
}

async fn free_memory(client: &StarClient, count: usize) -> Result<(), ClientError> {
    for first in (0..count).step_by(BATCH) {
        let mut deletes = JoinSet::new();
        for key in (first..first + BATCH).map(filling_key) {
            let client = client.clone();
            deletes.spawn_local(async move { client.delete(&key, Condition::Always).await });
        }
        deletes.join_all().await.into_iter().try_for_each(|deleted| deleted.map(drop))?;
    }
    Ok(())
}
