//! Restores a checked-in repository of format 1, so that the format cannot change unnoticed. Never replace that file.
//!
//! `star backup` has written two runs, and `star repo prune` has removed the first. So the second has a patch and a rewritten pack.

use std::process::Command;

use star::Encoding;
use star_core::object::SYSTEM_PREFIX;
use star_test_support::{Cluster, Place, Run, star};

use crate::client::connect;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/repository-format-1.tar.gz");

#[test]
fn a_repository_of_format_1_is_restored() {
    let place = Place::new(1);
    let _cluster = Cluster::serve(&place);
    assert!(Command::new("tar").args(["-xzf", ARCHIVE]).current_dir(place.path()).status().unwrap().success());
    let run = |args: &[&str]| {
        let mut command = star(place.path(), args);
        Run::of(&command.envs([("STAR_REPO", "repo"), ("STAR_REPO_PASSPHRASE", "format 1")]).output().unwrap())
            .expect(0)
    };
    run(&["repo", "verify"]);
    // The first run was pruned without a tombstone, which the first of these prunes writes.
    for _ in 0..2 {
        run(&["repo", "prune", "--keep-daily=1"]);
    }
    run(&["restore"]);

    let client = connect(&place);
    let value = |key: &str| String::from_utf8(client.get(key).unwrap().expect(key).value.to_vec()).unwrap();
    let keys = |prefix: &str| client.list(prefix, None, 1000).unwrap().keys;
    assert_eq!(keys("").len(), 24);
    assert_eq!(["small/0", "empty", "described", "versioned/key"].map(value), ["changed", "", "[1]", "new"]);
    (1..20).for_each(|number| assert_eq!(value(&format!("small/{number}")), format!("value {number}")));
    assert!(value("large").eq(&"0123456789".repeat(500_000)));
    let info = client.stat("described").unwrap().unwrap();
    assert_eq!((info.modified_ms, info.expires_ms), (Some(1_798_891_375_861), Some(4_952_491_375_861)));
    assert_eq!((info.encoding, info.attributes.content_type.as_deref()), (Encoding::Json, Some("application/json")));
    assert_eq!(info.attributes.metadata["owner"], "me");

    // The key has two versions, and a delete marker between them.
    let records = |kind: &str| keys(&format!("{SYSTEM_PREFIX}versioned/#{kind}/"));
    let mut contents: Vec<String> = records("version").iter().map(|key| value(key)).collect();
    contents.sort();
    assert_eq!(contents, ["new", "old"]);
    assert_eq!(records("index").len(), 3);
}
