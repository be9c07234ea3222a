//! The two phases of starting a server: open its store, journal and reader threads, then run it and register it with the cluster.

use std::{
    net::TcpListener,
    sync::{Arc, mpsc},
};

use star_control::{Claim, Plane, StoreFacts};
use star_core::{
    gateways::Registry,
    security::Credentials,
    server::{OffloadedConnection, Server, make_room},
    store::ReaderIo,
};
use star_host::{Company, ControlPlane, Host, HostError, HostOptions, OnOtherStars, PlacementOptions, new_incarnation};
use star_objstore::{MappedStore, Reader};
use star_readers::{Options, Readers};
use tracing::info;

use super::{
    Node, StartError, companions,
    hosts::{self, Finding},
    journal::{self, Confirmation, Waker},
    key_index::{self, CompactionRequests},
    writers::{Retirement, WriteThread},
};
use crate::protocol::DropPolicy;

/// A server whose resources are open, but that does not run yet.
pub(super) struct PreparedServer {
    listener: TcpListener,
    host: HostOptions,
    node: Node,
    waker: journal::Waker,
    readers: Option<Readers>,
    /// Whether `[server] readers` is 0. The server may then take reads back from its reader threads while it is CPU-starved.
    has_auto_readers: bool,
    records_metrics: bool,
    /// Only the first write thread has one.
    gateways: Option<Registry>,
    compaction_requests: Option<CompactionRequests>,
    confirmation: Option<Confirmation>,
    /// Set if the server has nothing that depends on its number of stars, and may take another.
    findings: Option<mpsc::Sender<Finding>>,
}

impl PreparedServer {
    /// Opens the store and the journal, and starts the reader threads.
    pub(super) fn new(
        listener: TcpListener,
        writer: WriteThread,
        plane: ControlPlane,
        company: Company,
        plane_client: impl FnOnce() -> Result<Plane, HostError>,
        findings: mpsc::Sender<Finding>,
    ) -> Result<Self, StartError> {
        let mut options = writer.options;
        let journal = options.journal.as_ref().map(|directory| {
            let mut journal = journal::options(directory, options.syncs_soon);
            journal.scrub_bytes_per_second = options.scrub_bytes_per_second;
            journal.data_directories.clone_from(&options.data_directories);
            journal.scrub_period = options.scrub_period;
            journal::open_checked(&journal, (!options.adopts_stars).then_some(options.node.stars), options.lose_objects)
        });
        let journal = journal.transpose()?;
        let mut has_bound_journal = false;
        if options.adopts_stars
            && let Some(stars) = hosts::stars_of_data(&options, journal.as_ref(), plane_client)?
        {
            options.set_stars(stars);
            has_bound_journal = journal.is_some();
        }
        let bound = listener.local_addr().map_err(HostError::from)?;
        let addr = options.told_addr(bound);
        let incarnation = new_incarnation();
        let mut node = options.node;
        node.incarnation = incarnation;
        node.name.clone_from(&options.name);
        node.listens_at = Some(bound);
        // The host sets the cluster's number of replicas.
        node.drop_policy.get_or_insert(DropPolicy::new(None));
        node.probes_peers = true;
        let placement = PlacementOptions {
            replace_after: options.replace_after,
            min_copies: options.min_copies,
            write_threads: options.writers.max(1) as u64,
            capacity_bytes: options.disk_capacity_bytes,
            demotes_slow_servers: options.demote_slow_servers,
            is_witness: options.is_witness,
            leaders: star_control::plan::Leaders::Shared,
        };
        let store_options = star_objstore::Options {
            path: options.store_path.clone(),
            capacity_bytes: options.store_capacity_bytes,
            entries_max: options.store_entries_max,
            stars: node.stars,
            cluster: options.cluster.clone(),
            incarnation,
            group: options.store_group,
            huge_pages: options.store_huge_pages,
        };
        let waker = journal::Waker::default();
        let opened = match journal {
            Some(journal) => {
                journal::open_with_journal(journal, node, &store_options, options.lose_objects, Arc::clone(&waker))?
            }
            None => journal::open_without_journal(options.unused_journal, node, &store_options, options.lose_objects)?,
        };
        let journal::OpenedNode { mut node, found, facts, is_durable, failing, hold } = opened;
        key_index::enable(&mut node);
        let store = node.store();
        let incarnation = node.config().incarnation;
        let mut limits = options.limits;
        limits.connections_max = make_room(limits.connections_max);
        let reader_options = star_readers::Options {
            threads: options.readers,
            io: options.reader_io,
            key_bytes_max: node.config().key_bytes_max,
            connections_max: limits.connections_max,
        };
        let readers = start_readers(&reader_options, store, &waker)?;
        if options.store_huge_pages {
            let huge_bytes = store.huge_bytes();
            let file_bytes = store.reserved_bytes();
            info!(
                huge_bytes,
                file_bytes, "huge pages are enabled: huge_bytes of the store file use them, the rest uses normal pages"
            );
        }
        let with_damage =
            |claim: Claim| Claim { damaged: claim.damaged || store.is_whole_but_for_damage(claim.star), ..claim };
        let host = HostOptions {
            name: options.name,
            addr,
            zone: options.zone,
            cluster: options.cluster,
            incarnation,
            store_path: options.store_path,
            claims: node.claims().into_iter().map(with_damage).collect(),
            journal_directory: options.journal.clone(),
            journal: facts,
            is_durable,
            failing,
            store: StoreFacts {
                was_found: found.is_some(),
                objects: found.map_or(0, |found| found.objects),
                is_temporary: !options.keeps_store && options.journal.is_none(),
                lose_objects: options.lose_objects,
            },
            limits,
            plane,
            plan: options.plan,
            placement,
            lease: options.lease,
            allows_faults: options.allows_faults,
            company,
        };
        let has_objects = host.store.objects > 0 && !options.lose_objects;
        Ok(Self {
            findings: (options.adopts_stars && !has_bound_journal && !has_objects).then_some(findings),
            compaction_requests: CompactionRequests::of(&node),
            confirmation: hold.map(|hold| Confirmation::new(&host, hold)),
            listener,
            host,
            node,
            waker,
            readers,
            has_auto_readers: options.readers == 0,
            records_metrics: options.records_metrics,
            gateways: (writer.number == 0)
                .then(|| Registry::load(options.key_mode_file.map(|path| path.with_extension("gateways")))),
        })
    }

    pub(super) fn stars(&self) -> u16 {
        self.host.plan.stars
    }

    pub(super) fn may_change_stars(&self) -> bool {
        self.findings.is_some()
    }

    pub(super) fn copy_listener(&self) -> std::io::Result<TcpListener> {
        self.listener.try_clone()
    }

    /// Starts the server. It is listening when this returns, and joins its cluster in the background.
    pub(super) fn start(self) -> Result<Host<Node>, HostError> {
        let on_other_stars = self
            .findings
            .clone()
            .map(|findings| -> OnOtherStars { Box::new(move |stars| Finding::Other(stars).report(&findings)) });
        let plane = self.host.plane.clone();
        let credentials = Credentials::server(&self.host.company.security);
        let retirement = Retirement::for_host(&self.host);
        let companions = move |server: &mut Server<Node>| {
            // This is the only place that sets it, so it cannot fail.
            let _ = self.waker.set(server.handle());
            if let Some(readers) = self.readers {
                server.hand_reads_to(Box::new(move |connection| readers.adopt(connection)));
            }
            if self.has_auto_readers {
                server.recall_reads_when_crowded();
            }
            if self.records_metrics {
                server.record_metrics();
            }
            if let Some(registry) = self.gateways {
                server.track_gateways(registry);
            }
            companions(
                server,
                plane,
                credentials,
                retirement,
                self.compaction_requests,
                self.confirmation,
                self.findings,
            )
        };
        Host::start_with_assumed_stars(self.listener, self.host, move || self.node, companions, on_other_stars)
    }
}

// Starts a server's reader threads, which serve reads from its mapped store.

/// Starts the reader threads. Returns `None` if they are turned off, or if the store cannot be opened for reading.
fn start_readers(options: &Options, store: &MappedStore, waker: &Waker) -> Result<Option<Readers>, StartError> {
    if options.io == ReaderIo::Off {
        return Ok(None);
    }
    let reader = match Reader::open(store.path()) {
        Ok(reader) => reader,
        Err(error) => {
            info!(%error, "reader threads are disabled: cannot open the store for reading; the server thread serves all reads");
            return Ok(None);
        }
    };
    let waker = Arc::clone(waker);
    let hand_back = move |connection: OffloadedConnection| {
        if let Some(server) = waker.get() {
            server.take_back(connection);
        }
    };
    Readers::start(options, reader, &store.reads(), Arc::new(hand_back)).map(Some).map_err(StartError::Readers)
}
