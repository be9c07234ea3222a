//! What a client knows of a cluster: its servers, and which of them serve which star. It may be old; then servers refuse,
//! and it is asked for anew.

use std::{pin::Pin, sync::Arc, time::Duration};

use star_core::{
    Clock, ClusterState, Key, ServerRecord, StarId,
    message::{Request, RequestBody, frame::FrameKind},
    network::TcpClient,
};
use tokio::time::timeout;

use crate::{
    Options,
    bulk::Idle,
    health::{Health, PROBE_WITHIN},
    servers::exchange,
};

/// A server as clients see it.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) client: TcpClient,
    /// How it has answered lately. Goes with the address.
    pub(super) health: Arc<Health>,
    /// Its connections for large values.
    pub(super) idle: Arc<Idle>,
    /// The path of its mapped store.
    pub(super) store: Option<String>,
    /// The first server of its machine.
    pub(super) machine: String,
}

impl Server {
    /// Asks for a sign of life, in the background, unless that was done a moment ago.
    pub(super) fn probe(self: &Arc<Self>) {
        if !self.health.claim_probe() {
            return;
        }
        let server = Arc::clone(self);
        tokio::spawn(async move {
            // No object has an empty key: every server refuses this at once, whatever state it is in.
            let question: Request = RequestBody::Get { key: Key::new("") }.into();
            let _ = exchange(&server, FrameKind::Request, &question, PROBE_WITHIN).await;
        });
    }

    /// Waits for an answer as long as the server gives any sign of life. `None`: it has given none for `patience`, and none
    /// for as long again after it was asked for one. The answer may still come.
    pub(super) async fn while_heard<F: Future>(
        self: &Arc<Self>,
        mut asked: Pin<&mut F>,
        patience: Duration,
    ) -> Option<F::Output> {
        let mut since = Clock.now();
        let mut is_probed = false;
        loop {
            if let Ok(answer) = timeout(patience, asked.as_mut()).await {
                return Some(answer);
            }
            if self.health.heard() > since {
                (since, is_probed) = (Clock.now(), false);
            } else if is_probed {
                self.health.note_silence();
                return None;
            } else {
                self.probe();
                is_probed = true;
            }
        }
    }
}

/// Which attempt of an operation it is: the first server it may go to, drawn once, and how many it has asked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) first: usize,
    pub(super) number: usize,
}

/// An address that the program gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Given {
    pub(super) addr: String,
    /// The name of the server that answered there last, if any has.
    pub(super) name: Option<String>,
}

/// The servers, and who serves which star.
#[derive(Debug)]
pub(super) struct Directory {
    /// At least one.
    all: Vec<Arc<Server>>,
    /// Given addresses at which nobody has answered yet. The last that are asked: behind one there may be any server.
    spare: Vec<Arc<Server>>,
    /// For each star the places in `all` of the servers that serve it; no stars at all before the first view.
    serving: Vec<Vec<usize>>,
    /// For each star the place of the server that leads it, if that is known.
    leaders: Vec<Option<usize>>,
    /// Of all views together: grows with each change of any of them.
    epochs: u64,
    /// The document that this was made from.
    pub(super) cluster: Option<ClusterState>,
}

impl Directory {
    /// What the cluster's state says of these servers, or of all that it knows. Servers that were known `before` keep
    /// their connections.
    ///
    /// A server that answered at a given address is talked to there: that works, and the address under which the servers know
    /// each other may not work from here, as behind a port mapping.
    pub(super) fn new(
        given: &[Given],
        cluster: Option<&ClusterState>,
        options: &Options,
        before: &[Arc<Server>],
    ) -> Self {
        let known = cluster.map_or_default(|cluster| cluster.servers.as_slice());
        let machine_of = |name: &str| {
            let record = known.iter().find(|one| one.name == name);
            record.map_or(name, ServerRecord::machine_name).to_owned()
        };
        let server = |name: &str, addr: &str, store: Option<&String>| {
            let same = before.iter().find(|one| one.client.addr() == addr && one.store.as_ref() == store);
            same.filter(|one| one.name == name).cloned().unwrap_or_else(|| {
                let (name, store, machine) = (name.to_owned(), store.cloned(), machine_of(name));
                Arc::new(match before.iter().find(|one| one.client.addr() == addr).map(Arc::as_ref) {
                    Some(known) => Server { name, store, machine, ..known.clone() },
                    None => {
                        let client = TcpClient::new(addr.to_owned(), options.network.clone());
                        Server { name, client, health: Arc::default(), idle: Arc::default(), store, machine }
                    }
                })
            })
        };
        let way_to = |one: &ServerRecord| {
            let at = |given: &&Given| given.name.as_ref() == Some(&one.name);
            // The address that the servers use is as good if it was given too.
            let is_given = given.iter().any(|given| given.addr == one.addr);
            let answered_at = given.iter().find(at).filter(|_| !is_given);
            answered_at.map_or(&one.addr, |given| &given.addr).clone()
        };
        let record = |one: &ServerRecord| server(&one.name, &way_to(one), one.store.as_ref());
        let is_known =
            |given: &Given| known.iter().find(|one| one.addr == given.addr || given.name.as_ref() == Some(&one.name));
        let (mut all, mut spare): (Vec<_>, Vec<_>) = (Vec::new(), Vec::new());
        if known.is_empty() || options.only_given {
            let of_given = |one: &Given| {
                let store = is_known(one).and_then(|known| known.store.as_ref());
                server(is_known(one).map_or(&one.addr, |known| &known.name), &one.addr, store)
            };
            all.extend(given.iter().map(of_given));
        } else {
            all.extend(known.iter().map(record));
            let strange = given.iter().filter(|one| is_known(one).is_none());
            spare.extend(strange.map(|one| server(&one.addr, &one.addr, None)));
        }
        let views = cluster.map_or_default(|cluster| cluster.stars.as_slice());
        let place = |id| {
            let name = &cluster?.server(id)?.name;
            all.iter().position(|one: &Arc<Server>| one.name == *name)
        };
        let serving = views.iter().map(|view| view.serving().filter_map(place).collect()).collect();
        let leaders = views.iter().map(|view| view.exists().then(|| place(view.leader)).flatten()).collect();
        let epochs = views.iter().map(|view| view.epoch.0).sum();
        Self { all, spare, serving, leaders, epochs, cluster: cluster.cloned() }
    }

    /// The servers that the cluster has, and then those of which nothing is known but a given address.
    pub(super) fn with_spare(&self) -> impl Iterator<Item = &Arc<Server>> {
        self.all.iter().chain(&self.spare)
    }

    /// The servers, at least one.
    pub(super) fn all(&self) -> &[Arc<Server>] {
        &self.all
    }

    /// Of all views together: grows with each change of any of them.
    pub(super) fn epochs(&self) -> u64 {
        self.epochs
    }

    /// All stars; none if they are not known.
    pub(super) fn stars(&self) -> impl Iterator<Item = StarId> {
        (0..self.serving.len() as u16).map(StarId)
    }

    /// The star of a key, if stars are known.
    pub(super) fn star_of(&self, key: &Key) -> Option<StarId> {
        (!self.serving.is_empty()).then(|| key.star(self.serving.len() as u16))
    }

    /// The server to ask: those that serve the star, as far as is known, one after
    /// another; then all, since what is known may be old; and so on. Servers that do not answer are passed over, unless none does.
    pub(super) fn choose(&self, star: Option<StarId>, attempt: Attempt) -> &Arc<Server> {
        let first = self.in_turn(star, attempt);
        if !first.health.is_silent() {
            return first;
        }
        let turns = 1..=self.serving_any(star).len() + self.all.len();
        let others = turns.map(|skip| self.in_turn(star, Attempt { number: attempt.number + skip, ..attempt }));
        others.chain(&self.spare).find(|server| !server.health.is_silent()).unwrap_or_else(|| {
            // Whoever is silent may be back, wherever that is.
            let all = self.all.len() + self.spare.len();
            self.with_spare().nth(attempt.first.wrapping_add(attempt.number) % all).unwrap_or(first)
        })
    }

    fn in_turn(&self, star: Option<StarId>, attempt: Attempt) -> &Arc<Server> {
        let serving = self.serving_any(star);
        let round = attempt.number % (serving.len() + self.all.len());
        let place = attempt.first.wrapping_add(round);
        if round < serving.len() {
            &self.all[serving[place % serving.len()]]
        } else {
            &self.all[place % self.all.len()]
        }
    }

    /// Splits stars among servers that serve them, among as few as is simple to find. `tried`: the addresses of servers that
    /// are to be left out where others serve the same.
    pub(super) fn cover(
        &self,
        stars: &[StarId],
        tried: &[String],
        attempt: Attempt,
    ) -> Vec<(Arc<Server>, Vec<StarId>)> {
        let count = self.all.len();
        let was_tried = |server: &Server| tried.iter().any(|addr| addr == server.client.addr());
        let fresh = |place: usize| !was_tried(&self.all[place]) && !self.all[place].health.is_silent();
        let mut open = stars.to_vec();
        let mut groups = Vec::new();
        while !open.is_empty() {
            let share = |place: usize| open.iter().filter(|star| self.serving(**star).contains(&place)).count();
            let places = (0..count).map(|turn| (attempt.first.wrapping_add(attempt.number) + turn) % count);
            // The first of those with the greatest share; `max_by_key` would take the last.
            let best =
                places.filter(|place| fresh(*place)).map(|place| (share(place), place)).rev().max_by_key(|one| one.0);
            let Some((1.., place)) = best else {
                // Nobody who was not tried is known to serve the rest: whoever comes next may know better.
                let server = self.choose(open.first().copied(), attempt);
                groups.push((Arc::clone(server), open));
                break;
            };
            let (group, rest) = open.into_iter().partition(|star| self.serving(*star).contains(&place));
            groups.push((Arc::clone(&self.all[place]), group));
            open = rest;
        }
        groups
    }

    fn serving_any(&self, star: Option<StarId>) -> &[usize] {
        star.map_or_default(|star| self.serving(star))
    }

    /// Returns the leader of a shard, if the client knows and may use it.
    pub(super) fn leader(&self, star: StarId) -> Option<&Arc<Server>> {
        self.all.get((*self.leaders.get(usize::from(star.0))?)?)
    }

    /// Returns the members that serve a shard.
    pub(super) fn members(&self, star: StarId) -> impl Iterator<Item = &Arc<Server>> {
        self.serving(star).iter().map(|place| &self.all[*place])
    }

    fn serving(&self, star: StarId) -> &[usize] {
        self.serving.get(usize::from(star.0)).map_or_default(Vec::as_slice)
    }

    /// Asks servers that are left out whether they answer again.
    pub(super) fn look_after_silent(&self) {
        for server in self.with_spare().filter(|server| server.health.is_silent()) {
            server.probe();
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use star_core::{Epoch, ServerId, View};

    use super::*;

    pub(crate) fn directory(servers: u16, serving: &[&[u16]]) -> Directory {
        Directory::new(&[], Some(&cluster(servers, serving)), &Options::default(), &[])
    }

    /// Servers a, b, c …, and for each star who serves it.
    fn cluster(servers: u16, serving: &[&[u16]]) -> ClusterState {
        let record = |id: u16| ServerRecord {
            id: ServerId(id),
            name: char::from(b'a' + id as u8).to_string(),
            addr: format!("127.0.0.1:{}", 7000 + id),
            ..ServerRecord::default()
        };
        let view = |members: &&[u16]| View {
            epoch: Epoch(1),
            members: members.iter().copied().map(ServerId).collect(),
            leader: ServerId(members.last().copied().unwrap_or(0)),
            ..View::default()
        };
        ClusterState {
            servers: (0..servers).map(record).collect(),
            stars: serving.iter().map(view).collect(),
            ..ClusterState::default()
        }
    }

    fn at(first: usize, number: usize) -> Attempt {
        Attempt { first, number }
    }

    fn groups(directory: &Directory, stars: &[u16], tried: &[&str], attempt: Attempt) -> Vec<(String, Vec<u16>)> {
        let stars: Vec<_> = stars.iter().copied().map(StarId).collect();
        let addr = |name: &&str| directory.all.iter().find(|one| one.name == **name).unwrap().client.addr().to_owned();
        let tried: Vec<String> = tried.iter().map(addr).collect();
        let cover = directory.cover(&stars, &tried, attempt);
        cover.into_iter().map(|(one, stars)| (one.name.clone(), stars.iter().map(|star| star.0).collect())).collect()
    }

    #[test]
    fn a_star_is_asked_for_where_it_is_served_and_then_everywhere() {
        let directory = directory(4, &[&[1, 3], &[0, 2]]);
        let names = |first| -> String {
            (0..6).map(|number| directory.choose(Some(StarId(0)), at(first, number)).name.as_str()).collect()
        };
        assert_eq!(names(0), "bdcdab", "first b and d, then each of all");
        assert_eq!(names(usize::MAX)[..1], *"d", "however large the number drawn is");
        assert_eq!(directory.choose(None, at(2, 0)).name, "c", "without a star any will do");
    }

    #[test]
    fn silent_servers_are_passed_over_unless_all_are() {
        let directory = directory(4, &[&[1, 3], &[0, 2]]);
        let names =
            || (0..6).map(|number| directory.choose(Some(StarId(0)), at(0, number)).name.as_str()).collect::<String>();
        directory.all[1].health.note_silence();
        assert_eq!(names(), "ddcdad", "b is never asked");
        assert_eq!(groups(&directory, &[0, 1], &[], at(0, 0)), [("a".to_owned(), vec![1]), ("d".to_owned(), vec![0])]);
        directory.all.iter().for_each(|server| server.health.note_silence());
        assert!("abcd".chars().all(|name| names().contains(name)), "any may be back");
        directory.all[2].health.note_answer(star_core::Time::ZERO);
        assert_eq!(names(), "cccccc");
    }

    #[test]
    fn a_server_is_talked_to_where_it_answered() {
        let cluster = cluster(3, &[&[0, 1, 2]]);
        let given = |addr: &str, name: Option<&str>| Given { addr: addr.to_owned(), name: name.map(str::to_owned) };
        let given = [given("mapped:1", Some("b")), given("mapped:2", None), given("127.0.0.1:7002", None)];
        let directory = Directory::new(&given, Some(&cluster), &Options::default(), &[]);
        let addrs: Vec<&str> = directory.with_spare().map(|one| one.client.addr()).collect();
        assert_eq!(addrs, ["127.0.0.1:7000", "mapped:1", "127.0.0.1:7002", "mapped:2"]);
        directory.all.iter().for_each(|server| server.health.note_silence());
        assert_eq!(directory.choose(Some(StarId(0)), at(0, 0)).client.addr(), "mapped:2");
        let only_given = Options { only_given: true, ..Options::default() };
        let directory = Directory::new(&given, Some(&cluster), &only_given, &[]);
        let names: Vec<&str> = directory.with_spare().map(|one| one.name.as_str()).collect();
        assert_eq!(names, ["b", "mapped:2", "c"]);
    }

    #[test]
    fn one_server_that_serves_all_stars_is_enough() {
        let directory = directory(3, &[&[0, 1, 2], &[0, 1, 2], &[0, 2, 1]]);
        for (first, name) in [(0, "a"), (1, "b"), (5, "c")] {
            assert_eq!(groups(&directory, &[0, 1, 2], &[], at(first, 0)), [(name.to_owned(), vec![0, 1, 2])]);
        }
    }

    #[test]
    fn every_star_is_in_one_group_at_a_server_that_serves_it() {
        let serving: [&[u16]; 8] =
            [&[0, 1, 2], &[1, 2, 3], &[2, 3, 4], &[3, 4, 0], &[4, 0, 1], &[0, 2, 4], &[1, 3, 0], &[2, 4, 1]];
        let directory = directory(5, &serving);
        for first in 0..10 {
            for tried in [&[][..], &["a"], &["b", "d"]] {
                let groups = groups(&directory, &[0, 1, 2, 3, 4, 5, 6, 7], tried, at(first, 0));
                let mut seen: Vec<u16> = groups.iter().flat_map(|(_, stars)| stars.clone()).collect();
                seen.sort_unstable();
                assert_eq!(seen, [0, 1, 2, 3, 4, 5, 6, 7], "{groups:?}");
                for (name, stars) in groups {
                    let place = u16::from(name.as_bytes()[0] - b'a');
                    assert!(stars.iter().all(|star| serving[usize::from(*star)].contains(&place)));
                    assert!(!tried.contains(&name.as_str()));
                }
            }
        }
    }

    #[test]
    fn a_star_whose_servers_were_all_tried_is_asked_for_at_them_again_and_elsewhere() {
        let directory = directory(3, &[&[0, 1]]);
        let name = |number| groups(&directory, &[0], &["a", "b"], at(0, number))[0].0.clone();
        assert_eq!((0..5).map(name).collect::<String>(), "abcab");
        assert_eq!(groups(&directory, &[0], &["a"], at(0, 0)), [("b".to_owned(), vec![0])]);
    }
}
