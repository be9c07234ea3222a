//! Starts and stops the write threads of a server, and starts them again if they have assumed a wrong number of stars.
//!
//! A server without data cannot wait for its control plane before it starts, because an embedded one is reached through the server's own
//! port. It cannot register with a wrong number, so it has stored nothing by the time it learns the right one.

use std::{
    net::TcpListener,
    sync::{Arc, mpsc},
    thread::JoinHandle,
};

use parking_lot::Mutex;
use star_core::security::Security;
use star_host::{Company, ControlPlane, Host, HostError, PlaneAccess, ServerFailure};
use tokio::sync::watch;
use tracing::{debug, error, info};

use super::{Node, StartError, prepared::PreparedServer, stars, writers::WriteThread};

/// What a write thread has learned about the number of stars that it has assumed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Finding {
    /// It has registered, so the number is right.
    Confirmed,
    /// The cluster has this number.
    Other(u16),
}

impl Finding {
    pub(super) fn report(self, findings: &mpsc::Sender<Self>) {
        if findings.send(self).is_err() {
            debug!(finding = ?self, "another write thread has reported the number of stars");
        }
    }
}

/// What the write threads of a server are started from.
pub(super) struct Launcher {
    pub(super) writers: Vec<WriteThread>,
    /// That of the first write thread.
    pub(super) plane: ControlPlane,
    pub(super) access: PlaneAccess,
    pub(super) security: Arc<Security>,
    pub(super) failure: watch::Sender<Option<ServerFailure>>,
}

/// The write threads, with their resources open.
pub(super) struct PreparedHosts {
    servers: Vec<PreparedServer>,
    /// Set if a thread has no data that shows the number of stars: one finding of each such thread, and copies of all listening sockets.
    retry: Option<(mpsc::Receiver<Finding>, Vec<TcpListener>)>,
}

impl Launcher {
    /// Returns a further client of the control plane, for one runtime.
    pub(super) fn plane_client(&self) -> Result<ControlPlane, HostError> {
        let options = &self.writers[0].options;
        self.plane.beside_with(&options.control, &options.cluster, options.lease.ttl, &self.access)
    }

    /// Opens the data of all threads before one of them starts, so that a store that cannot be used stops them all.
    pub(super) fn prepare(&self, listeners: Vec<TcpListener>) -> Result<PreparedHosts, StartError> {
        let (report, findings) = mpsc::channel();
        let mut servers: Vec<PreparedServer> = Vec::new();
        for (listener, mut writer) in listeners.into_iter().zip(self.writers.iter().cloned()) {
            let mut plane = self.plane_client()?;
            match servers.last() {
                Some(previous) if writer.options.adopts_stars => writer.options.set_stars(previous.stars()),
                Some(_) => {}
                None => plane = ControlPlane { client: plane.client, ..self.plane.clone() },
            }
            let company = Company {
                machine: writer.machine.clone(),
                retires: writer.retires,
                failure: self.failure.clone(),
                security: Arc::clone(&self.security),
                ..Company::default()
            };
            let client = || Ok(self.plane_client()?.client);
            servers.push(PreparedServer::new(listener, writer, plane, company, client, report.clone())?);
        }
        let mut retry = None;
        if servers.iter().any(PreparedServer::may_change_stars) {
            let listeners = servers.iter().map(PreparedServer::copy_listener).collect::<Result<_, _>>();
            retry = Some((findings, listeners.map_err(HostError::from)?));
        }
        Ok(PreparedHosts { servers, retry })
    }

    /// Replaces the threads by ones with this number of stars. The server's replica of the control plane keeps running.
    fn restart(
        mut self,
        hosts: &mut Vec<Host<Node>>,
        listeners: Vec<TcpListener>,
        stars: u16,
    ) -> Result<(), StartError> {
        info!(stars, "[cluster] stars is not set, so this server takes the cluster's number");
        stop_all(std::mem::take(hosts));
        for WriteThread { options, .. } in &mut self.writers {
            stars::remove_store_if(&options.store_path, |stat| stat.objects == 0 && stat.stars != stars)?;
            options.set_stars(stars);
            options.adopts_stars = false;
        }
        for server in self.prepare(listeners)?.servers {
            hosts.push(server.start()?);
        }
        Ok(())
    }
}

/// The running write threads.
#[derive(Debug)]
pub(super) struct Hosts {
    /// The name and the address of the first.
    pub(super) name: String,
    pub(super) addr: String,
    /// Empty once they are asked to stop.
    running: Arc<Mutex<Vec<Host<Node>>>>,
    /// Waits for each [`Finding`], or for the end of the threads.
    restarter: Option<JoinHandle<()>>,
}

impl Hosts {
    pub(super) fn start(launcher: Launcher, prepared: PreparedHosts) -> Result<Self, HostError> {
        let unsure = prepared.servers.iter().filter(|server| server.may_change_stars()).count();
        let started = prepared.servers.into_iter().map(PreparedServer::start).collect::<Result<Vec<_>, _>>()?;
        let mut hosts = Self {
            name: started[0].name().to_owned(),
            addr: started[0].addr().to_owned(),
            running: Arc::new(Mutex::new(started)),
            restarter: None,
        };
        let Some((findings, listeners)) = prepared.retry else { return Ok(hosts) };
        let running = Arc::clone(&hosts.running);
        let restart = move || {
            // One thread may be right and another wrong, if only one of them has found a store.
            let other = findings.iter().take(unsure).find(|finding| matches!(finding, Finding::Other(_)));
            let Some(Finding::Other(stars)) = other else { return };
            let mut running = running.lock();
            let failure = launcher.failure.clone();
            if !running.is_empty()
                && let Err(error) = launcher.restart(&mut running, listeners, stars)
            {
                error!(%error, "the server must stop");
                failure.send_replace(Some(ServerFailure::Other(error.to_string())));
            }
        };
        hosts.restarter = Some(std::thread::Builder::new().name(format!("stars-{}", hosts.name)).spawn(restart)?);
        Ok(hosts)
    }

    pub(super) fn for_each(&self, action: impl FnMut(&Host<Node>)) {
        self.running.lock().iter().for_each(action);
    }

    /// Stops the threads, and waits for them.
    pub(super) fn stop(&mut self) {
        let running = std::mem::take(&mut *self.running.lock());
        stop_all(running);
        if self.restarter.take().is_some_and(|thread| thread.join().is_err()) {
            error!("the thread that restarts the write threads panicked");
        }
    }
}

/// Asks all threads to stop before it waits for the first.
fn stop_all(hosts: Vec<Host<Node>>) {
    hosts.iter().for_each(Host::ask_to_stop);
    drop(hosts);
}
