//! What must hold between the servers at every moment, one property per file.
//!
//! After each turn the server that took it is looked at. What costs more is looked at when what a server has committed
//! has moved, which is when it can break.
//!
//! The few keys of a world are told apart by their hashes, and stars are numbered as bits: a world has at most 64.

mod agreement;
mod buffer_drains;
mod clean_is_latest;
mod committed_everywhere;
mod exactly_once;
pub(crate) mod lease_exclusion;
pub(crate) mod one_foundation;
mod renumbered;
mod two_copies;
mod version_monotone;

use star_core::{
    collections::{Map, Set},
    ids::{Epoch, Seq, ServerId, StarId, Version},
    key::Key,
};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::renumbered::FirstVersions;
use crate::{
    history::Record,
    subject::{Glance, Subject},
    world::{Book, Foundations, Server},
};

/// All invariants, with what each remembers.
#[derive(Debug)]
pub(crate) struct Checks {
    stars: u16,
    /// What each server had committed of each star when it was last looked at, and in which foundation.
    committed: Vec<Vec<(Epoch, Seq)>>,
    /// By star: the foundation in which the server is that is being looked at.
    founded: Vec<Epoch>,
    clean_is_latest: clean_is_latest::CleanIsLatest,
    agreement: agreement::Agreement,
    version_monotone: version_monotone::VersionMonotone,
    exactly_once: exactly_once::ExactlyOnce,
    pub(crate) two_copies: two_copies::TwoCopies,
    /// `None` in a run without disasters.
    renumbered: Option<renumbered::Renumbered>,
    /// By server and star: the epoch of the latest resumption that it knew when it last committed.
    resumed: Map<(ServerId, StarId), Epoch>,
    /// The copies that have applied uncommitted writes before a scan, which has yet to replace them.
    mixed: Set<(ServerId, StarId)>,
    /// What had been promised when the files of ended lives were looked at.
    promises: u64,
    /// Copies from before this epoch may have writes that a disaster has lost.
    history_from: Epoch,
}

/// The world as the invariants see it.
pub(crate) struct Scene<'a, S: Subject> {
    pub(crate) servers: &'a [Server<S>],
    pub(crate) book: &'a Book,
    pub(crate) now: u64,
    pub(crate) stars: u16,
}

impl<S: Subject> Scene<'_, S> {
    /// A server that runs.
    pub(crate) fn node(&self, server: ServerId) -> Option<&S> {
        self.servers.get(usize::from(server.0))?.node.as_ref()
    }

    /// Whether a server may answer reads as far as its lease goes.
    pub(crate) fn holds_lease(&self, server: ServerId) -> bool {
        self.servers[usize::from(server.0)].holds_lease(self.now)
    }
}

/// A committed object of one server.
pub(crate) struct Seen<'a> {
    pub(crate) server: ServerId,
    /// In which foundation of the key's star the server is.
    pub(crate) founded: Epoch,
    pub(crate) key: &'a Key,
    pub(crate) version: Version,
    pub(crate) value: &'a [u8],
    /// XXH3 of the value.
    pub(crate) hash: u64,
    /// Whether a client that asks now is told of it without waiting.
    pub(crate) readable: bool,
}

impl Checks {
    pub(crate) fn new(stars: u16, has_disasters: bool) -> Self {
        Self {
            stars,
            committed: Vec::new(),
            founded: vec![Epoch(0); usize::from(stars)],
            clean_is_latest: clean_is_latest::CleanIsLatest::default(),
            agreement: agreement::Agreement::new(stars),
            version_monotone: version_monotone::VersionMonotone::default(),
            exactly_once: exactly_once::ExactlyOnce::default(),
            two_copies: two_copies::TwoCopies::default(),
            renumbered: has_disasters.then(renumbered::Renumbered::default),
            resumed: Map::default(),
            mixed: Set::default(),
            promises: 0,
            history_from: Epoch(0),
        }
    }

    /// A server starts anew: what its life before held says nothing about this one.
    pub(crate) fn forget(&mut self, server: ServerId) {
        let at = usize::from(server.0);
        if self.committed.len() <= at {
            self.committed.resize(at + 1, Vec::new());
        }
        self.committed[at] = vec![(Epoch(0), Seq(0)); usize::from(self.stars)];
        self.version_monotone.forget(server);
        self.clean_is_latest.forget(server);
        self.agreement.forget(server);
    }

    /// Forgets the order of writes, because all stars resume from older copies in `epoch` or later. All servers must be down.
    pub(crate) fn forget_history_before(&mut self, epoch: Epoch) {
        (self.agreement, self.history_from) = (agreement::Agreement::new(self.stars), epoch);
        self.exactly_once = exactly_once::ExactlyOnce::default();
    }

    /// Returns the first versions of renumbered writes, if the run has disasters.
    pub(crate) fn first_versions(&self) -> Option<&FirstVersions> {
        self.renumbered.as_ref().map(|renumbered| &renumbered.first)
    }

    /// Returns an operation with the versions that its writes had before any disaster.
    pub(crate) fn with_first_versions<'a>(&self, record: Record<'a>) -> Record<'a> {
        match &self.renumbered {
            Some(renumbered) => renumbered.first.translate(record),
            None => record,
        }
    }

    /// The highest seq that any server has committed in a foundation of a star.
    pub(crate) fn committed(&self, star: StarId, founded: Epoch) -> Seq {
        self.agreement.committed(star, founded)
    }

    /// A server has taken a turn.
    pub(crate) fn after_turn<S: Subject>(
        &mut self,
        servers: &[Server<S>],
        book: &Book,
        foundations: &Foundations,
        now: u64,
        server: ServerId,
    ) -> Result<(), String> {
        let scene = Scene { servers, book, now, stars: self.stars };
        let Some(node) = scene.node(server) else { return Ok(()) };
        node.check().map_err(|what| format!("server {server}: {what}"))?;
        // `agreement` finds real differences first.
        if node.as_star().is_some_and(|star| star.counters().replica_differences > 0) {
            return Err(format!("a scrub finds no difference between equal replicas: server {server} has found one"));
        }
        let (mut serving, mut moved, mut unknown, mut resuming) = (0, 0, 0, 0);
        for star in (0..self.stars).map(StarId) {
            let glance: Glance = node.glance(star);
            if glance.founded.max(glance.resumed) < self.history_from && !glance.serving {
                unknown |= 1 << star.0;
                continue;
            }
            let last = &mut self.committed[usize::from(server.0)][usize::from(star.0)];
            let before = if last.0 == glance.founded { last.1 } else { Seq(0) };
            // A server that does not serve may have to begin anew with nothing.
            if glance.committed < before && glance.serving {
                return Err(format!(
                    "server {server}, shard {star}: committed fell from {before} to {}",
                    glance.committed
                ));
            }
            let star_moved = glance.committed > before;
            *last = (glance.founded, glance.committed);
            self.founded[usize::from(star.0)] = glance.founded;
            // What a server that begins to catch up holds may be of a foundation before.
            unknown |= u64::from(glance.committed == Seq(0) && foundations.latest_place(star) > 0) << star.0;
            unknown |= u64::from(self.is_mixed(node, (server, star), &glance)) << star.0;
            self.agreement.stamps(node, server, star, &glance)?;
            self.agreement.note(server, star, &glance);
            if scene.holds_lease(server) {
                let committed = self.agreement.committed(star, glance.founded);
                committed_everywhere::check_reader(server, star, &glance, committed)?;
                if glance.serving && glance.founded > Epoch(0) {
                    one_foundation::check_reader(server, star, glance.founded, foundations.latest(star))?;
                }
            }
            serving |= u64::from(glance.serving) << star.0;
            if star_moved {
                moved |= 1 << star.0;
                if self.renumbered.is_some()
                    && self.resumed.insert((server, star), glance.resumed) < Some(glance.resumed)
                {
                    resuming |= 1 << star.0;
                }
                committed_everywhere::check(&scene, server, star, &glance)?;
            }
        }
        if moved != 0 {
            self.look_at_objects(node, server, [serving, moved, unknown, resuming])?;
        }
        if self.promises != book.promises() {
            self.promises = book.promises();
            clean_is_latest::check_ghosts(&scene)?;
        }
        self.clean_is_latest.check(&scene, server, serving)
    }

    /// Returns whether a learner's objects may be of writes that a view change has dropped, because it has kept a second copy.
    fn is_mixed(&mut self, node: &impl Subject, copy: (ServerId, StarId), glance: &Glance) -> bool {
        if glance.serving || glance.ready > Seq(0) {
            self.mixed.remove(&copy);
        } else if node.as_star().is_some_and(|node| node.replicas()[usize::from(copy.1.0)].last_kept() > Seq(0)) {
            self.mixed.insert(copy);
        }
        self.mixed.contains(&copy)
    }

    /// Nothing moves any more.
    pub(crate) fn at_end<S: Subject>(&self, servers: &[Server<S>], book: &Book, now: u64) -> Result<(), String> {
        let scene = Scene { servers, book, now, stars: self.stars };
        for server in (0..servers.len() as u16).map(ServerId) {
            clean_is_latest::check(&scene, server)?;
        }
        Ok(())
    }

    /// Whether nothing is left over anywhere; the error says what is.
    pub(crate) fn at_rest<S: Subject>(&self, servers: &[Server<S>], book: &Book, now: u64) -> Result<(), String> {
        let scene = Scene { servers, book, now, stars: self.stars };
        (0..servers.len() as u16).map(ServerId).try_for_each(|server| buffer_drains::check(&scene, server))
    }

    /// Looks at all committed objects of a server that has committed something in the stars of `moved`; the stars that
    /// it serves are those of `serving`; of those of `unknown` its objects say nothing; those of `resuming` have just resumed;
    /// all as bits.
    fn look_at_objects<S: Subject>(
        &mut self,
        node: &S,
        server: ServerId,
        [serving, moved, unknown, resuming]: [u64; 4],
    ) -> Result<(), String> {
        let mut result = Ok(());
        self.agreement.begin_objects();
        node.objects(&mut |key, version, value| {
            let star = key.star(self.stars);
            if result.is_ok() && unknown >> star.0 & 1 == 0 {
                let founded = self.founded[usize::from(star.0)];
                let hash = xxh3_64(value);
                let readable = serving >> star.0 & 1 == 1 && !node.look_up(key).1;
                let seen = Seen { server, founded, key, version, value, hash, readable };
                let is_resuming = resuming >> star.0 & 1 == 1;
                let first =
                    self.renumbered.as_mut().map_or(version, |renumbered| renumbered.observe(&seen, is_resuming));
                let write = Seen { version: first, ..seen };
                self.agreement.add_object(&write, star);
                result = self.version_monotone.check(&seen).and_then(|()| self.exactly_once.check(&write));
            }
        });
        result?;
        (0..self.stars).filter(|star| moved >> star & 1 == 1).map(StarId).try_for_each(|star| {
            let glance = node.glance(star);
            self.agreement.end_objects(server, star, &glance, || node.remembered(star))
        })
    }
}
