//! Tests the choice of membership changes, on examples and on random clusters.

use proptest::prelude::*;

use super::*;

const TTL: Duration = Duration::from_secs(1);

/// Returns a cluster with one running server for each letter of `zones`. Server `n` has store `n`, and the first `voters` vote.
fn cluster(zones: &str, voters: u64) -> Facts {
    let mut facts = Facts {
        leader: 0,
        voter_sets: vec![(0..voters).collect()],
        members: BTreeMap::new(),
        running: BTreeMap::new(),
        knows_who_runs: true,
        cluster: Some(ClusterState::new("test-1", 1)),
        ttl_max: Some(TTL),
    };
    for (store, zone) in (0..).zip(zones.chars()) {
        let site = Site { name: format!("s{store}"), addr: format!("{zone}:{store}") };
        let name = site.name.clone();
        let addr = site.addr.clone();
        records(&mut facts).push(ServerRecord { name, addr, ..ServerRecord::default() });
        if store < voters {
            facts.members.insert(store, site.clone());
        }
        facts.running.insert(store, Running { site, ttl: TTL, is_caught_up: true, is_recent: false });
    }
    facts
}

fn records(facts: &mut Facts) -> &mut Vec<ServerRecord> {
    &mut facts.cluster.as_mut().expect("a document").servers
}

/// Applies changes until there is none, and returns the voters.
fn settle(facts: &mut Facts) -> Vec<StoreId> {
    for _ in 0..20 {
        match next_change(facts) {
            None => return facts.voter_sets[0].iter().copied().collect(),
            Some(Change::Extend(ttl)) => facts.ttl_max = Some(ttl),
            Some(Change::SetMembers(sites)) => facts.members.extend(sites),
            Some(Change::SetVoters(voters)) => {
                let running = voters.iter().filter(|store| facts.is_ready(**store)).count();
                assert!(running > voters.len() / 2, "{voters:?} have no running majority");
                assert!(voters.contains(&facts.leader));
                facts.voter_sets = vec![voters];
            }
            Some(Change::RemoveLearners(stores)) => facts.members.retain(|store, _| !stores.contains(store)),
            Some(Change::StepDown) => {
                let mut others = facts.voter_sets[0].iter().filter(|one| **one != facts.leader);
                facts.leader = *others.find(|one| facts.is_ready(**one)).expect("a voter");
            }
        }
    }
    panic!("the changes do not end: {facts:?}");
}

#[test]
fn the_voters_grow_to_three_and_five() {
    for (servers, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (9, 5)] {
        let mut facts = cluster(&"x".repeat(servers), 1);
        assert_eq!(settle(&mut facts).len(), voters);
        assert_eq!(facts.members.len(), servers);
    }
}

#[test]
fn a_witness_votes_but_is_not_the_only_voter() {
    let mut facts = cluster("xxx", 1);
    records(&mut facts)[0].witness = true;
    assert_eq!(settle(&mut facts), [0, 1, 2]);
    records(&mut facts)[2].standing = Standing::Draining;
    assert_eq!(settle(&mut facts), [1]);
}

#[test]
fn a_voter_that_is_down_stays_until_it_is_removed() {
    let mut facts = cluster("xxxx", 3);
    facts.running.remove(&2);
    assert_eq!(settle(&mut facts), [0, 1, 2]);
    records(&mut facts)[2].standing = Standing::Removed;
    assert_eq!(settle(&mut facts), [0, 1, 3]);
    assert!(!facts.members.contains_key(&2));
}

#[test]
fn a_drained_leader_becomes_a_learner() {
    let mut facts = cluster("xxx", 3);
    records(&mut facts)[0].standing = Standing::Draining;
    assert_eq!(settle(&mut facts), [1]);
    assert_eq!((facts.leader, facts.members.len()), (1, 3));
}

#[test]
fn a_new_store_replaces_the_old_one_only_when_that_is_silent() {
    let mut facts = cluster("xxx", 3);
    let new = Running { is_caught_up: false, is_recent: true, ..facts.running[&2].clone() };
    facts.running.insert(7, new);
    assert_eq!(next_change(&facts), None);
    facts.running.remove(&2);
    assert_eq!(settle(&mut facts), [0, 1, 2], "the voters do not shrink while it catches up");
    facts.running.get_mut(&7).expect("it runs").is_caught_up = true;
    assert_eq!(settle(&mut facts), [0, 1, 7]);
    assert!(!facts.members.contains_key(&2));
}

#[test]
fn a_server_that_has_not_registered_is_not_added() {
    let mut facts = cluster("xx", 1);
    records(&mut facts)[1].addr = "elsewhere:1".into();
    assert_eq!(next_change(&facts), None);
}

#[test]
fn voters_move_to_zones_without_one() {
    assert_eq!(settle(&mut cluster("xxxxxyyzz", 5)), [0, 1, 5, 6, 7]);
}

#[test]
fn the_longest_lease_is_logged_first_also_while_a_voter_is_down() {
    let mut facts = Facts { ttl_max: None, ..cluster("xxxxx", 3) };
    facts.running.remove(&2);
    assert_eq!(next_change(&facts), Some(Change::Extend(TTL)));
}

#[test]
fn an_interrupted_change_is_completed() {
    let mut facts = cluster("xxx", 3);
    facts.voter_sets.push([1].into());
    assert_eq!(next_change(&facts), Some(Change::SetVoters([0, 1, 2].into())), "a leader keeps its vote");
    facts.leader = 1;
    assert_eq!(next_change(&facts), Some(Change::SetVoters([1].into())));
}

proptest! {
    #[test]
    fn changes_end_and_keep_a_running_majority(zones in "[xyz]{1,10}", events in prop::collection::vec((0..10_u64, 0..4), 0..12)) {
        let mut facts = cluster(&zones, 1);
        let all = facts.running.clone();
        for (store, event) in events.into_iter().filter(|(store, _)| all.contains_key(store)) {
            let index = usize::try_from(store).expect("an index");
            match event {
                0 if store != facts.leader => drop(facts.running.remove(&store)),
                1 => records(&mut facts)[index].standing = Standing::Draining,
                2 => records(&mut facts)[index].standing = Standing::Active,
                _ => drop(facts.running.insert(store, all[&store].clone())),
            }
            prop_assert!(MEMBER_COUNTS.contains(&settle(&mut facts).len()));
        }
    }
}
