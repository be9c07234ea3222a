//! [`RaftHost`]: one member on a thread of its own, so that a busy server loses no election.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use star_control::{
    EmbeddedClient,
    embedded::{Carried, Carrier, ClusterTimes, TcpCarrier},
};
use tokio::{runtime, sync::watch};
use tracing::{Instrument, error, info_span};

use crate::{
    door::{Answers, Door},
    life::{Current, Life, STOP_LIMIT, unfinished},
    options::{Member, RaftOptions, StartError},
    store,
    types::Types,
};

/// How far a member is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// The plane is not founded yet: its first start needs all members.
    Founding {
        /// The names of those that are not there.
        missing: Vec<String>,
    },
    /// It takes part.
    Member,
    /// It takes no part, and will not: its store is not the one that the others know. Its server can still be a client.
    Stranger {
        /// What happened, and what to do.
        why: String,
    },
    /// It takes no part now: its store cannot be used, or there is a mistake in the code. Its server can still be a client. It
    /// tries to take part again by itself.
    Failed {
        /// What happened.
        why: String,
    },
}

/// One member of the control plane. Clones share it; it stops when the last one is dropped.
#[derive(Clone)]
pub struct RaftHost(Arc<Owner>);

struct Owner {
    current: Arc<Current>,
    door: Door<Current>,
    runtime: runtime::Handle,
    state: watch::Receiver<MemberState>,
    members: Vec<Member>,
    mine: usize,
    stop: watch::Sender<bool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl fmt::Debug for RaftHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftHost").field("me", &self.0.members[self.0.mine]).finish_non_exhaustive()
    }
}

impl RaftHost {
    /// Starts a member. When this returns it answers calls; it takes part as soon as [`RaftHost::state`] says so, and the
    /// plane answers once a majority does. Reads its store, so it may block for some milliseconds.
    ///
    /// If the store cannot be used and there are other members, the member starts without it, as [`MemberState::Failed`].
    pub fn start(options: RaftOptions) -> Result<Self, StartError> {
        let mine = options.check()?;
        let opened = store::open::<Types>(&options.directory, options.plane(), mine, options.slow_disk.clone());
        let system = |error: std::io::Error| StartError::System(error.to_string());
        let runtime = runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
        let handle = runtime.handle().clone();
        let (stop, stops) = watch::channel(false);
        let (report, state) = watch::channel(MemberState::Founding { missing: Vec::new() });
        let (started, is_started) = std::sync::mpsc::channel();
        let members = options.members.clone();
        let span = info_span!("control", name = %options.me);
        let current = Arc::<Current>::default();
        let life = Life { options, mine, current: Arc::clone(&current), report, stops };
        let thread = std::thread::Builder::new().name(format!("control-{}", life.options.me)).spawn(move || {
            let disk_thread = runtime.block_on(life.run(opened, started).instrument(span));
            // What the tasks hold of the store goes with them, and so the store's thread ends.
            runtime.shutdown_timeout(STOP_LIMIT);
            if disk_thread.is_some_and(|thread| thread.join().is_err()) {
                error!("the thread that writes the control plane's log panicked");
            }
        });
        let thread = thread.map_err(system)?;
        is_started.recv().map_err(|_| StartError::System("it exited during startup".into())).flatten()?;
        let (thread, door) = (Mutex::new(Some(thread)), Door::new(Arc::clone(&current)));
        Ok(Self(Arc::new(Owner { current, door, runtime: handle, state, members, mine, stop, thread })))
    }

    /// Answers one call: the header of a frame of kind `Control` in, the header of a `ControlAnswer` out. The work is done
    /// on the member's own thread; the future may be polled anywhere.
    ///
    /// A call that watches a document may take as long as 30 s, so calls must not wait for one another. Whatever comes in,
    /// there is an answer; dropping the future leaves nothing behind, but what it asked for may have been done.
    pub fn handle(&self, call: Bytes) -> impl Future<Output = Vec<u8>> + Send + 'static + use<> {
        let current = Arc::clone(&self.0.current);
        let unfinished = unfinished(&call);
        let answer = Task(self.0.runtime.spawn(async move { current.handle(&call).await }));
        async move { answer.await.unwrap_or(unfinished) }
    }

    /// Serves a connection that calls come on: frames of kind `Control` in, `ControlAnswer` out. The stream must not block;
    /// the work is done on the member's own thread.
    pub fn take(&self, stream: std::net::TcpStream) {
        self.0.runtime.spawn(self.0.door.clone().serve(stream));
    }

    /// A client that asks this member without a detour, and the others over TCP.
    pub fn client(&self, times: ClusterTimes) -> EmbeddedClient {
        self.client_through(Arc::new(TcpCarrier::new(times.attempt * 2)), times)
    }

    /// Like [`RaftHost::client`], but `carrier` brings the calls to other members.
    pub fn client_through(&self, carrier: Arc<dyn Carrier>, times: ClusterTimes) -> EmbeddedClient {
        let addr = self.0.members[self.0.mine].addr.clone();
        let mut members: Vec<_> = self.0.members.iter().map(|member| member.addr.clone()).collect();
        members.rotate_left(self.0.mine);
        EmbeddedClient::new(Arc::new(LocalFirst { host: self.clone(), addr, carrier }), members, times)
    }

    /// How far this member is.
    pub fn state(&self) -> watch::Receiver<MemberState> {
        self.0.state.clone()
    }

    /// The member that leads, as far as this one knows.
    pub fn leader(&self) -> Option<Member> {
        let metrics = self.0.current.service()?.seat.raft.server_metrics();
        let metrics = metrics.borrow();
        let site = metrics.current_leader.and_then(|leader| metrics.membership_config.membership().get_node(&leader));
        site.map(|site| Member::new(&site.name, &site.addr))
    }

    /// Returns the voters, according to this member's log. During a membership change, these are the old and the new ones.
    pub fn voters(&self) -> Vec<Member> {
        let Some(service) = self.0.current.service() else { return Vec::new() };
        let membership = Arc::clone(&service.seat.raft.server_metrics().borrow().membership_config);
        let sites = membership.voter_ids().filter_map(|voter| membership.membership().get_node(&voter));
        sites.map(|site| Member::new(&site.name, &site.addr)).collect()
    }

    /// Stops the member. Blocks until its thread has ended and its store is closed.
    pub fn stop(&self) {
        self.0.stop();
    }
}

/// A client of the plane that these members keep, for a server that is no member itself.
pub fn remote_client(members: &[Member], times: ClusterTimes) -> EmbeddedClient {
    let members = members.iter().map(|member| member.addr.clone()).collect();
    EmbeddedClient::new(Arc::new(TcpCarrier::new(times.attempt * 2)), members, times)
}

impl Owner {
    fn stop(&self) {
        self.stop.send_replace(true);
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            error!("the control plane's thread panicked");
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A task that ends with whoever waits for it.
struct Task(tokio::task::JoinHandle<Vec<u8>>);

impl Future for Task {
    type Output = Option<Vec<u8>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(Result::ok)
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Asks a member of this process without the network.
#[derive(Debug)]
struct LocalFirst {
    host: RaftHost,
    addr: String,
    carrier: Arc<dyn Carrier>,
}

impl Carrier for LocalFirst {
    fn exchange<'a>(&'a self, addr: &'a str, call: Bytes, limit: Duration) -> Carried<'a> {
        if addr != self.addr {
            return self.carrier.exchange(addr, call, limit);
        }
        let answer = self.host.handle(call);
        Box::pin(async move {
            let late = |_| {
                star_control::embedded::CarryError::NoAnswer(
                    "this server's control-plane member did not respond in time".into(),
                )
            };
            tokio::time::timeout(limit, answer).await.map(Bytes::from).map_err(late)
        })
    }
}
