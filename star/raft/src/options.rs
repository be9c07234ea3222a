//! How a member is set up, and why it may not start.

use std::{path::PathBuf, sync::Arc, time::Duration};

use star_control::embedded::{Carrier, TcpCarrier};
use star_control::voters::MEMBER_COUNTS;
use star_core::{config::ControlConfig, security::Credentials};

use crate::{
    network::LIMIT_MAX,
    store::{SlowDisk, encoded},
    types::{Membership, StoreId, place_of},
};

const FOUNDERS_MAX: usize = 5;

/// A member of the control plane: a server that keeps it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    /// The server's name.
    pub name: String,
    /// Where it listens: `host:port`.
    pub addr: String,
}

impl Member {
    /// The member of this name at this address.
    pub fn new(name: impl Into<String>, addr: impl Into<String>) -> Self {
        Self { name: name.into(), addr: addr.into() }
    }

    /// Those of a cluster's servers, in the order of the configuration, that bootstrap the control plane: the first 5, 3 or 1.
    pub fn choose(servers: &[Self]) -> &[Self] {
        let count = MEMBER_COUNTS.into_iter().rev().find(|count| *count <= servers.len()).unwrap_or(0);
        &servers[..count]
    }

    /// Returns the voters of a membership, sorted.
    pub(crate) fn voters_of(membership: &Membership) -> Vec<Self> {
        let sites = membership.voter_ids().filter_map(|voter| membership.membership().get_node(&voter));
        let mut voters: Vec<_> = sites.map(|site| Self::new(&site.name, &site.addr)).collect();
        voters.sort();
        voters
    }
}

/// When members give each other up.
///
/// The defaults let the members put another leader in the place of a killed one within a renewal of a 600 ms lease. Its
/// holder counts on 540 ms from sending, and sends every 200 ms; so at the worst moment 340 ms are left. A member waits
/// twice its own election time, and needs two round trips, the first with a write to disk at both ends: 160 to 280 ms, and a few
/// more. Election times are spread evenly over the members, so that two of them rarely ask for votes at once.
///
/// These are the shortest times. A member waits longer when it measures delays of the network, the disks or the CPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTimes {
    /// How long a leader waits for a member's response before it sends again. Default: 25 ms.
    pub heartbeat: Duration,
    /// The election time of the first member. Default: 80 ms; more than `heartbeat`.
    pub election_min: Duration,
    /// No election time is longer. Default: 140 ms; more than `election_min`, and less than twice as much.
    pub election_max: Duration,
    /// How long a client's call may take here until it is said to be unsure. Default: 800 ms.
    pub answer: Duration,
}

impl Default for RaftTimes {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(25),
            election_min: Duration::from_millis(80),
            election_max: Duration::from_millis(140),
            answer: Duration::from_millis(800),
        }
    }
}

impl RaftTimes {
    /// How long a member lets a leader wait for its disk; the rest of the heartbeat is for the way.
    pub fn patience(&self) -> Duration {
        self.heartbeat * 3 / 5
    }

    /// Returns the longest time between two heartbeats. It is below `election_min`, after which a follower grants votes.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.election_min * 7 / 8
    }

    /// The shortest and longest election time of member `index` of `count`: a slice of its own.
    pub fn election_of(&self, index: usize, count: usize) -> (Duration, Duration) {
        let slice = self.election_max.saturating_sub(self.election_min) / count as u32;
        let min = self.election_min + slice * index as u32;
        (min, min + (slice / 8).max(Duration::from_millis(1)))
    }
}

/// Everything that one member needs to know before it starts.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The cluster's name. The same at all members.
    pub cluster: String,
    /// The name of this member; one of `members` or `seeds`.
    pub me: String,
    /// The 1, 3 or 5 servers that bootstrap the plane if there is none. They need the same list and `ttl_max` for that.
    pub members: Vec<Member>,
    /// Further servers at which the plane may be found. An entry for this server overrides its address in `members`.
    pub seeds: Vec<Member>,
    /// Settings that all servers need to have in common, for [`crate::describe`].
    pub shared_settings: Vec<(String, u64)>,
    /// How long a sole member accepts calls before it bootstraps a plane. If it has only lost its disk, the running plane calls it meanwhile.
    pub bootstrap_wait: Duration,
    /// Where log, vote and snapshots are kept; made if need be. Nobody else may use it.
    pub directory: PathBuf,
    /// The longest lease that this server needs. The plane grants the longest one that any server has needed.
    pub ttl_max: Duration,
    /// When members give each other up.
    pub times: RaftTimes,
    /// Brings calls to other members. Used on the member's own thread only.
    pub carrier: Arc<dyn Carrier>,
    /// Makes the disk slower, or break, for tests. Default: not at all.
    pub slow_disk: SlowDisk,
}

impl RaftOptions {
    /// A member that talks to the others over TCP, with the times that suit this lease.
    pub fn new(
        cluster: impl Into<String>,
        me: impl Into<String>,
        members: Vec<Member>,
        directory: impl Into<PathBuf>,
        ttl_max: Duration,
    ) -> Self {
        let default = RaftTimes::default();
        let times = RaftTimes { answer: default.answer.max(ttl_max * 5 / 6), ..default };
        Self {
            cluster: cluster.into(),
            me: me.into(),
            members,
            seeds: Vec::new(),
            shared_settings: Vec::new(),
            bootstrap_wait: Duration::from_millis(ControlConfig::default().bootstrap_wait_ms),
            directory: directory.into(),
            ttl_max,
            times,
            carrier: Arc::new(TcpCarrier::new(connect_timeout(times, ttl_max))),
            slow_disk: SlowDisk::default(),
        }
    }

    /// Calls the other members over TCP with these credentials.
    pub fn use_credentials(&mut self, credentials: Credentials) {
        self.carrier = Arc::new(TcpCarrier::with_credentials(connect_timeout(self.times, self.ttl_max), credentials));
    }

    /// Checks that the options make sense.
    pub(crate) fn check(&self) -> Result<(), StartError> {
        let wrong = |why: String| StartError::Options(why);
        if !MEMBER_COUNTS.contains(&self.members.len()) {
            return Err(wrong(format!("a control plane has 1, 3 or 5 members, not {}", self.members.len())));
        }
        let mut sorted: Vec<_> = self.members.iter().map(|member| &member.name).collect();
        sorted.sort();
        sorted.dedup();
        if sorted.len() < self.members.len() {
            return Err(wrong("two members have the same name".into()));
        }
        let RaftTimes { heartbeat, election_min, election_max, .. } = self.times;
        let is_wide = election_max > election_min && election_max < election_min * 2;
        if heartbeat < Duration::from_millis(1) || heartbeat >= election_min || !is_wide {
            return Err(wrong(format!(
                "heartbeat ({heartbeat:?}) must be less than election_min ({election_min:?}), and election_max \
                 ({election_max:?}) more than that but less than twice as much"
            )));
        }
        let known = || self.members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
        if self.own_addr().is_empty() {
            return Err(wrong(format!("{:?} is not a member; the members are {}", self.me, known())));
        }
        Ok(())
    }

    pub(crate) fn own_addr(&self) -> &str {
        self.seeds.iter().chain(&self.members).find(|server| server.name == self.me).map_or("", |me| &me.addr)
    }

    /// Returns this server's index in `members`.
    pub(crate) fn founder_index(&self) -> Option<usize> {
        self.members.iter().position(|member| member.name == self.me)
    }

    /// Returns the first byte of a new store's id, which orders the members' election timeouts.
    pub(crate) fn place(&self) -> usize {
        let hashed = || usize::from(xxhash_rust::xxh3::xxh3_64(self.me.as_bytes()) as u8).max(FOUNDERS_MAX);
        self.founder_index().unwrap_or_else(hashed)
    }

    /// Returns the shortest and longest election timeout of the member with this store.
    pub(crate) fn election_timeouts(&self, store: StoreId) -> (Duration, Duration) {
        match place_of(store) {
            place if place < FOUNDERS_MAX => self.times.election_of(place, self.members.len().max(place + 1)),
            place => self.times.election_of(place, 256),
        }
    }

    /// The number of a plane that is bootstrapped with these options.
    pub(crate) fn plane(&self) -> u64 {
        group_number(&self.cluster, &self.members, self.ttl_max)
    }
}

fn connect_timeout(times: RaftTimes, ttl_max: Duration) -> Duration {
    (ttl_max / 4).min(LIMIT_MAX).max(times.election_max * 4)
}

/// Hashes what the servers that bootstrap a plane must agree on. The plane keeps this number when its members change.
pub(crate) fn group_number(cluster: &str, members: &[Member], ttl_max: Duration) -> u64 {
    let members: Vec<_> = members.iter().map(|member| (&member.name, &member.addr)).collect();
    xxhash_rust::xxh3::xxh3_64(&encoded(&(cluster, members, ttl_max)))
}

impl StartError {
    /// Whether the store is to blame, and the server can do without: as a client of the other members.
    pub(crate) fn is_of_store(&self) -> bool {
        matches!(self, Self::Store { .. } | Self::Damaged { .. })
    }
}

/// Why a member cannot start.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StartError {
    /// The options make no sense; the sentence says which.
    #[error("invalid control-plane configuration: {0}")]
    Options(String),
    /// The store cannot be used now; nothing says that it is damaged.
    #[error(
        "cannot use the control plane's file {path}: {why}. Check that control.directory has free space and is writable"
    )]
    Store {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The store is damaged, or holds less than it did. It is left as it is.
    #[error(
        "the control plane's file {path} is damaged: {why}. It was left unchanged. If a majority of the voters runs on other \
         servers, move its directory (in control.directory) away and restart this server. Do not replace it with an older copy: this member would lose \
         Raft votes and log entries"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The store has a format that this program does not know. It is left as it is.
    #[error(
        "the control plane's file {path} has format {format}, but this program supports format {supported}. It was left unchanged; run \
         the version of Star that wrote it",
        supported = crate::store::FORMAT
    )]
    UnknownFormat {
        /// The file.
        path: PathBuf,
        /// Its format.
        format: u8,
    },
    /// The store is of another cluster or server.
    #[error(
        "the control plane's file {path} belongs to another cluster or server. Check [cluster] name and the server's name"
    )]
    OtherPlane {
        /// The file.
        path: PathBuf,
    },
    /// The system gives no thread or no runtime, or the library does not start.
    #[error("cannot start the control plane's thread: {0}")]
    System(String),
}
