//! Tests of the order of servers, and of the stars that they serve.

use super::*;

#[test]
fn servers_are_sorted_by_name_with_their_write_threads() {
    let line = |name: &str| ServerLine::new(name.to_owned(), String::new(), DOWN);
    let sorted = ["a", "a.2", "a.10", "a-b", "s2", "s2.1", "s10"];
    let servers = sorted.into_iter().rev().map(line).collect();
    let mut cluster = ClusterStatus { servers, ..ClusterStatus::default() };
    cluster.sort_by_name();
    assert_eq!(cluster.servers.iter().map(|line| &line.name).collect::<Vec<_>>(), sorted);
}

#[test]
fn a_star_that_a_server_does_not_serve_is_found() {
    let server = |name: &str, state| ServerLine::new(name.to_owned(), String::new(), state);
    let star = |id, members: &str, learners: &str| StarLine {
        id,
        epoch: 1,
        leader: None,
        members: members.chars().map(String::from).collect(),
        joining: Vec::new(),
        leaving: Vec::new(),
        learners: learners.chars().map(String::from).collect(),
    };
    let found = |states: [&'static str; 3], second: StarLine| {
        let servers = ["a", "b", "c"].into_iter().zip(states).map(|(name, state)| server(name, state)).collect();
        let stars = vec![star(0, "abc", ""), second];
        ClusterStatus { servers, stars, ..ClusterStatus::default() }.unserved_somewhere()
    };
    assert_eq!(found([UP; 3], star(1, "abc", "")), None);
    assert_eq!(found([UP; 3], star(1, "ab", "")), Some(1));
    assert_eq!(found([UP; 3], star(1, "ab", "c")), None, "c is on its way");
    assert_eq!(found([UP, UP, DOWN], star(1, "ab", "")), None, "c serves nothing");
}
