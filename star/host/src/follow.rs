//! Hands what the control plane says to the command queue.

use std::{cell::Cell, rc::Rc, sync::Arc};

use star_control::{ClusterState, ControlEvent, ServerRecord, Standing};
use star_core::{
    Time,
    protocol::Input,
    server::{Handle, Hello, Peer},
};
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::Hosted;
use crate::disk_record::DiskRecord;

/// What follows the control plane's word, on the server's thread.
pub(crate) struct Follow<P: Hosted> {
    pub(crate) name: String,
    pub(crate) addr: String,
    pub(crate) ending: Rc<Ending>,
    /// See [`super::Companions::listener`].
    pub(crate) listener: Box<dyn FnMut(&ControlEvent)>,
    pub(crate) handle: Handle<P>,
    /// Saved when the server has registered, before it serves.
    pub(crate) disk_record: Option<DiskRecord>,
}

/// What decides in the end whether the store may go.
#[derive(Debug, Default)]
pub(crate) struct Ending {
    pub(crate) has_joined: Cell<bool>,
    /// See [`ControlEvent::Left`].
    pub(crate) others_hold_all: Cell<bool>,
}

impl<P: Hosted> Follow<P> {
    pub(crate) async fn news(mut self, mut news: mpsc::UnboundedReceiver<ControlEvent>) {
        while let Some(event) = news.recv().await {
            (self.listener)(&event);
            match event {
                ControlEvent::Cluster(cluster) => self.cluster(cluster),
                ControlEvent::Lease { until } => self.tell(P::lease(until)),
                ControlEvent::LeaseLost => {
                    warn!("the lease is lost; this server serves no reads until it has a new one");
                    self.tell(P::lease(Time::ZERO));
                }
                ControlEvent::Waiting(why) => info!(%why, "waiting"),
                ControlEvent::Unreachable(warning) => warn!(why = %warning.text, "the control plane is unavailable"),
                ControlEvent::Awaited(Some(why)) => warn!(%why, "waiting"),
                ControlEvent::Awaited(None) => info!("no star is waiting for stopped servers any more"),
                ControlEvent::Answers => info!("the control plane is available again"),
                ControlEvent::Left { others_hold_all } => {
                    self.ending.others_hold_all.set(others_hold_all);
                    self.handle.stop();
                }
            }
        }
    }

    fn cluster(&mut self, cluster: Arc<ClusterState>) {
        if !self.ending.has_joined.get() {
            self.join(&cluster);
        }
        let peers = cluster.servers.iter().filter(|one| one.standing != Standing::Removed).map(peer).collect();
        self.handle.set_peers(peers);
        self.tell(P::cluster(cluster));
    }

    /// The first state of the cluster that the agent speaks of holds this server's number and the name of this life, and
    /// names the cluster for good.
    fn join(&mut self, cluster: &ClusterState) {
        let Some(record) = cluster.server_named(&self.name) else { return };
        self.ending.has_joined.set(true);
        let (addr, id, incarnation) = (&self.addr, record.id, record.incarnation);
        if let Some(disk_record) = self.disk_record.take() {
            disk_record.save(&cluster.cluster, incarnation);
        }
        // `starstore/__main__.py` looks for this line, and for the field `addr` after it.
        info!(%addr, %id, %incarnation, cluster = %cluster.cluster, "serving");
        self.handle.join(Hello { cluster: cluster.cluster.clone(), to: id, server: id, incarnation });
        self.tell(P::joined(id, incarnation));
    }

    fn tell(&self, control: P::Control) {
        self.handle.input(Input::Control(control));
    }
}

fn peer(server: &ServerRecord) -> Peer {
    Peer { id: server.id, name: server.name.clone(), addr: server.addr.clone() }
}
