//! What people see when something is wrong: what, why, and what to do next; with exit codes for scripts.

use std::net::TcpListener;

use star_test_support::{Place, Run, run, star};

#[test]
fn wrong_flags_are_usage_errors() {
    let place = Place::new(3);
    for (args, wanted) in [
        (&["frobnicate"][..], "frobnicate"),
        (&["get"], "<KEY>"),
        (&["set", "k", "v", "--if-version", "one"], "one"),
        (&["set", "k", "v", "--if-version", "1", "--if-absent"], "cannot be used with"),
        (&["set", "k", "v", "--ttl", "0s"], "expire at once"),
        (&["set", "k", "v", "--attribute", "=v"], "NAME=VALUE"),
        (&["get", "k", "--range", "9-1"], "ends before"),
        (&["del"], "<KEY>"),
        (&["del", "k", "--dry-run"], "cannot be used with"),
        (&["del", "--all"], "<KEY>"),
        (&["del", "--prefix", ""], "--all"),
        (&["cp", "a", "b"], "neither"),
        (&["sync", "star://a", "star:b"], "both"),
        (&["cp", "star://a", "b", "--ttl", "1h"], "only to copies to star://"),
        (&["get", "k", "--transport", "pigeon"], "pigeon"),
        (&["get", "k", "--timeout", "soon"], "soon"),
        (&["get", "k", "--set", "nonsense"], "section.key=value"),
        (&["up", "--servers", "0"], "0"),
        (&["up", "--servers", "9", "--base-port", "65530"], "port"),
    ] {
        let wrong = place.run(args).expect(2);
        assert!(wrong.stderr.contains(wanted), "{args:?} should mention {wanted}: {wrong:#?}");
        assert_eq!(wrong.stdout, "");
    }
}

#[test]
fn a_wrong_configuration_names_the_line() {
    let directory = tempfile::tempdir().expect("a directory");
    let text = "[cluster]\nname = \"x\"\n\n[limits]\nkey_bytes_maxx = 7\n";
    std::fs::write(directory.path().join("config.toml"), text).expect("a file");
    for args in [&["get", "k"][..], &["serve", "--name", "a"], &["up"]] {
        let wrong = run(directory.path(), args).expect(2);
        assert!(wrong.stderr.starts_with("error: config.toml:5: limits.key_bytes_maxx"), "{args:?}: {wrong:#?}");
        assert!(wrong.stderr.contains("key_bytes_max`") && wrong.stderr.contains("hint:"), "{wrong:#?}");
    }
    let flag = run(directory.path(), &["get", "k", "--config", "/dev/null", "--set", "cluster.stars=many"]).expect(2);
    assert!(flag.stderr.contains("command line: cluster.stars"), "{flag:#?}");
    let nowhere = run(directory.path(), &["get", "k", "--config", "nowhere.toml"]).expect(2);
    assert!(nowhere.stderr.contains("nowhere.toml"), "{nowhere:#?}");
}

#[test]
fn the_hint_works_beside_the_configuration_of_another_program() {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("config.toml"), "title = \"My blog\"\n").expect("a file");
    let wrong = run(directory.path(), &["get", "k"]).expect(2);
    let (_, hint) = wrong.stderr.split_once("hint: `star ").expect("a hint with a command");
    let (command, _) = hint.split_once('`').expect("the end of the command");
    let shown = run(directory.path(), &command.split(' ').collect::<Vec<_>>()).expect(0);
    assert!(shown.stdout.contains("key_bytes_max"), "{shown:#?}");
}

#[test]
fn what_is_not_utf_8_in_the_environment_is_no_trouble() {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
    let place = Place::new(1);
    let odd = OsStr::from_bytes(b"\xff");
    let run = |name: &str| {
        let output = star(place.path(), &["ls"]).env(name, odd).output().expect("the program runs");
        Run::of(&output)
    };
    assert!(run("ODD").expect(1).stderr.contains("no server answers"));
    assert!(run("STAR_CLUSTER__STARS").expect(2).stderr.contains("STAR_CLUSTER__STARS"));
}

#[test]
fn a_server_that_cannot_start_says_why() {
    let place = Place::new(3);
    let unknown = place.run(&["serve", "--name", "zebra"]).expect(2);
    assert!(unknown.stderr.contains("zebra") && unknown.stderr.contains("a, b, c"), "{unknown:#?}");

    let _held = TcpListener::bind(&place.addrs[0]).expect("a free port");
    let busy = place.run(&["serve", "--name", "a"]).expect(1);
    assert!(busy.stderr.contains(&place.addrs[0]) && busy.stderr.contains("in use"), "{busy:#?}");
    let busy = place.run(&["up", "--temporary"]).expect(1);
    assert!(busy.stderr.contains("server a exited") && busy.stderr.contains("in use"), "{busy:#?}");
    assert_eq!(place.left_behind(), Vec::<std::path::PathBuf>::new(), "a failed start leaves nothing behind");
}

#[test]
fn without_a_cluster_every_command_says_so() {
    let place = Place::new(3);
    for args in [&["get", "k"][..], &["set", "k", "v"], &["del", "k"], &["ls"], &["shell"]] {
        let alone = place.run(args).expect(1);
        assert!(alone.stderr.ends_with("Check the address, and that the server is running\n"), "{args:?}: {alone:#?}");
        assert!(!alone.stderr.contains("next attempt") && !alone.stderr.contains("star up"), "{args:?}: {alone:#?}");
    }
    let list = place.run(&["server", "list"]).expect(1);
    assert!(list.stderr.contains("hint: `star status`") && !list.stderr.contains("retrying"), "{list:#?}");
    for command in ["ls", "status"] {
        let malformed = place.run(&[command, "--connect", "127.0.0.1"]).expect(1);
        assert!(malformed.stderr.contains("must be host:port"), "{malformed:#?}");
    }
    let json = place.run(&["get", "k", "--json"]).expect(1).json();
    assert_eq!((&json["status"], &json["retry"]), (&"ERROR".into(), &false.into()));
    let status = place.run(&["status", "--json"]).expect(1).json();
    assert!(status["servers"].as_array().expect("servers").iter().all(|server| server["state"] == "down"));
    assert_eq!(status["stars"], serde_json::json!([]));
}

#[test]
fn without_the_laboratory_its_commands_say_what_is_missing() {
    let place = Place::new(1);
    let alone = place.path().join("star");
    std::fs::copy(env!("CARGO_BIN_EXE_star"), &alone).expect("a copy");
    for args in
        [&["bench", "--seconds", "1"][..], &["help", "chaos"], &["demo"], &["check", "h.jsonl"], &["help", "fault"]]
    {
        let output = std::process::Command::new(&alone).args(args).env("PATH", "").output().expect("it runs");
        let run = Run::of(&output).expect(1);
        assert!(run.stderr.contains("needs the program star-lab") && run.stderr.contains("cargo install"), "{run:#?}");
    }
}

#[test]
fn help_and_completions_come_without_a_cluster() {
    let place = Place::new(1);
    let help = place.run(&["--help"]).expect(0).stdout;
    assert!(help.contains("Examples:") && help.contains("Exit codes:"), "{help}");
    for shell in ["bash", "zsh", "fish"] {
        let script = place.run(&["completions", shell]).expect(0).stdout;
        assert!(["status", "bench", "sync", "dry-run"].iter().all(|word| script.contains(word)), "{shell}: {script}");
    }
}

#[test]
fn the_connection_hint_depends_on_the_addresses() {
    use star_core::cluster::connect_hint;
    let defaults = star_core::config::Config::default().cluster.servers;
    assert!(defaults.iter().all(|server| connect_hint(&server.addr).contains("star up")));
    assert!(connect_hint("127.0.0.1:7000, node1:7000").starts_with("Check the address"));
    assert!(connect_hint("http://node1:7000").contains("host:port"));
}

#[test]
fn star_config_names_an_unknown_unit_and_does_not_recommend_itself() {
    let wrong = Place::new(1).run(&["config", "--set", "store.capacity_bytes=512 MX"]).expect(2);
    assert!(wrong.stderr.contains("unknown unit MX") && wrong.stderr.contains("MiB"), "{wrong:#?}");
    assert!(!wrong.stderr.contains("hint:"), "{wrong:#?}");
}

#[test]
fn settings_on_both_sides_of_a_command_all_apply() {
    let before = ["--set", "log.level=trace", "--set=cluster.name=first", "--set", "cluster.stars=7"];
    let place = Place::new(1);
    let shown = place.run(&[&before[..], &["config", "--set", "cluster.name=last"]].concat()).expect(0).stdout;
    for line in ["level = \"trace\"", "name = \"last\"", "stars = 7"] {
        assert!(shown.contains(line), "{line}: {shown}");
    }
}
