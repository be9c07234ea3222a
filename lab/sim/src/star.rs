//! The Star protocol in the world, on a store in plain memory.

use std::{sync::Arc, time::Duration};

use star_control::{Claim, ClusterState, Offer, agent::JournalFacts};
use star_core::{
    ids::{Epoch, Incarnation, Seq, ServerId, StarId, Version},
    key::Key,
    message::to_postcard,
    object::Trailer,
    protocol::{Hosted, Load, Protocol, StalledJoin},
    store::{MemoryStore, Modified, Snapshot},
    time::Time,
};
use star_protocol::{
    Body, Bug, CatchUpBug, ChangeBug, Control, DropBug, DropPolicy, IndexBug, JournalBug, LinkWatch, MergeBug,
    NodeConfig, ObjectBug, Recovered, RecoveryBug, SnapshotObject, SnapshotPart, StarNode,
};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    random::Random,
    subject::{Glance, Identity, Stamped, Subject},
    world::{
        DamagedSnapshot,
        settings::{OBJECT_BYTES_MAX, ObjectSettings},
    },
};

/// So few that servers which catch up find that much is forgotten.
pub(crate) const SESSIONS_FEW: usize = 24;

/// Large enough that no world fills it.
const CAPACITY_BYTES: u64 = 64 << 20;

/// The size of a store with `--objects`, where a reservation may take most of it.
const OBJECTS_CAPACITY_BYTES: u64 = 1 << 20;

/// What the servers of a world have in common.
#[derive(Clone, Debug)]
pub struct StarSettings {
    /// Values longer than this travel in pieces of this size, in bytes.
    pub piece_bytes: usize,
    /// The longest value that travels in the leader's batches.
    pub small_value_bytes_max: u16,
    /// From which size on a longer one takes a chain, in bytes.
    pub chain_from_bytes: usize,
    /// How slow links are found.
    pub link_watch: LinkWatch,
    /// The bytes in flight beyond which batches take a lap. With `None`, no server knows its interface's rate.
    pub lap_bytes: Option<u64>,
    /// A planted bug of the catch-up.
    pub catch_up_bug: Option<CatchUpBug>,
    /// A planted bug of disaster recovery.
    pub recovery_bug: Option<RecoveryBug>,
    /// When a former member drops its copy; `None`: never.
    pub drop_policy: Option<DropPolicy>,
    /// Whether servers probe their peers, and keep comparing their replicas.
    pub probes_peers: bool,
    /// A planted bug in dropping a copy.
    pub drop_bug: Option<DropBug>,
    /// The most bytes of unfinished writes at an origin.
    pub buffer_bytes_max: u64,
    /// How long nothing must have moved before lost messages are said again.
    pub repair_after: Duration,
    /// How long a join may make no progress before it starts again.
    pub join_timeout: Duration,
    /// An answer to a server that catches up holds about so many bytes of objects.
    pub part_bytes: usize,
    /// The most keys or requests in such an answer.
    pub part_entries: usize,
    /// Results remembered per star.
    pub sessions_max: usize,
    /// Whether they keep journals on disk.
    pub is_durable: bool,
    /// Whether values are only on their disks until they are asked for.
    pub values_on_disk: bool,
    /// Whether keys are only on their disks until they are asked for.
    pub keys_on_disk: bool,
    /// A planted bug of the waits for such keys.
    pub index_bug: Option<IndexBug>,
    /// The settings of the option `--objects`.
    pub objects: Option<ObjectSettings>,
    /// A planted bug of chunks or expiry.
    pub object_bug: Option<ObjectBug>,
    /// With `--changes`: the size of each shard's change log.
    pub change_log_bytes: Option<usize>,
    /// A planted bug of watches or feeds.
    pub change_bug: Option<ChangeBug>,
    /// A mistake with the journal, put in on purpose.
    pub journal_bug: Option<JournalBug>,
    /// A planted bug of the merge of snapshots.
    pub merge_bug: Option<MergeBug>,
    /// A mistake put in on purpose.
    pub bug: Option<Bug>,
}

impl StarSettings {
    /// As servers have them by default.
    pub fn served() -> Self {
        let config = NodeConfig::new(ServerId(0), "", Incarnation(1), 1);
        Self {
            piece_bytes: config.piece_bytes,
            small_value_bytes_max: config.small_value_bytes_max,
            chain_from_bytes: config.chain_from_bytes,
            link_watch: config.link_watch,
            lap_bytes: None,
            catch_up_bug: None,
            recovery_bug: None,
            drop_policy: None,
            probes_peers: false,
            drop_bug: None,
            buffer_bytes_max: config.buffer_bytes_max,
            repair_after: config.repair_after,
            join_timeout: config.join_timeout,
            part_bytes: config.part_bytes,
            part_entries: config.part_entries,
            sessions_max: config.sessions_max,
            is_durable: config.is_durable,
            values_on_disk: false,
            keys_on_disk: false,
            index_bug: None,
            objects: None,
            object_bug: None,
            change_log_bytes: None,
            change_bug: None,
            journal_bug: None,
            merge_bug: None,
            bug: None,
        }
    }

    /// Settings drawn at random, small enough that a short run meets every limit.
    pub fn random(random: &mut Random) -> Self {
        Self {
            small_value_bytes_max: *random.pick(&[0, 32, 4 << 10, 4 << 10]),
            piece_bytes: random.between(16, 128) as usize,
            chain_from_bytes: *random.pick(&[0, 32, 96, usize::MAX]),
            link_watch: LinkWatch::default(),
            lap_bytes: None,
            catch_up_bug: None,
            recovery_bug: None,
            drop_policy: None,
            probes_peers: false,
            drop_bug: None,
            buffer_bytes_max: *random.pick(&[600, 3_000, 1 << 20, 1 << 20]),
            repair_after: Duration::from_millis(random.between(40, 200)),
            join_timeout: Self::served().join_timeout,
            part_bytes: *random.pick(&[1, 64, 1_000, 256 << 10]),
            part_entries: random.between(1, 8) as usize,
            sessions_max: *random.pick(&[SESSIONS_FEW, 1 << 16, 1 << 16, 1 << 16]),
            is_durable: false,
            values_on_disk: false,
            keys_on_disk: false,
            index_bug: None,
            objects: None,
            object_bug: None,
            change_log_bytes: None,
            change_bug: None,
            journal_bug: None,
            merge_bug: None,
            bug: None,
        }
    }

    /// The same, with servers that look for slow links however little is sent, believe in them soon, and try them again soon.
    #[must_use]
    pub fn with_link_watch(mut self, random: &mut Random) -> Self {
        self.link_watch = LinkWatch {
            from_bytes: 1,
            every: Duration::from_millis(20),
            late_by: Duration::from_millis(random.between(1, 10)),
            late_times: random.between(1, 3) as u32,
            avoided_for: Duration::from_millis(random.between(50, 1_000)),
        };
        self
    }

    /// The same, with so slow interfaces that all batches take a lap, or that few writes in flight suffice for that.
    #[must_use]
    pub fn with_laps(mut self, random: &mut Random) -> Self {
        self.lap_bytes = Some(*random.pick(&[0, 100, 200]));
        self
    }
}

/// Tells a new server what its driver would measure. From now on, it gets no key for which it has not waited.
fn with_load(mut node: StarNode<MemoryStore>, settings: &StarSettings) -> StarNode<MemoryStore> {
    node.store().hide_cold_keys(true);
    let round_trips = (0..16).map(|id| (ServerId(id), Duration::from_secs(1))).collect();
    let load = Load { round_trips, send_bytes_per_second: settings.lap_bytes };
    node.observe_load(&load);
    node
}

fn store(settings: &StarSettings, identity: &Identity) -> MemoryStore {
    let capacity_bytes = if settings.objects.is_some() { OBJECTS_CAPACITY_BYTES } else { CAPACITY_BYTES };
    let store = MemoryStore::new(identity.stars, capacity_bytes);
    let store = if settings.keys_on_disk { store.with_keys_on_disk() } else { store };
    if settings.values_on_disk { store.with_values_on_disk() } else { store }
}

fn config(settings: &StarSettings, identity: &Identity) -> NodeConfig {
    let mut config = NodeConfig {
        piece_bytes: settings.piece_bytes,
        small_value_bytes_max: settings.small_value_bytes_max,
        chain_from_bytes: settings.chain_from_bytes,
        link_watch: settings.link_watch,
        catch_up_bug: settings.catch_up_bug,
        recovery_bug: settings.recovery_bug,
        drop_policy: settings.drop_policy,
        probes_peers: settings.probes_peers,
        drop_bug: settings.drop_bug,
        buffer_bytes_max: settings.buffer_bytes_max,
        repair_after: settings.repair_after,
        join_timeout: settings.join_timeout,
        part_bytes: settings.part_bytes,
        part_entries: settings.part_entries,
        sessions_max: settings.sessions_max,
        is_durable: settings.is_durable,
        requires_kept_objects: true,
        journal_bug: settings.journal_bug,
        merge_bug: settings.merge_bug,
        object_bug: settings.object_bug,
        index_bug: settings.index_bug,
        change_bug: settings.change_bug,
        bug: settings.bug,
        ..NodeConfig::new(identity.id, identity.name.clone(), identity.incarnation, identity.stars)
    };
    if settings.probes_peers {
        config.scrub_period = Duration::from_millis(500);
    }
    config.change_log_bytes = settings.change_log_bytes.unwrap_or(config.change_log_bytes);
    if let Some(objects) = settings.objects {
        config.value_bytes_max = OBJECT_BYTES_MAX as usize;
        config.hold_ttl = Duration::from_nanos(objects.hold_ttl);
        config.garbage_delay = Duration::from_nanos(objects.garbage_delay);
    }
    config
}

impl Subject for StarNode<MemoryStore> {
    type Settings = StarSettings;

    fn start(settings: &StarSettings, identity: &Identity) -> Self {
        with_load(Self::new(config(settings, identity), store(settings, identity)), settings)
    }

    fn start_warm(settings: &StarSettings, identity: &Identity, before: Self) -> Self {
        with_load(Self::new(config(settings, identity), before.into_store().after_crash()), settings)
    }

    fn recover(
        now: Time,
        settings: &StarSettings,
        identity: &Identity,
        snapshots: &[Snapshot],
        log: &[Option<Vec<u8>>],
        lacks_end: bool,
    ) -> Option<(Self, JournalFacts)> {
        let mut store = store(settings, identity);
        snapshots.iter().for_each(|snapshot| store.restore(snapshot));
        let (states, log) = (snapshots.iter().map(|snapshot| &*snapshot.state), log.iter().map(Option::as_deref));
        let (node, found) =
            Self::try_recover(now, config(settings, identity), store, states, log).expect("its own records");
        // The server would repair that unnoticed. Planted bugs of journals have checks of their own.
        assert!(!node.lacks_kept_objects() || settings.journal_bug.is_some(), "the journal lacks a kept object");
        let Recovered { runs, cluster, lineage, logs } = found;
        Some((with_load(node, settings), JournalFacts { runs, cluster, lacks_end, lineage, logs }))
    }

    fn add_damaged(&mut self, DamagedSnapshot { snapshot, hole, is_in_log }: &DamagedSnapshot) {
        let objects = snapshot.objects.iter().map(|(key, encoding, version, value)| {
            let object = match Trailer::split_plain(value).filter(|_| encoding.plain().is_none()) {
                Some((data, plain, time)) => SnapshotObject::inline(key.clone(), *version, plain.into(), data)
                    .with_time(Modified::from_bytes(time)),
                None => SnapshotObject::inline(key.clone(), *version, *encoding, value),
            };
            SnapshotPart::Object(if hole.has_marks { object.scanned() } else { object })
        });
        let mut parts: Vec<_> = objects.collect();
        let first = if hole.covers_state { 0 } else { hole.first % parts.len().max(1) };
        parts.splice(first..parts.len().min(first + hole.objects), [SnapshotPart::Hole]);
        let state = (!hole.covers_state).then_some(&snapshot.state[..]);
        self.add_damaged_snapshot(snapshot.star, state, *is_in_log, parts).expect("no value is referenced");
    }

    fn shown(message: &Self::Message) -> String {
        star_protocol::format_message(message)
    }

    fn want_snapshot(&mut self, star: StarId) {
        self.store_mut().want_snapshot(star);
    }

    fn take_snapshots(&mut self) -> Vec<Snapshot> {
        self.store_mut().take_snapshots()
    }

    fn take_written(&mut self) -> Vec<(u64, Vec<u8>)> {
        self.store_mut().take_written()
    }

    fn take_settled(&mut self) -> bool {
        self.store_mut().take_settled()
    }

    fn take_checkpoint(&mut self) -> Option<(u64, Vec<u8>)> {
        self.store_mut().take_checkpoint()
    }

    fn now_synced(&mut self, batch: u64, snapshots: &[StarId]) {
        self.store_mut().now_synced(batch);
        snapshots.iter().for_each(|star| self.store_mut().finish_requested_snapshot(*star));
    }

    fn logs_repaired(&self) -> u64 {
        self.counters().logs_repaired
    }

    fn claims(&self) -> Vec<Claim> {
        Self::claims(self)
    }

    fn cluster(state: Arc<ClusterState>) -> Control {
        Control::Cluster(state)
    }

    fn lease(until: Time) -> Control {
        Control::Lease { until }
    }

    fn may_advance(&self) -> Vec<(StarId, Epoch)> {
        Self::may_advance(self)
    }

    fn stalled_joins(&self) -> Vec<(StarId, Epoch)> {
        StalledJoin::restarts(&Hosted::stalled_joins(self))
    }

    fn settled(&self) -> Option<Vec<(StarId, Epoch)>> {
        Some(Self::settled(self))
    }

    fn offers(&self) -> Option<Vec<Offer>> {
        Some(Self::offers(self))
    }

    fn glance(&self, star: StarId) -> Glance {
        let seen = self.replicas()[usize::from(star.0)].observe(self.config().me);
        Glance {
            epoch: seen.epoch,
            founded: seen.founded,
            resumed: seen.resumed,
            installed: seen.installed,
            serving: seen.serving,
            members: seen.members.iter().copied().collect(),
            ready: seen.ready,
            committed: seen.committed,
            base: seen.base,
        }
    }

    fn stamps(&self, star: StarId, after: Seq, visit: &mut dyn FnMut(Seq, Stamped)) {
        for (seq, stamp) in self.replicas()[usize::from(star.0)].stamps_from(after) {
            let write = u128::from(stamp.write.origin.0) << 64 | u128::from(stamp.write.number);
            visit(seq, Stamped { write, effect: stamp.effect() });
        }
    }

    fn objects(&self, visit: &mut dyn FnMut(&Key, Version, &[u8])) {
        self.store().objects().for_each(|(key, version, value)| visit(key, version, value));
    }

    fn store_changes(&self) -> Option<u64> {
        Some(self.store().changes())
    }

    fn look_up(&self, key: &Key) -> (Option<Version>, bool) {
        self.store().look_up(key)
    }

    fn remembered(&self, star: StarId) -> u64 {
        let mut bytes = Vec::new();
        to_postcard(&self.replicas()[usize::from(star.0)].settled_results(), &mut bytes);
        xxh3_64(&bytes)
    }

    fn unfinished(&self) -> Option<String> {
        let me = self.config().me;
        let buffered: Vec<(u16, usize)> = self
            .replicas()
            .iter()
            .map(|replica| replica.observe(me))
            .filter(|seen| seen.buffered > 0)
            .map(|seen| (seen.star.0, seen.buffered))
            .collect();
        let (dirty, unpublished) = (self.store().dirty_keys().count(), self.store().unpublished());
        if self.is_idle() && buffered.is_empty() && dirty == 0 && unpublished == 0 {
            return None;
        }
        let idle = if self.is_idle() { "idle" } else { "not idle" };
        Some(format!(
            "{idle}, buffered (star, writes) {buffered:?}, {dirty} keys dirty, {unpublished} values unpublished"
        ))
    }

    fn check(&self) -> Result<(), String> {
        self.failure().map_or_else(|| Self::check(self), |why| Err(format!("committed on all members: {why}")))
    }

    fn went_around(&self) -> u64 {
        self.counters().went_around
    }

    fn as_star(&self) -> Option<&Self> {
        Some(self)
    }

    fn as_star_mut(&mut self) -> Option<&mut Self> {
        Some(self)
    }

    fn reported_time_ms(message: &Self::Message) -> Option<u64> {
        if let Body::WallClock { unix_ms, .. } = message.body { Some(unix_ms) } else { None }
    }
}
