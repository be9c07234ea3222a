//! Tests of the rules by which a cluster adopts and changes its settings.

use std::{collections::BTreeSet, time::Duration};

use star_core::ids::{Epoch, Incarnation};

use super::{Setting, SettingsDocument, Values};
use crate::{
    ClusterState, Revision, ServerRecord, Standing,
    plan::{marked, registered},
};

struct Cluster {
    state: ClusterState,
    document: SettingsDocument,
    starts: u64,
}

fn file(replicas: usize) -> Values {
    Values::new((replicas > 0).then_some(replicas), Duration::from_secs(replicas as u64))
}

impl Cluster {
    /// Founds a cluster of the servers a, b, … with these values of `replicas` in their files.
    fn new(files: &[usize]) -> Self {
        let mut cluster =
            Self { state: ClusterState::new("test-1", 1), document: SettingsDocument::default(), starts: 0 };
        for (name, replicas) in ('a'..).zip(files) {
            cluster.start(&name.to_string(), *replicas);
        }
        cluster.state.stars[0].founded = Epoch(1);
        cluster.poll();
        cluster
    }

    fn register(&mut self, name: &str, machine: &str) {
        self.starts += 1;
        let incarnation = Incarnation(self.starts);
        let record =
            ServerRecord { name: name.into(), machine: machine.into(), incarnation, ..ServerRecord::default() };
        self.state = registered(&self.state, &record, &BTreeSet::new()).0;
    }

    /// Starts a server for each letter of `names`.
    fn start(&mut self, names: &str, replicas: usize) {
        for name in names.chars().map(String::from) {
            self.register(&name, "");
            self.document.reconcile(&self.state, &name, &file(replicas));
        }
    }

    fn remove(&mut self, names: &str) {
        for name in names.chars().map(String::from) {
            let id = self.state.server_named(&name).expect("a server").id;
            self.state = marked(&self.state, id, Standing::Removed).expect("a change");
            self.poll();
        }
    }

    /// Applies the rules without a new report.
    fn poll(&mut self) {
        self.document.reconcile(&self.state, "", &Values::default());
    }

    fn command(&mut self, replicas: u64) {
        self.document.set(&self.state, Setting::Replicas, replicas).expect("all servers have reported");
    }

    fn replicas(&self) -> u64 {
        self.document.value(Setting::Replicas).expect("a value")
    }

    fn awaited(&self) -> Vec<String> {
        self.document.for_agent(Revision(1), &self.state).expect("settings").awaited.into_iter().collect()
    }
}

#[test]
fn a_cluster_adopts_the_value_with_the_most_copies() {
    for (files, replicas, replace_after_s) in
        [([2, 2, 2], 2, 2), ([1, 3, 2], 3, 1), ([1, 1, 3], 3, 1), ([5, 0, 3], 0, 0)]
    {
        let cluster = Cluster::new(&files);
        assert!(cluster.document.status(&cluster.state).is_adopted);
        assert_eq!(cluster.replicas(), replicas);
        assert_eq!(cluster.document.value(Setting::ReplaceAfter), Some(replace_after_s * 1000));
    }
}

#[test]
fn a_cluster_waits_for_the_last_server_that_has_not_reported_its_file() {
    let mut cluster = Cluster::new(&[]);
    for name in ["a", "b", "c"] {
        cluster.register(name, "");
    }
    cluster.start("ab", 1);
    assert_eq!(cluster.awaited(), ["c"]);
    assert_eq!(cluster.document.set(&cluster.state, Setting::Replicas, 2), Err(BTreeSet::from(["c".to_owned()])));
    cluster.start("c", 3);
    assert_eq!((cluster.replicas(), cluster.awaited().len()), (3, 0));

    // A server that restarts and does not report keeps the value, and no file changes it.
    cluster.register("c", "");
    cluster.start("ab", 3);
    cluster.start("ab", 2);
    assert!(cluster.document.set(&cluster.state, Setting::Replicas, 2).is_err());
    assert_eq!((cluster.replicas(), cluster.awaited().len()), (3, 0));
}

#[test]
fn a_rolling_change_takes_effect_with_the_last_file() {
    let mut cluster = Cluster::new(&[3, 3, 3]);
    cluster.register("a.1", "a");
    for replicas in [2, 0, 3] {
        let before = cluster.replicas();
        cluster.start("ab", replicas);
        assert_eq!(cluster.replicas(), before);
        assert_eq!(cluster.document.status(&cluster.state).differing["cluster.replicas"].len(), 2);
        cluster.start("c", replicas);
        assert_eq!(cluster.replicas(), replicas as u64);
        assert!(cluster.document.status(&cluster.state).differing.is_empty());
    }
}

#[test]
fn a_file_that_has_the_new_value_already_need_not_change() {
    let mut cluster = Cluster::new(&[3, 3, 2]);
    cluster.start("ab", 2);
    assert_eq!(cluster.replicas(), 2);
}

#[test]
fn a_dead_server_delays_a_change_until_it_is_removed() {
    let mut cluster = Cluster::new(&[3, 3, 3]);
    cluster.start("ab", 2);
    assert_eq!(cluster.replicas(), 3);
    cluster.remove("c");
    assert_eq!(cluster.replicas(), 2);
}

#[test]
fn replacing_servers_changes_no_value() {
    let mut cluster = Cluster::new(&[3, 1]);
    cluster.start("c", 1);
    cluster.remove("a");
    assert_eq!(cluster.replicas(), 3);
}

#[test]
fn unchanged_files_never_undo_the_command() {
    let mut cluster = Cluster::new(&[2, 2, 1]);
    cluster.command(3);
    cluster.start("ab", 2);
    cluster.start("c", 2);
    assert_eq!(cluster.replicas(), 3, "one file is corrected");
    cluster.start("ab", 4);
    cluster.start("ab", 2);
    assert_eq!(cluster.replicas(), 3, "a rolling change is reverted");
    cluster.start("de", 2);
    cluster.start("f", 1);
    cluster.remove("abc");
    cluster.start("f", 2);
    assert_eq!(cluster.replicas(), 3, "all servers are replaced");
}

#[test]
fn changed_files_replace_the_command() {
    let mut cluster = Cluster::new(&[2, 2, 2]);
    cluster.command(3);
    cluster.start("dabc", 4);
    assert_eq!(cluster.replicas(), 4, "a server was added with the new value");
    cluster.command(3);
    cluster.start("abcd", 3);
    cluster.start("abcd", 4);
    assert_eq!(cluster.replicas(), 4, "the files had the command's value in between");
}

#[test]
fn a_server_with_an_outdated_state_changes_no_later_report() {
    let mut cluster = Cluster::new(&[3, 3, 3]);
    let with_first_c = cluster.state.clone();
    cluster.remove("c");
    let without_c = cluster.state.clone();
    cluster.start("c", 4);
    cluster.start("ab", 3);
    let before = cluster.document.clone();
    cluster.document.reconcile(&with_first_c, "c", &file(3));
    cluster.document.reconcile(&without_c, "a", &file(1));
    assert_eq!(cluster.document, before);
}
