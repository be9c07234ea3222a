//! Catch-up ends under any write load. The clients here write as fast as the leader permits, and far faster than the learner can copy.

use std::{cell::Cell, collections::VecDeque, rc::Rc};

use star::protocol::{Body, Message, NodeConfig, message::Since};

use star_core::{
    ids::{ServerId, Version},
    key::Key,
    message::ResponseBody,
    protocol::{Hosted, Input, TICK_MS},
    store::{Commit, Encoding, MemoryStore, prelude::*},
};

use crate::support::{Net, Node, is_commit};

const LEARNER: u16 = 2;
const OBJECTS: u64 = 200;
const PART_BYTES: usize = 256;
const SMALL: usize = 10;
const LARGE: usize = PART_BYTES + 1;
/// The number of writes that the clients keep in flight.
const IN_FLIGHT: u64 = 16;
/// The simulated time in which every catch-up here must end.
const DEADLINE_MS: u64 = 20_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Load {
    Overwrite,
    /// New keys in ascending order, in the middle of the old ones.
    Append,
    /// Like `Append`, but each key is deleted soon after.
    Queue,
}

/// Two members and a learner. A message to or from the learner takes a millisecond, and other messages take no time.
struct Cluster {
    net: Net,
    load: Load,
    value_bytes: usize,
    /// The most writes that start in a millisecond.
    writes_per_ms: u64,
    delayed: VecDeque<(u16, u16, Message)>,
    ms: u64,
    started: u64,
    answered: u64,
}

impl Cluster {
    fn new(load: Load, value_bytes: usize, copy_bytes_per_second: u64) -> Self {
        let mut net = Net::new(3, 1, 1 << 30);
        for node in &mut net.nodes {
            let part_entries = 4;
            let part_bytes = PART_BYTES;
            let sessions_max = 8;
            let config =
                NodeConfig { part_entries, part_bytes, sessions_max, copy_bytes_per_second, ..node.config().clone() };
            *node = Node::new(config, MemoryStore::new(1, 1 << 30));
        }
        net.view(0, &[0, 1], 0, &[], &[]);
        net.tell_all();
        net.run();
        for number in 0..OBJECTS {
            net.set(0, 0, &old_key(number), vec![0; value_bytes], &format!("old {number}"));
            net.run();
        }
        assert_eq!(net.answers.drain(..).count() as u64, OBJECTS);
        net.view(0, &[0, 1], 0, &[], &[LEARNER]);
        net.tell_all();
        let delayed = VecDeque::new();
        let mut cluster = Self { net, load, value_bytes, writes_per_ms: 0, delayed, ms: 0, started: 0, answered: 0 };
        // The members install the view before the first write.
        cluster.run_one_ms();
        Self { writes_per_ms: IN_FLIGHT, ..cluster }
    }

    fn write(&mut self) {
        let number = self.started;
        self.started += 1;
        let origin = (number % 2) as u16;
        let key = match self.load {
            Load::Queue if number % 2 == 1 && number > 100 => {
                return self.net.delete(origin, number, &format!("m{:08}", number - 101));
            }
            Load::Append | Load::Queue => format!("m{number:08}"),
            Load::Overwrite => old_key(number * 37 % OBJECTS),
        };
        self.net.set(origin, number, &key, vec![number as u8; self.value_bytes], &format!("new {number}"));
    }

    fn run_one_ms(&mut self) {
        for _ in 0..self.writes_per_ms.min(IN_FLIGHT - (self.started - self.answered)) {
            self.write();
        }
        for (from, to, message) in std::mem::take(&mut self.delayed) {
            self.net.step(to, Input::Message { from: ServerId(from), message });
        }
        while let Some((from, to, message)) = self.net.wire.pop_front() {
            if from == LEARNER || to == LEARNER {
                self.delayed.push_back((from, to, message));
            } else {
                self.net.step(to, Input::Message { from: ServerId(from), message });
            }
        }
        for (_, answer, _) in self.net.answers.drain(..) {
            assert!(matches!(answer, ResponseBody::Written { .. }), "{answer:?}");
            self.answered += 1;
        }
        self.ms += 1;
        self.net.now += 1_000_000;
        if self.ms.is_multiple_of(TICK_MS) {
            (0..3).for_each(|id| self.net.step(id, Input::Tick));
        }
    }

    /// Runs until the condition holds. Returns the longest time in which no write was answered, in milliseconds.
    #[track_caller]
    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> u64 {
        let mut answered_at = self.ms;
        let mut longest = 0;
        while !is_done(self) {
            assert!(self.ms < DEADLINE_MS, "no end with {:?} and values of {} bytes", self.load, self.value_bytes);
            let before = self.answered;
            self.run_one_ms();
            longest = longest.max(self.ms - answered_at);
            if self.answered > before {
                answered_at = self.ms;
            }
        }
        longest
    }

    fn may_advance(&self) -> bool {
        !self.net.nodes[usize::from(LEARNER)].may_advance().is_empty()
    }

    fn writes_delayed(&self) -> u64 {
        self.net.nodes[0].counters().writes_delayed
    }

    /// Counts the messages for which `counts(from, body)` holds.
    fn count(&mut self, counts: impl Fn(u16, &Body) -> bool + 'static) -> Rc<Cell<u64>> {
        let count = Rc::new(Cell::new(0));
        let counter = Rc::clone(&count);
        self.net.loses = Box::new(move |from, _, message| {
            counter.set(counter.get() + u64::from(counts(from, &message.body)));
            false
        });
        count
    }

    /// Makes the learner a member under the same load, and compares it with the leader.
    fn join(mut self) {
        for joining in [&[LEARNER][..], &[]] {
            self.run_until(Self::may_advance);
            self.net.view(0, &[0, 1, LEARNER], 0, joining, &[]);
            self.net.tell_all();
        }
        self.writes_per_ms = 0;
        self.run_until(|cluster| cluster.answered == cluster.started && cluster.net.nodes.iter().all(Node::is_idle));
        let leader = &self.net.nodes[0];
        let learner = &self.net.nodes[usize::from(LEARNER)];
        assert!(learner.store().objects().eq(leader.store().objects()), "{:?}: the objects differ", self.load);
        assert_eq!(learner.replicas()[0].settled_results(), leader.replicas()[0].settled_results());
    }
}

fn old_key(number: u64) -> String {
    format!("{}{number:03}", if number < OBJECTS / 2 { "a" } else { "z" })
}

#[test]
fn a_learner_catches_up_in_one_scan_while_writes_continue() {
    for load in [Load::Overwrite, Load::Append, Load::Queue] {
        for value_bytes in [SMALL, LARGE] {
            // With the second rate, the old objects take a second.
            for rate in [0, OBJECTS * value_bytes as u64] {
                let case = format!("{load:?}, {value_bytes} bytes, rate {rate}");
                let mut cluster = Cluster::new(load, value_bytes, rate);
                let too_old = cluster.count(|_, body| matches!(body, Body::TooOld { .. }));
                let longest_pause = cluster.run_until(Cluster::may_advance);
                assert!(cluster.writes_delayed() > 0, "{case}: the load exceeds what the learner can copy");
                assert!(longest_pause <= 50, "{case}: writes paused for {longest_pause} ms");
                assert!(rate == 0 || load == Load::Overwrite || cluster.ms > 900, "{case}: the rate limit holds");
                cluster.join();
                assert_eq!(too_old.get(), 0, "{case}");
            }
        }
    }
}

#[test]
fn a_stalled_learner_does_not_block_writes_and_catches_up_later() {
    let mut cluster = Cluster::new(Load::Overwrite, LARGE, 0);
    cluster.run_until(|cluster| cluster.writes_delayed() > 0);
    cluster.net.loses = Box::new(|_, to, _| to == LEARNER);
    let wanted = cluster.answered + 1000;
    let longest_pause = cluster.run_until(|cluster| cluster.answered >= wanted);
    assert!(longest_pause <= 500 + 2 * TICK_MS, "writes paused for {longest_pause} ms");
    let too_old = cluster.count(|from, body| from == 0 && matches!(body, Body::TooOld { .. }));
    cluster.join();
    assert!(too_old.get() > 0, "the members have not retained all changes");
}

#[test]
fn a_learner_that_keeps_up_delays_no_write() {
    let mut cluster = Cluster::new(Load::Append, SMALL, 500);
    let limits = cluster.count(|_, body| matches!(body, Body::WriteLimit { .. }));
    while !cluster.may_advance() {
        assert!(cluster.ms < DEADLINE_MS, "no end");
        cluster.writes_per_ms = u64::from(cluster.ms.is_multiple_of(10));
        cluster.run_one_ms();
    }
    assert_eq!((cluster.writes_delayed(), limits.get() > 0), (0, true));
    cluster.join();
}

#[test]
fn a_source_without_the_changes_does_not_restart_the_scan() {
    let mut cluster = Cluster::new(Load::Append, SMALL, 0);
    let scans =
        cluster.count(|_, body| matches!(body, Body::CatchUp { since: Since::Objects { after: None, .. }, .. }));
    // Server 1 answers the first request for changes as a member does that has just joined.
    let asks_for_changes = |message: &Message| match message.body {
        Body::CatchUp { ask, since: Since::Writes { .. }, .. } => Some(ask),
        _ => None,
    };
    cluster.run_until(|cluster| cluster.delayed.iter().any(|(.., message)| asks_for_changes(message).is_some()));
    for (from, to, message) in &mut cluster.delayed {
        if let Some(ask) = asks_for_changes(message) {
            assert_eq!(*to, 1);
            *from = 1;
            *to = LEARNER;
            message.body = Body::TooOld { ask };
        }
    }
    cluster.join();
    assert_eq!(scans.get(), 0);
}

#[test]
fn a_learner_whose_store_is_full_of_outdated_objects_catches_up() {
    let mut cluster = Cluster::new(Load::Queue, LARGE, 0);
    let leader = cluster.net.nodes[0].store();
    let mut store = MemoryStore::new(1, 2 * leader.usage().used_bytes);
    let mut put = |key: &Key, version| {
        let place = store.place(key, Encoding::Raw, LARGE).ok()?;
        store.fill(place, 0, &[0; LARGE]);
        store.publish(Commit::new(key, place, version));
        Some(())
    };
    leader.objects().for_each(|(key, version, _)| put(key, version).expect("space"));
    // The scan reaches these only after it has followed new keys.
    let outdated = (0..10_000).map_while(|number| put(&Key::new(format!("b{number}")), Version(1))).count();
    assert!((100..10_000).contains(&outdated), "{outdated}");
    let config = cluster.net.nodes[usize::from(LEARNER)].config().clone();
    cluster.net.nodes[usize::from(LEARNER)] = Node::new(config, store);
    cluster.delayed.clear();
    cluster.net.tell(LEARNER);
    cluster.run_until(|cluster| cluster.net.nodes[usize::from(LEARNER)].counters().no_space > 0);
    cluster.join();
}

#[test]
fn a_joining_member_fetches_an_object_again_that_its_log_has_overwritten() {
    let mut cluster = Cluster::new(Load::Overwrite, SMALL, 0);
    cluster.writes_per_ms = 0;
    cluster.run_until(Cluster::may_advance);
    let mut net = cluster.net;
    let value = |net: &Net| net.nodes[usize::from(LEARNER)].store().get(&Key::new("k")).object.map(|it| it.value[0]);
    net.view(0, &[0, 1], 1, &[], &[LEARNER]);
    net.tell_all();
    net.settle(10);
    // Server 1 commits four writes, and the next leader none. The learner gets one part, which is full after the third.
    let parts = Cell::new(0);
    net.loses = Box::new(move |from, to, message| match message.body {
        Body::CatchUp { .. } => to == 0,
        Body::Changes { .. } => parts.replace(parts.get() + 1) > 0,
        _ => (from, to) == (1, 0) && is_commit(message),
    });
    for (number, key, bytes) in [(1, "k", SMALL), (2, "k", SMALL), (3, "x", LARGE), (4, "y", SMALL)] {
        net.set(1, number, key, vec![number as u8; bytes], &format!("new {number}"));
    }
    net.run();
    for _ in 0..1000 {
        net.tick();
        net.run();
        if value(&net).is_some() {
            break;
        }
    }
    assert_eq!(value(&net), Some(2));

    // It joins, gets only the value of the first write, and commits that.
    net.loses = Box::new(|_, to, message| match message.body {
        Body::Write(_) => to == LEARNER && message.tail.first() != Some(&1),
        Body::Changes { .. } => true,
        _ => false,
    });
    net.view(0, &[0, 1, LEARNER], 0, &[LEARNER], &[]);
    net.tell_all();
    net.settle(100);
    assert_eq!(value(&net), Some(1));

    net.loses = Box::new(|from, to, _| from == 0 || to == 0);
    net.view(0, &[1, LEARNER], 1, &[LEARNER], &[]);
    (1..=LEARNER).for_each(|id| net.tell(id));
    net.settle(100);
    assert!(!net.nodes[usize::from(LEARNER)].may_advance().is_empty());
    assert_eq!(value(&net), Some(2));
}

/// Returns a cluster without load, in which the learner gets no parts from these servers.
fn with_silent_sources(silent: &'static [u16]) -> Cluster {
    let mut cluster = Cluster { writes_per_ms: 0, ..Cluster::new(Load::Overwrite, SMALL, 0) };
    cluster.net.loses =
        Box::new(|from, _, message| silent.contains(&from) && matches!(message.body, Body::Changes { .. }));
    cluster
}

fn run_seconds(cluster: &mut Cluster, seconds: u64) {
    (0..seconds * 1000).for_each(|_| cluster.run_one_ms());
}

#[test]
fn a_learner_asks_the_leader_when_the_only_other_source_does_not_respond() {
    let mut cluster = with_silent_sources(&[1]);
    run_seconds(&mut cluster, 9);
    assert!(!cluster.may_advance());
    run_seconds(&mut cluster, 25);
    assert!(cluster.may_advance());
}

#[test]
fn a_join_without_progress_names_its_cause_and_asks_for_a_restart() {
    let stalled = |cluster: &Cluster| cluster.net.nodes[usize::from(LEARNER)].stalled_joins();
    let mut cluster = with_silent_sources(&[0, 1]);
    run_seconds(&mut cluster, 9);
    assert_eq!(stalled(&cluster), []);
    run_seconds(&mut cluster, 2);
    let join = stalled(&cluster).remove(0);
    assert!(join.cause.starts_with("no member sends it data") && join.restart.is_none(), "{join:?}");
    run_seconds(&mut cluster, 20);
    assert_eq!(stalled(&cluster)[0].restart, Some(cluster.net.state.stars[0].epoch));

    cluster.net.loses = Box::new(|_, _, _| false);
    cluster.net.view(0, &[0, 1], 0, &[], &[LEARNER]);
    cluster.net.tell_all();
    run_seconds(&mut cluster, 1);
    assert!(cluster.may_advance() && stalled(&cluster).is_empty());
    run_seconds(&mut cluster, 11);
    assert!(stalled(&cluster)[0].cause.starts_with("the control plane has not recorded"));
}

#[test]
fn a_copy_that_waits_for_its_rate_limit_is_not_stalled() {
    let mut cluster = Cluster { writes_per_ms: 0, ..Cluster::new(Load::Overwrite, LARGE, 10) };
    for _ in 0..60 {
        run_seconds(&mut cluster, 1);
        assert_eq!(cluster.net.nodes[usize::from(LEARNER)].stalled_joins(), []);
    }
    assert!(!cluster.may_advance());
}
