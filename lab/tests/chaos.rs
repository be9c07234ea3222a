//! `star chaos`: servers that are killed, stopped, cut off and restarted under load lose nothing, and say nothing old.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;
use star_test_support::{Place, Process, Run, Signal, pause, star, wait_until};

/// Runs `star chaos`, which injects each kind of fault once before it repeats one. Nothing may be wrong or left behind.
fn chaos(args: &[&str]) -> Value {
    let place = Place::new(1).with_default_lease();
    let report = place.run(&[&["chaos", "--json", "--history", "h.jsonl"], args].concat()).expect(0).json();
    for never in ["lost_writes", "lost_to_power", "stale_reads", "duplicated_effects", "wrong"] {
        assert_eq!(report[never], 0, "{report:#}");
    }
    assert_eq!((&report["passed"], &report["history"]["linearizable"]), (&true.into(), &true.into()), "{report:#}");
    let count = |field: &str| report[field].as_u64().expect("a number");
    for field in ["acknowledged", "reads", "mapped_reads", "compared"] {
        assert!(count(field) > 200, "the clients were at work: {report:#}");
    }
    let check = place.run(&["check", "h.jsonl", "--json"]).expect(0).json();
    assert!(check["operations"].as_u64() >= report["acknowledged"].as_u64(), "{check}");
    assert_eq!(place.left_behind(), [place.path().join("h.jsonl")]);
    report
}

/// How often faults of this name were had.
fn had(report: &Value, name: &str) -> u64 {
    let of_kind = report["had"].as_object().expect("faults").iter().filter(|(kind, _)| kind.contains(name));
    of_kind.map(|(_, times)| times.as_u64().expect("a number")).sum()
}

#[test]
fn nothing_is_lost_with_the_embedded_control_plane() {
    let report = chaos(&["--failures", "5", "--servers", "5", "--faults", "kill,stop,link,rolling,control"]);
    for kind in ["kill -9", "SIGSTOP", "link cut", "rolling"] {
        assert!(had(&report, kind) > 0, "{kind}: {report:#}");
    }
    assert!(had(&report, "control plane away") + had(&report, "control plane's leader") > 0, "{report:#}");
}

#[test]
fn round_trips_need_a_value_for_each_pair_of_servers() {
    let run = Place::new(1).with_default_lease().run(&["chaos", "--round-trips", "20,110,250"]).expect(2);
    assert!(run.stderr.contains("5 servers need 10"), "{run:?}");
}

#[test]
fn nothing_is_lost_while_a_server_has_no_time() {
    // Whether anybody is taken out of a view depends on the machine: that is reported, and not asserted.
    let report =
        chaos(&["--failures", "2", "--servers", "3", "--faults", "busy,link", "--memory-only", "--busy-seconds", "3"]);
    let busy = &report["busy"];
    assert!(had(&report, "saturated") > 0 && busy["requests"].as_u64() > Some(0), "{report:#}");
    assert!(busy["epochs"].as_u64() >= busy["taken_out"].as_u64().map(|members| members.min(1)), "{report:#}");
}

#[test]
fn s3_requests_through_several_gateways_are_linearizable() {
    let report = chaos(&["--s3", "--failures", "3", "--servers", "3", "--faults", "kill,stop,rolling"]);
    assert_eq!(report["s3"]["linearizable"], true, "{report:#}");
    assert_eq!(report["s3"]["gateway_faults"], serde_json::json!({"kill": 1, "pause": 1, "restart": 1}));
}

#[test]
fn nothing_is_lost_on_redis() {
    let report = chaos(&["--failures", "3", "--servers", "4", "--control", "redis", "--faults", "kill,control,stop"]);
    for kind in ["kill -9", "control plane away"] {
        assert!(had(&report, kind) > 0, "{kind}: {report:#}");
    }
}

#[test]
fn nothing_is_lost_with_tls_and_client_keys() {
    let report = chaos(&["--tls", "--failures", "3", "--servers", "3", "--faults", "link,all,replace"]);
    assert_eq!(report["tls"], true, "{report:#}");
    for kind in ["link cut", "all servers", "replaced"] {
        assert!(had(&report, kind) > 0, "{kind}: {report:#}");
    }
}

#[test]
fn faults_that_change_members_name_their_requirements() {
    let place = Place::new(1).with_default_lease();
    for (servers, faults, why) in [("2", "wipe", "at least 3 servers"), ("3", "disk,replace", "use separate runs")] {
        let refused = place.run(&["chaos", "--servers", servers, "--faults", faults]).expect(2);
        assert!(refused.stderr.contains(why), "{refused:#?}");
    }
}

#[test]
fn the_power_fault_names_its_requirements() {
    let place = Place::new(1).with_default_lease();
    // Without `unshare` on the path, no user can mount the disk.
    let run = star(place.path(), &["chaos", "--servers", "3", "--faults", "power"]).env("PATH", place.path()).output();
    let refused = Run::of(&run.expect("the program runs")).expect(1);
    assert!(refused.stderr.contains("it needs root"), "{}", refused.stderr);
}

#[test]
fn nothing_is_lost_when_power_fails() {
    let report = chaos(&["--failures", "6", "--servers", "5", "--faults", "power"]);
    assert!(report["power_failures"].as_u64() >= Some(6), "{report:#}");
}

#[test]
fn ctrl_c_leaves_no_disk_when_power_fails() {
    let path = leaves_nothing_after_ctrl_c(&["chaos", "--servers", "3", "--faults", "power"]);
    let is_detached = || {
        let devices = Command::new("losetup").arg("--all").output().expect("it lists loop devices").stdout;
        !String::from_utf8_lossy(&devices).contains(path.to_str().expect("a path in UTF-8"))
    };
    wait_until("the loop device is free", is_detached);
}

#[test]
fn ctrl_c_leaves_nothing_behind() {
    leaves_nothing_after_ctrl_c(&["chaos", "--servers", "3"]);
}

/// Ends a run with three servers early. Returns the directory in which it was.
fn leaves_nothing_after_ctrl_c(args: &[&str]) -> PathBuf {
    let place = Place::new(1).with_default_lease();
    let temporary = place.path().join("tmp");
    std::fs::create_dir(&temporary).expect("a directory");
    let mut command = star(place.path(), args);
    let mut running = Process::spawn(command.env("TMPDIR", &temporary));
    let stores = place.path().join("stores");
    let has_stores = || {
        let is_store = |path: &std::path::PathBuf| {
            path.starts_with(&stores)
                && path.file_name().is_some_and(|name| ["a", "b", "c"].iter().any(|one| name == *one))
        };
        place.left_behind().iter().filter(|path| is_store(path)).count() == 3
    };
    wait_until("the servers run", has_stores);
    pause();
    assert_eq!(running.stop(Signal::INT), Some(130));
    assert_eq!(place.left_behind(), [temporary], "no store, no log");
    let none: Vec<PathBuf> = Vec::new();
    assert_eq!(std::fs::read_dir(place.path().join("tmp")).expect("a directory").count(), none.len());
    place.path().to_path_buf()
}

mod soak {
    use super::*;

    #[test]
    fn nothing_is_lost_across_distant_sites_in_network_namespaces() {
        let report =
            chaos(&["--failures", "2", "--servers", "3", "--faults", "kill,link", "--round-trips", "20,110,250"]);
        assert!(had(&report, "kill -9") > 0 && had(&report, "link cut") > 0, "{report:#}");
    }

    #[test]
    fn nothing_is_lost_on_redis_when_power_fails() {
        let report = chaos(&["--failures", "6", "--servers", "3", "--faults", "power", "--control", "redis"]);
        assert!(report["power_failures"].as_u64() >= Some(6), "{report:#}");
    }

    #[test]
    fn nothing_is_lost_when_all_servers_are_killed() {
        let report =
            chaos(&["--failures", "4", "--servers", "5", "--faults", "all,staggered,paused,restart", "--memory-only"]);
        for kind in ["all servers", "one by one", "SIGSTOP of some", "before it has joined"] {
            assert!(had(&report, kind) > 0, "{kind}: {report:#}");
        }
    }

    #[test]
    fn nothing_is_lost_when_all_servers_are_killed_again_as_they_register() {
        let report = chaos(&["--failures", "3", "--servers", "5", "--faults", "again", "--seed", "7"]);
        assert!(had(&report, "as they register") > 0, "{report:#}");
    }

    #[test]
    fn nothing_is_lost_when_voters_lose_their_disks_and_members_change() {
        let report = chaos(&["--failures", "4", "--servers", "5", "--faults", "wipe,replace,resize,all"]);
        for kind in ["lost disk", "replaced", "shrunk and grown", "all servers"] {
            assert_eq!(had(&report, kind), 1, "{kind}: {report:#}");
        }
    }

    #[test]
    fn nothing_is_lost_while_most_values_are_only_on_disk() {
        let report =
            chaos(&["--failures", "4", "--servers", "3", "--little-memory", "--faults", "kill,stop,all,rolling"]);
        assert!(had(&report, "kill -9") > 0, "{report:#}");
    }

    #[test]
    fn nothing_is_lost_with_two_write_threads_in_each_process() {
        // Each thread has a half of the store, which must hold a value of the greatest length.
        let two = ["--set", "server.writers=2", "--set", "limits.value_bytes_max=\"4 MiB\""];
        let report = chaos(&[&["--failures", "3", "--servers", "3", "--faults", "kill,link,all"], &two[..]].concat());
        for kind in ["kill -9: a server", "link cut", "kill -9: all servers"] {
            assert!(had(&report, kind) > 0, "{kind}: {report:#}");
        }
    }

    /// Shows that the tests above find a server that acknowledges before its disk has the write.
    #[test]
    fn writes_are_lost_on_redis_without_syncs_when_power_fails() {
        let place = Place::new(1).with_default_lease();
        let library = place.path().join("no_sync.so");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/no_sync.c");
        let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
        assert!(built.expect("a compiler").success());
        let library = library.to_str().expect("a path in UTF-8");
        let args =
            ["--failures", "3", "--servers", "3", "--faults", "power", "--control", "redis", "--preload", library];
        let mut command = star(place.path(), &[&["chaos", "--json"], &args[..]].concat());
        // The logs of a run that failed stay there.
        let run = Run::of(&command.env("TMPDIR", place.path()).output().expect("the program runs"));
        let report = run.expect(1).json();
        // Where a whole journal is gone, the servers notice it themselves: its stars stay without members.
        let is_refused = report["surprises"][0].as_str().is_some_and(|first| first.contains("members , joining"));
        assert!(report["power_failures"].as_u64() > Some(0), "{report:#}");
        assert!(report["lost_to_power"].as_u64() > Some(0) || is_refused, "{report:#}");
    }
}
