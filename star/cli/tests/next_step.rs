//! After damage, every request gets an answer, and the commands that `star status` names lead back to a serving cluster.

mod site;

use std::{fs, path::Path, process::Command, time::Duration};

use serde_json::json;
use star::ErrorCode;
use star_core::{Clock, Key};
use star_test_support::{Cluster, Place, Signal, Wire, wait_until};

use self::site::{KEYS, Site, name, next_commands, value};

/// A client of the tests retries for minutes, and so does the gateway of `--single`. An answer within this time is not from their limits.
const PROMPT: Duration = Duration::from_secs(60);

/// Starts a site whose star 0 cannot be served, and checks each kind of client. Then follows the advice.
fn check_blocked_start(site: &mut Site) {
    let salvaged = site.salvaged_objects();
    site.start();
    let command = site.wait_for_command("--lose-objects");
    assert!(site.log().contains(&command), "the log names another command than {command}");
    let of_star = |star| (0..KEYS).find(|number| Key::new(name(*number)).star(2).0 == star).unwrap();
    let [blocked, served] = [0, 1].map(of_star);

    let begun = Clock.now();
    let client = site.client();
    let refused = client.get(&name(blocked)).unwrap_err();
    assert!(refused.has_code(ErrorCode::NotServing) && refused.to_string().contains("star status"), "{refused}");
    assert!(client.set(&name(blocked), "new").unwrap_err().has_code(ErrorCode::NotServing));
    assert!(client.list("", None, 10).unwrap_err().has_code(ErrorCode::NotServing));
    assert_eq!(*client.get(&name(served)).unwrap().unwrap().value, *value(served).as_bytes());
    assert!(Clock.now().since(begun) < PROMPT);

    site.wait_for_gateway();
    let begun = Clock.now();
    let (status, body) = site.s3_get(&name(blocked));
    assert!(status == 503 && body.contains("<Code>SlowDown</Code>") && body.contains("are damaged"), "{body}");
    assert_eq!([site.probe("/livez").0, site.probe("/readyz").0], [200, 503]);
    assert!(Clock.now().since(begun) < PROMPT);
    assert_eq!(site.s3_get(&name(served)), (200, value(served)));

    site.follow(&command, "");
    site.check_recovered(salvaged);
}

#[test]
fn a_single_gateway_answers_without_a_table_and_its_advice_keeps_the_other_tables() {
    let mut site = Site::single();
    site.stop();
    let down = next_commands(&site.status());
    assert!(down[0].starts_with("star s3 --single --data '/"), "{down:?}");
    site.damage_table(|table| fs::remove_file(table).unwrap());
    check_blocked_start(&mut site);
}

#[test]
fn a_server_with_a_gateway_loses_nothing_with_the_end_of_a_table() {
    let mut site = Site::with_gateway();
    site.stop();
    site.damage_table(|table| {
        let file = fs::File::options().write(true).open(table).unwrap();
        file.set_len(file.metadata().unwrap().len() - 10).unwrap();
    });
    check_blocked_start(&mut site);
    assert!(site.missing_keys().is_empty());
}

#[test]
fn a_server_without_both_manifests_serves_its_other_star_and_then_what_its_log_has() {
    let mut site = Site::with_gateway();
    site.stop();
    ["current", "manifest-copy"].iter().for_each(|file| fs::remove_file(site.index().join(file)).unwrap());
    check_blocked_start(&mut site);
}

/// Damages a block, and follows the advice. Returns whether a lost key then gets a version that it cannot have had.
fn versions_jump_after_a_bad_block(bug: &str) -> bool {
    let mut site = Site::single();
    site.stop();
    site.damage_table(site::overwrite_block);
    let salvaged = site.salvaged_objects();
    site.start();
    let command = site.wait_for_command("--lose-objects");
    site.wait_for_gateway();
    let client = site.client();
    let unreadable = (0..KEYS).find(|number| client.get(&name(*number)).is_err()).unwrap();
    let (status, body) = site.s3_get(&name(unreadable));
    assert!(status >= 500 && body.contains("<Error") && body.contains("damaged"), "{body}");

    site.follow(&command, bug);
    site.check_recovered(salvaged);
    let missing = site.missing_keys();
    assert!((1..200).contains(&missing.len()), "{} keys are missing", missing.len());
    site.client().set(&name(missing[0]), "new").unwrap().0 > 1 << 32
}

#[test]
fn a_bad_block_costs_only_its_keys_and_their_versions_are_not_used_again() {
    assert!(versions_jump_after_a_bad_block(""));
}

#[test]
#[cfg(debug_assertions)]
fn versions_that_are_used_again_after_a_bad_block_are_found() {
    assert!(!versions_jump_after_a_bad_block("index-rebuilt-with-old-versions"));
}

#[test]
fn an_io_error_leads_to_a_restart_first_and_a_rebuild_says_what_it_drops() {
    let mut site = Site::with_gateway();
    site.pause_compaction();
    site.stop();
    let library = site.place.path().join("failing_reads.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/failing_reads.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl").status();
    assert!(built.expect("this test needs a C compiler (cc)").success());
    let start_failing = |site: &mut Site, flags: &[&str]| {
        let tables = site.index().join("tables/");
        site.servers.start_with("a", |command| {
            _ = command.args(flags).env("LD_PRELOAD", &library).env("FAILING_PATH", &tables);
        });
    };
    start_failing(&mut site, &[]);
    site.wait_for_command("--lose-objects");
    let status = site.status();
    assert!(status.find("I/O error").unwrap() < status.find("--lose-objects").unwrap(), "{status}");
    wait_until("the log advises a restart", || site.log().contains("and may be intact"));
    site.stop();
    site.start();
    site.servers.wait_until_up();
    assert!(site.missing_keys().is_empty());
    site.stop();
    start_failing(&mut site, &["--lose-objects"]);
    wait_until("the index is rebuilt", || site.log().contains("the key index is rebuilt"));
    assert!(site.log().contains("for which the disk has returned an I/O error"), "{}", site.log());
}

#[test]
fn a_value_file_whose_missing_end_nothing_needs_is_no_damage() {
    let mut site = Site::with_gateway();
    let names: Vec<String> = (0..40).map(|number| format!("large-{number}")).collect();
    let client = site.client();
    names.iter().for_each(|name| _ = client.set(name, vec![7; 70_000]).unwrap());
    site.shorten_log();
    site.stop();
    let files = fs::read_dir(site.journal()).unwrap().map(|entry| entry.unwrap());
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with("values-"));
    let file = files.max_by_key(|file| file.metadata().unwrap().len()).unwrap().path();
    let file = fs::File::options().write(true).open(file).unwrap();
    file.set_len(file.metadata().unwrap().len() - 20_000).unwrap();
    let verify = |site: &Site| site.place.run(&["store", "verify", site.journal().to_str().unwrap()]);
    assert!(verify(&site).expect(1).stdout.contains("the file ends there"));

    site.start();
    site.servers.wait_until_up();
    let client = site.client();
    let lost: Vec<_> = names.iter().filter(|name| client.get(name).is_err()).collect();
    assert_eq!(lost.len(), 1);
    client.set(lost[0], "short").unwrap();
    site.shorten_log();
    site.stop();
    verify(&site).expect(0);
    site.start();
    site.servers.wait_until_up();
    assert!(!site.log().contains("damaged"), "{}", site.log());
}

#[test]
fn a_table_that_is_removed_while_the_server_runs_is_saved_by_a_backup() {
    let mut site = Site::with_gateway();
    // The server keeps the tables open that it has read. A compaction after the reads would replace them.
    site.pause_compaction();
    assert!(site.missing_keys().is_empty());
    fs::read_dir(site.index().join("tables"))
        .unwrap()
        .for_each(|table| fs::remove_file(table.unwrap().path()).unwrap());
    site.wait_for_command("backup");
    let [backup, start, restore]: [String; 3] = next_commands(&site.status()).try_into().unwrap();
    site.run(&backup);
    site.follow(&start, "");
    site.run(&restore);
    assert!(site.missing_keys().is_empty());
}

#[test]
fn a_lost_or_damaged_control_directory_of_the_only_server_loses_no_object() {
    let place = Place::new(1);
    let mut running = Cluster::serve(&place);
    place.run(&["set", "key", "value"]).expect(0);
    let control = place.path().join(".star/control/test/a");
    for is_removed in [false, true] {
        running.stop("a", Signal::TERM);
        if is_removed {
            fs::remove_dir_all(&control).unwrap();
        } else {
            fs::write(control.join("control.redb"), "garbage").unwrap();
        }
        running.start("a", &[]);
        let commands = || next_commands(&place.run(&["status"]).stdout);
        wait_until("the status names the recovery", || {
            commands().first().is_some_and(|it| it.contains("recover --name"))
        });
        let [recover, start]: [String; 2] = commands().try_into().unwrap();
        if is_removed {
            running.stop("a", Signal::TERM);
        } else {
            assert!(!running.wait_for_exit("a").success() && place.log("a").contains(&recover));
        }
        assert!(place.shell(&recover).contains("recovered: now start a"));
        running.spawn("a", site::pasted(&start));
        running.wait_until_up();
        assert_eq!(place.run(&["get", "key"]).expect(0).stdout.trim_end(), "value");
    }
    assert!(!place.path().join(".star/failure-test-a").exists());
}

#[test]
fn diverged_journals_have_their_own_advice_once_all_disks_are_mounted() {
    let place = Place::new(1);
    let disk = place.path().join("disk");
    fs::create_dir(&disk).unwrap();
    let place = place.with(&format!("[journal]\ndata_directories = {:?}", [&disk]));
    let mut running = Cluster::serve(&place);
    let set = |key: &str| place.run(&["set", key, &"x".repeat(100_000)]).expect(0);
    set("both");
    // Both copies must have the same starts, so the server cannot be stopped for this.
    running.signal("a", Signal::STOP);
    place.shell("cp -a .star older && cp -a disk older-disk");
    running.signal("a", Signal::CONT);
    set("here");
    running.stop("a", Signal::TERM);
    place.shell("mv .star first && mv older .star && rm -r disk && mv older-disk disk");
    running.start("a", &[]);
    running.wait_until_up();
    set("there");
    running.stop("a", Signal::TERM);
    place.shell("rm -r .star/journal && mv first/journal .star/journal && mv disk unmounted && mkdir disk");

    let wait_for_advice = |text: &str| {
        let mut line = String::new();
        wait_until(&format!("the status says {text:?}"), || {
            place.run(&["status"]).stdout.lines().next().unwrap_or_default().clone_into(&mut line);
            line.contains(text)
        });
        line
    };
    running.start("a", &[]);
    let advice = wait_for_advice("cannot use its disk");
    assert!(advice.contains("disk move") && !advice.contains("--lose-objects"), "{advice}");
    running.stop("a", Signal::TERM);
    place.shell("rm -r disk && mv unmounted disk");

    running.start("a", &[]);
    let [command]: [String; 1] = next_commands(&wait_for_advice("have diverged")).try_into().unwrap();
    let answer = Wire::ask_once(&place.addrs[0], &json!({"type": "GET", "key": "both"})).unwrap();
    assert_eq!(answer["code"], "NOT_SERVING");
    running.stop("a", Signal::TERM);
    running.spawn("a", site::pasted(&command));
    wait_until("the stars resume", || place.run(&["get", "both"]).code == Some(0));
    assert_eq!(place.run(&["get", "both"]).expect(0).stdout.trim(), "x".repeat(100_000));
}

#[test]
fn the_status_of_a_single_gateway_that_has_exited_names_the_command_of_its_error() {
    let mut site = Site::empty(true);
    site.start();
    site.wait_for_gateway();
    site.client().set(&name(0), value(0)).unwrap();
    site.stop();
    fs::write(site.place.path().join("it's data/keys/ca.key"), "garbage").unwrap();
    site.start();
    let command = site.wait_for_command("--repair");
    wait_until("the error names the same command", || site.log().contains(&command));
    site.follow(&command, "");
    assert_eq!(site.s3_get(&name(0)), (200, value(0)));
}

#[test]
fn a_gateway_answers_while_it_waits_for_its_cluster() {
    let mut site = Site::empty(false);
    site.start_gateway();
    wait_until("the gateway says what it waits for", || {
        let (status, body) = site.s3_get("bucket/key");
        assert!(status == 503 && body.contains("<Code>SlowDown</Code>"), "{body}");
        body.contains("no server answers")
    });
    assert_eq!([site.probe("/livez").0, site.probe("/readyz").0], [200, 503]);
    assert_eq!(site.s3_put("bucket/key", &vec![0; 8 << 20]), 503);
}

/// Starts a replica with a bad block and `--lose-objects`. Returns whether its index was rebuilt, instead of copied from the other.
fn replica_rebuilds_its_index(bug: &str) -> bool {
    let mut site = Site::with_servers(2);
    site.stop();
    site.damage_table(site::overwrite_block);
    site.servers.start("b", &[]);
    site.servers.start_with("a", |command| _ = command.arg("--lose-objects").env("STAR_PLANTED_BUG", bug));
    site.servers.wait_until_up();
    site.journal().with_extension("damaged-1").exists() && site.log().contains("the key index is rebuilt")
}

#[test]
fn an_index_with_another_replica_is_not_rebuilt() {
    assert!(!replica_rebuilds_its_index(""));
    assert_eq!(replica_rebuilds_its_index("index-rebuilt-at-a-replica"), cfg!(debug_assertions));
}
