//! What kind of world it is: how many servers, how fast the links, how often something breaks.

use std::time::Duration;

use star_control::{LeaseConfig, PlanConfig};
pub use star_control::{
    agent::{Bug as ControlBug, SettingsBug, WitnessBug},
    plan::{DemotionBug, MoveBug},
};
use star_core::ids::ServerId;

use super::faults::FaultKind;
pub use super::sickness::Sickness;
use crate::random::Random;

/// A millisecond in the world's nanoseconds.
pub const MS: u64 = 1_000_000;

/// A second in the world's nanoseconds.
pub const SECOND: u64 = 1_000 * MS;

/// The fastest and the slowest clock, in millionths: a little less than the share of the drift margin in a lease.
const DRIFT_MAX: u64 = 95_000;

/// The largest object of the clients of objects, and the servers' `value_bytes_max` in their runs.
pub const OBJECT_BYTES_MAX: u64 = 100;

/// The settings of a world. All times are in nanoseconds, all shares in millionths.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Servers.
    pub servers: u16,
    /// Stars.
    pub stars: u16,
    /// How many members a star has; `None`: all servers.
    pub replicas: Option<usize>,
    /// Whether only the first server has that value in its file, and an operator changes the cluster's.
    pub files_differ: bool,
    /// Whether the last server is a witness.
    pub has_witness: bool,
    /// Whether the minimum of copies is automatic. Otherwise it is 1, so that shards also continue on one server.
    pub has_min_copies: bool,
    /// Whether the disk of a shard's only holder is destroyed at some moment.
    pub loses_disk: bool,
    /// Inputs that the protocol takes until everything is healed and the end begins.
    pub steps: u64,
    /// How long the world runs until then at most.
    pub time_max: u64,
    /// The least and the most time that a message is under way.
    pub delay: (u64, u64),
    /// The most time from the arrival of an input to the server's turn.
    pub turn_delay_max: u64,
    /// Messages between servers, and calls of the control plane, that are lost although the link is up.
    pub loss: u64,
    /// How far a server's clock may start from the world's.
    pub clock_offset_max: u64,
    /// How much faster or slower a clock may run. Leases are safe up to the share that the drift margin has in them.
    pub clock_drift_max: u64,
    /// How long leases run, by the control plane's clock, which is the world's.
    pub lease: LeaseConfig,
    /// Whether the last copy of a star may be lost.
    pub loses_copies: bool,
    /// Whether servers without journals leave their stores whenever they are killed, so that nothing may be lost.
    pub keeps_stores: bool,
    /// Whether every server starts anew at the end, one after another.
    pub restart_all: bool,
    /// Whether a client may send a write again that is named by a text: not where servers remember only a few requests.
    pub writes_again: bool,
    /// Links that are cut at a given time, beside the faults that come at random.
    pub script: Vec<ScriptedCut>,
    /// How long a sync of a server's journal takes, at least and at most; `None`: servers have no journals.
    pub sync: Option<(u64, u64)>,
    /// Whether writes are acknowledged before they are synced: a failure of a machine loses some, the end of a process none.
    pub syncs_soon: bool,
    /// Whether a server may find an older journal than it left: somebody has restored a backup.
    pub backups: bool,
    /// Whether disks are damaged or not mounted when their servers start.
    pub damage: bool,
    /// Whether that damage is only logs that are cut short. Other damage would mostly rule those out.
    pub only_cuts: bool,
    /// Whether that damage is mostly holes in snapshots.
    pub holes: bool,
    /// Whether some messages between servers arrive behind later ones.
    pub late: bool,
    /// Whether servers keep the ends of their intact logs from their agents. The comparison of logs would mask some planted bugs.
    pub hides_log_ends: bool,
    /// How often some servers and the control plane's majority are lost, and the others recover. The plane's voters then change too.
    pub disasters: u64,
    /// The settings of the option `--moves`.
    pub moves: Option<MoveSettings>,
    /// With `--parallel-moves`: for how many stars the last server has space.
    pub stars_of_last_server: Option<u64>,
    /// A planted bug in the planning of moves.
    pub move_bug: Option<MoveBug>,
    /// The settings of the option `--sick`.
    pub sickness: Option<Sickness>,
    /// A planted bug in demotions.
    pub demotion_bug: Option<DemotionBug>,
    /// The clients of objects with chunks and lifetimes, if there are any. Servers have wall clocks only then.
    pub objects: Option<ObjectSettings>,
    /// Whether clients follow watches and feeds.
    pub has_readers: bool,
    /// A mistake of the disks' keepers, put in on purpose.
    pub disk_bug: Option<DiskBug>,
    /// A mistake of the agents, put in on purpose.
    pub control_bug: Option<ControlBug>,
    /// A planted mistake in the agents' use of the cluster's settings.
    pub settings_bug: Option<SettingsBug>,
    /// A planted mistake in the agents' treatment of the witness.
    pub witness_bug: Option<WitnessBug>,
    /// The clients.
    pub workload: Workload,
    /// What breaks.
    pub faults: Faults,
}

/// The settings of the option `--moves`.
#[derive(Clone, Copy, Debug)]
pub struct MoveSettings {
    /// For how long a server counts as much larger than the others, before the next one does.
    pub period: u64,
    /// How long an absent member is waited for.
    pub replace_after: u64,
}

/// The settings of the option `--objects`.
#[derive(Clone, Copy, Debug)]
pub struct ObjectSettings {
    /// The number of clients.
    pub clients: usize,
    /// The number of keys.
    pub keys: usize,
    /// How long a hold lasts.
    pub hold_ttl: u64,
    /// How long chunks without references stay.
    pub garbage_delay: u64,
    /// What is wrong with the wall clocks.
    pub clocks: ClockFaults,
    /// Whether values become unreadable at one server.
    pub damages_values: bool,
    /// If set, only this many bytes of each store can be used until the faults end.
    pub usable_bytes: Option<u64>,
    /// If set, a restarted server has only this many free bytes, until shortly after its store has refused a value.
    pub free_bytes_at_restart: Option<u64>,
}

/// What is wrong with the servers' wall clocks. A wrong clock also jumps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockFaults {
    /// Nothing.
    None,
    /// All are wrong by about the lifetime of an object.
    Skewed,
    /// A minority, or one of two, is wrong by an hour.
    WildMinority,
}

/// A link that is cut in one direction.
#[derive(Clone, Copy, Debug)]
pub struct ScriptedCut {
    /// When.
    pub at: u64,
    /// For how long.
    pub lasts: u64,
    /// Who sends.
    pub from: ServerId,
    /// Who hears nothing.
    pub to: ServerId,
}

/// Mistakes around a disk that can be planted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskBug {
    /// After a sync that failed the next one is believed.
    FailedSyncBelieved,
    /// What comes before the damage in a journal is taken for all of it.
    DamageIgnored,
    /// A journal that may lack its end is taken for whole.
    MissingEndIgnored,
}

impl DiskBug {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::FailedSyncBelieved, Self::DamageIgnored, Self::MissingEndIgnored];
}

/// What the clients do.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Clients; each has one request under way.
    pub clients: u32,
    /// Different keys. Those with an odd number are never deleted.
    pub keys: u32,
    /// How many requests of a hundred go to the first key.
    pub hot_percent: u64,
    /// The most time between an answer and the client's next request.
    pub think_max: u64,
    /// How long a client waits for an answer before it tries another server.
    pub timeout: u64,
    /// How often a client tries before it leaves the outcome unknown.
    pub attempts_max: u32,
    /// The longest value, in bytes.
    pub value_bytes_max: u64,
    /// How often each kind of request comes: get, set, delete, compare-and-set, list, many gets, many sets.
    pub weights: [u64; 7],
    /// Whether batches also delete, and the clients of objects send updates.
    pub has_updates: bool,
}

/// How often each fault comes, and how long it lasts.
#[derive(Clone, Debug)]
pub struct Faults {
    /// The least and the most time between two faults.
    pub every: (u64, u64),
    /// How many may last at the same time.
    pub at_once_max: usize,
    /// How likely each kind is, in the order of [`super::faults::FaultKind::ALL`].
    pub weights: [u64; FaultKind::ALL.len()],
    /// The longest cut of a link.
    pub cut_max: u64,
    /// The longest pause of a server that is shorter than its lease.
    pub pause_max: u64,
    /// The longest pause that is longer than a lease.
    pub long_pause_max: u64,
    /// The most that a slow link adds to the delay.
    pub slow_max: u64,
    /// The longest absence of the control plane, for all or for one server.
    pub away_max: u64,
    /// The longest time until a crashed server starts again.
    pub down_max: u64,
}

impl Settings {
    /// A world drawn at random in which links are cut and servers pause for shorter than their leases.
    pub fn random(random: &mut Random) -> Self {
        let delay_max = *random.pick(&[200_000, MS, 5 * MS, 20 * MS]);
        let lease = random.between(300, 1_000) * MS;
        let servers = random.between(2, 5) as u16;
        let stars = random.between(1, 4) as u16;
        // With fewer members than servers no server answers for several stars at once, as lists and many keys want it.
        let replicas = (stars == 1 && servers > 2 && random.chance(300_000)).then(|| random.between(2, 4) as usize);
        Self {
            servers,
            stars,
            replicas,
            files_differ: false,
            has_witness: false,
            has_min_copies: false,
            loses_disk: false,
            steps: 4_000,
            time_max: 60 * SECOND,
            delay: (random.between(10_000, 100_000), delay_max),
            turn_delay_max: random.between(1_000, 200_000),
            loss: *random.pick(&[0, 0, 0, 1_000, 20_000]),
            clock_offset_max: 1_000 * SECOND,
            clock_drift_max: *random.pick(&[200, 10_000, DRIFT_MAX]),
            lease: LeaseConfig { ttl: Duration::from_nanos(lease), drift_margin: Duration::from_nanos(lease / 10) },
            loses_copies: false,
            keeps_stores: false,
            restart_all: false,
            writes_again: true,
            script: Vec::new(),
            sync: None,
            syncs_soon: false,
            backups: false,
            damage: false,
            only_cuts: false,
            holes: false,
            late: false,
            hides_log_ends: false,
            disasters: 0,
            moves: None,
            stars_of_last_server: None,
            move_bug: None,
            sickness: None,
            demotion_bug: None,
            objects: None,
            has_readers: false,
            disk_bug: None,
            control_bug: None,
            settings_bug: None,
            witness_bug: None,
            workload: Workload::random(random, delay_max),
            faults: Faults {
                every: (10 * MS, random.between(50, 1_000) * MS),
                at_once_max: random.between(1, 3) as usize,
                weights: [4, 3, 3, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
                cut_max: random.between(20, 1_000) * MS,
                pause_max: lease / 2,
                long_pause_max: 4 * lease,
                slow_max: 50 * MS,
                away_max: lease / 2,
                down_max: lease,
            },
        }
    }

    /// The same, with changes of leader among the faults.
    #[must_use]
    pub fn with_turnover(mut self) -> Self {
        self.faults.weights[FaultKind::Turnover as usize] = 4;
        self
    }

    /// The same, with everything else that ends leases and lives: crashes, stops, long pauses, a control plane that is
    /// away for long; and at the end every server starts anew.
    #[must_use]
    pub fn with_churn(mut self, random: &mut Random) -> Self {
        let lease = self.lease.ttl.as_nanos() as u64;
        self.faults.weights = [2, 2, 1, 2, 1, 2, 1, 2, 5, 2, 0, 0, 0, 0, 0, 0, 0];
        self.faults.every = (lease / 10, random.between(1, 4) * lease);
        self.faults.away_max = random.between(1, 3) * lease;
        self.faults.cut_max = random.between(1, 4) * lease;
        self.faults.at_once_max = random.between(1, 4) as usize;
        self.workload.think_max = *random.pick(&[10 * MS, 50 * MS, 100 * MS]);
        (self.steps, self.time_max) = (15_000, random.between(10, 25) * lease);
        self.restart_all = random.chance(250_000);
        self
    }

    /// The same, with the loss of what churn always leaves: the last copy of a star, all servers at once, and the control
    /// plane's memory.
    #[must_use]
    pub fn with_loss(mut self) -> Self {
        self.loses_copies = true;
        let weights = [
            (FaultKind::LastCopyLost, 4),
            (FaultKind::PlaneOlder, 3),
            (FaultKind::PlaneEmpty, 2),
            (FaultKind::FullStop, 4),
            (FaultKind::FullCrash, 6),
        ];
        for (kind, weight) in weights {
            self.faults.weights[kind as usize] = weight;
        }
        self
    }

    /// The same, with servers that are killed again and again, mostly all at once, while others pause. Their stores stay.
    #[must_use]
    pub fn with_kills(mut self, random: &mut Random) -> Self {
        (self.loses_copies, self.keeps_stores) = (true, true);
        let lease = self.lease.ttl.as_nanos() as u64;
        self.faults.weights[FaultKind::LongPause as usize] = 6;
        self.faults.weights[FaultKind::FullCrash as usize] = 6;
        // Whoever stops in order removes its store.
        self.faults.weights[FaultKind::Stop as usize] = 0;
        self.faults.every = (lease / 10, random.between(lease / 4, 2 * lease));
        self.faults.at_once_max = self.faults.at_once_max.max(3);
        self.workload.think_max = self.workload.think_max.min(20 * MS);
        self.steps = 4_000;
        self
    }

    /// The same, with servers that have journals. They crash in every kind of run, and all at once, too.
    #[must_use]
    pub fn with_journals(mut self, random: &mut Random) -> Self {
        self.sync = Some(*random.pick(&[(50_000, 500_000), (50_000, 500_000), (MS, 5 * MS), (5 * MS, 50 * MS)]));
        let weights = &mut self.faults.weights;
        weights[FaultKind::Crash as usize] = weights[FaultKind::Crash as usize].max(4);
        weights[FaultKind::FullCrash as usize] = 4;
        weights[FaultKind::SlowDisk as usize] = 2;
        if weights[FaultKind::Stop as usize] > 0 {
            weights[FaultKind::FullStop as usize] = 2;
        }
        // Shorter runs in which more happens: what is looked for is what a crash leaves.
        let lease = self.lease.ttl.as_nanos() as u64;
        self.faults.every = (lease / 10, random.between(lease / 4, 2 * lease));
        self.workload.think_max = self.workload.think_max.min(20 * MS);
        self.steps = 4_000;
        self
    }

    /// Adds damaged disks and missing mounts. Unless the world loses copies for good, any server may crash and nothing may be lost.
    #[must_use]
    pub fn with_damage(mut self, random: &mut Random) -> Self {
        (self.damage, self.only_cuts) = (true, !self.syncs_soon && random.chance(250_000));
        if !self.loses_copies {
            (self.loses_copies, self.keeps_stores) = (true, true);
        }
        self
    }

    /// Adds damage that is mostly holes in snapshots, and enough keys that the holes of different servers seldom overlap.
    #[must_use]
    pub fn with_holes(self, random: &mut Random) -> Self {
        let mut settings = Self { only_cuts: false, holes: true, backups: false, ..self.with_damage(random) };
        settings.workload.keys = 12 * u32::from(settings.stars);
        settings
    }

    /// Adds one or two disasters. Any server may crash in between, but nothing else loses data.
    #[must_use]
    pub fn with_disasters(mut self, random: &mut Random) -> Self {
        self.disasters = 1 + u64::from(random.chance(250_000));
        (self.loses_copies, self.keeps_stores, self.restart_all, self.backups) = (true, true, false, false);
        // A server that stops in order removes its store.
        let stops = [FaultKind::Stop, FaultKind::FullStop].into_iter().filter(|_| self.sync.is_none());
        for kind in stops.chain([FaultKind::LastCopyLost, FaultKind::PlaneOlder, FaultKind::PlaneEmpty]) {
            self.faults.weights[kind as usize] = 0;
        }
        if self.servers > 2 && random.chance(300_000) {
            (self.stars, self.replicas) = (1, Some(2));
        }
        self
    }

    /// Gives the only star fewer members than there are servers, and moves it by changing their sizes.
    #[must_use]
    pub fn with_moves(mut self, random: &mut Random) -> Self {
        let lease = self.lease.ttl.as_nanos() as u64;
        let replicas = random.between(2, 3) as u16;
        self.stars = 1;
        self.replicas = Some(replicas.into());
        self.servers = self.servers.max(replicas + 1);
        self.moves = Some(MoveSettings {
            period: random.between(lease / 2, 2 * lease),
            replace_after: *random.pick(&[0, lease]),
        });
        self.steps *= 2;
        self
    }

    /// Gives the servers different values of `replicas` for the only star.
    #[must_use]
    pub fn with_differing_files(mut self, random: &mut Random) -> Self {
        self.stars = 1;
        self.servers = self.servers.max(3);
        self.replicas = Some(random.between(2, self.servers.into()) as usize);
        self.files_differ = true;
        self
    }

    /// Replaces all but one of the clients by clients of objects with chunks and lifetimes.
    #[must_use]
    pub fn with_objects(mut self, random: &mut Random) -> Self {
        let clocks =
            *random.pick(&[ClockFaults::None, ClockFaults::None, ClockFaults::Skewed, ClockFaults::WildMinority]);
        if clocks == ClockFaults::None {
            // Servers extrapolate their peers' times, so drift would blur the checks of deadlines.
            self.clock_drift_max = self.clock_drift_max.min(200);
        }
        self.objects = Some(ObjectSettings {
            clients: random.between(3, 8) as usize,
            keys: random.between(1, 4) as usize,
            hold_ttl: random.between(50, 400) * MS,
            garbage_delay: random.between(10, 100) * MS,
            clocks,
            damages_values: random.chance(300_000),
            usable_bytes: random.chance(200_000).then(|| random.between(1_200, 2_500)),
            free_bytes_at_restart: random.chance(400_000).then(|| random.between(20, 400)),
        });
        let workload = &mut self.workload;
        (workload.clients, workload.keys, workload.value_bytes_max) = (1, 2, 16);
        // The check of that client's lists knows only its own keys.
        workload.weights[4] = 0;
        self
    }

    /// Adds readers of watches and feeds. The clients write more, so that the change logs overflow.
    #[must_use]
    pub fn with_changes(mut self) -> Self {
        self.has_readers = true;
        self.workload.weights[0] = 5;
        self.workload.weights[6] = 20;
        self.steps = 8_000;
        self
    }

    /// The same, with links that are slow again and again, each for longer than it takes to find out.
    #[must_use]
    pub fn with_slow_links(mut self, random: &mut Random) -> Self {
        self.faults.weights[FaultKind::Slow as usize] = 30;
        self.faults.at_once_max = self.faults.at_once_max.max(3);
        self.faults.slow_max = random.between(20, 200) * MS;
        self
    }

    /// Returns the witness, if there is one.
    pub fn witness(&self) -> Option<ServerId> {
        self.has_witness.then(|| ServerId(self.servers - 1))
    }

    /// Returns how many servers may hold stars.
    pub fn data_servers(&self) -> usize {
        usize::from(self.servers) - usize::from(self.has_witness)
    }

    /// What the views should look like.
    pub fn plan(&self) -> PlanConfig {
        let (stars, replicas) = (self.stars, self.replicas);
        PlanConfig { stars, initial_servers: self.data_servers(), replicas, follow_alive: true }
    }
}

impl Workload {
    fn random(random: &mut Random, delay_max: u64) -> Self {
        Self {
            clients: random.between(2, 8) as u32,
            keys: random.between(1, 12) as u32,
            hot_percent: *random.pick(&[0, 30, 80]),
            think_max: *random.pick(&[MS, 5 * MS, 20 * MS]),
            timeout: delay_max * 6 + random.between(5, 200) * MS,
            attempts_max: random.between(2, 12) as u32,
            value_bytes_max: *random.pick(&[16, 64, 400]),
            weights: [30, 30, random.between(0, 10), random.between(0, 15), 4, 5, 5],
            has_updates: false,
        }
    }
}
