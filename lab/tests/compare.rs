//! `star compare`: the same loads on several systems.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
};

use star_test_support::{Place, Process, Run, Signal, signal, star, wait_until};

fn compare(place: &Place, more: &[&str]) -> Run {
    place
        .run(&[&["compare", "--seconds", "0.3", "--rounds", "1", "--out", "report", "--json"], more].concat())
        .expect(0)
}

fn report(place: &Place, name: &str) -> String {
    fs::read_to_string(place.path().join("report").join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

#[test]
fn star_stands_beside_others_on_redis_too_and_nothing_is_left() {
    let place = Place::new(1).with_default_lease();
    let run = compare(&place, &["--rows", "SET, 1", "--systems", "star,redis"]);
    let cells = run.json();
    let cells = cells.as_array().expect("cells");
    assert_eq!(cells.len(), 4, "two rows of two systems: {run:#?}");
    for cell in cells {
        let report = &cell["reports"][0];
        assert_eq!((&report["errors"], &cell["servers"]), (&0.into(), &3.into()), "{cell}");
        for counted in ["cpu_us_per_op", "busiest_cpu_us_per_op", "messages_per_op", "bytes_per_op"] {
            assert!(report[counted].as_f64() > Some(0.0), "{counted}: {cell}");
        }
        assert_eq!(cell.get("placement"), None, "Star has placements only beside CRAQ");
        // At the least the value goes to two other servers, and comes from the client.
        assert!(report["bytes_per_op"].as_f64() > Some(300.0), "{cell}");
    }
    let table = report(&place, "table.md");
    assert_eq!(table.matches("| SET, 16 clients |").count(), 6, "throughput, cost, counts, and three ratios: {table}");
    assert!(table.contains(&format!("Versions: star {}, redis ", star_core::VERSION)), "{table}");
    assert!(table.lines().next().is_some_and(|command| command.contains(" --rows 'SET, 1'")), "{table}");
    let plot = report(&place, "throughput.svg");
    assert!(plot.contains("SET, 16 clients") && plot.contains("redis") && plot.ends_with("</svg>\n"), "{plot}");
    let left = place.left_behind();
    assert!(left.iter().all(|path| path.starts_with(place.path().join("report"))), "{left:?}");
    assert!(!place.path().join("report/by_servers.svg").exists(), "one number of servers makes no line");
}

#[test]
fn a_system_that_fails_to_start_ends_the_command_with_its_cause_after_the_results() {
    let place = Place::new(1).with_default_lease();
    let broken = place.path().join("redis-server");
    fs::write(&broken, "#!/bin/sh\necho 'out of order'\nexit 7\n").expect("a file");
    fs::set_permissions(&broken, fs::Permissions::from_mode(0o755)).expect("a program");
    let args = ["--systems", "redis,star", "--servers", "1", "--rows", "SET, 64", "--rounds", "1", "--seconds", "0.1"];
    let run =
        star(place.path(), &[&["compare", "--out", "report"], &args[..]].concat()).env("PATH", place.path()).output();
    let run = Run::of(&run.expect("the program runs")).expect(1);
    assert!(run.stdout.contains("SET, 64 clients") && run.stdout.contains("/s, "), "{run:#?}");
    for text in [&run.stderr, &report(&place, "table.md")] {
        assert!(text.contains("redis failed on 1 server: redis-server exited with exit status: 7"), "{text}");
        assert!(text.contains("out of order"), "{text}");
    }
}

#[test]
fn a_craq_node_without_space_is_reported_with_its_log_on_a_small_disk() {
    let place = Place::new(1).with_default_lease();
    let run = "mount -t tmpfs -o size=128m none stores && star compare --systems craq --rows SET,";
    let output = place.shell(&format!("mkdir stores; unshare --map-root-user --mount sh -c '{run}'; echo exit $?"));
    for expected in ["craq failed on 3 servers: craq exited with", "reserve space", "exit 1"] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
fn only_star_journal_has_a_journal_in_memory() {
    let place = Place::new(1).with_default_lease();
    let args = ["--systems", "star,star-journal", "--servers", "1", "--rows", "SET, 64", "--seconds", "0.1"];
    let mut compare = star(place.path(), &[&["compare", "--out", "report", "--rounds", "99"], &args[..]].concat());
    let mut compare = Process::spawn(compare.stdout(Stdio::null()));
    wait_until("figures of the first round", || place.path().join("report/table.md").exists());
    let clusters = fs::read_dir(place.stores()).expect("the stores").flatten();
    let mut has_journal: Vec<bool> = clusters.map(|cluster| cluster.path().join("journal").exists()).collect();
    has_journal.sort_unstable();
    assert_eq!(compare.stop(Signal::INT), Some(130));
    assert_eq!(has_journal, [false, true]);
}

#[test]
fn a_system_that_cannot_sync_is_named() {
    let place = Place::new(1).with_default_lease();
    let run = compare(&place, &["--systems", "star,craq", "--servers", "1", "--rows", "SET, 1 client", "--synced"]);
    assert!(run.stderr.contains("craq syncs nothing") && !run.stderr.contains("star syncs nothing"), "{run:#?}");
}

/// Measures 16 KiB writes on Star and on CRAQ in network namespaces, and returns each run's writes per second.
fn rate_limited_writes(limit: &str) -> Vec<f64> {
    let place = Place::new(1).with_default_lease();
    let systems = ["--systems", "star,craq", "--craq-layouts", "single,mesh", "--set", "journal.sync=off"];
    let load = [
        "compare",
        "--seconds",
        "1",
        "--rounds",
        "1",
        "--rows",
        "SET of 16 KiB",
        "--json",
        "--apart",
        limit,
        "200mbit",
    ];
    let cells = place.run(&[&load[..], &systems].concat()).expect(0).json();
    assert_eq!(place.left_behind(), Vec::<std::path::PathBuf>::new());
    let cells = cells.as_array().expect("cells");
    let runs: Vec<_> = cells.iter().map(|cell| (cell["system"].as_str(), cell["layout"].as_str())).collect();
    assert_eq!(runs, [(Some("star"), None), (Some("craq"), Some("single")), (Some("craq"), Some("mesh"))]);
    cells.iter().map(|cell| cell["reports"][0]["write"]["ops_per_s"].as_f64().expect("a rate")).collect()
}

/// How many values of 16 KiB fit through 200 Mbit/s in a second, plus the 128 that were in flight when counting began.
const ONE_LINK: f64 = 200e6 / 8.0 / 16_384.0 + 128.0;

// A slow machine only lowers the throughput, so these tests check upper bounds, which an unlimited network exceeds.
#[test]
fn each_cluster_size_removes_its_network_in_network_namespaces() {
    let place = Place::new(1).with_default_lease();
    let load = ["compare", "--seconds", "0.1", "--rows", "SET, 64", "--systems", "star", "--servers", "2,3"];
    let reports = place.run(&[&load[..], &["--apart", "--json"]].concat()).expect(0).json()[1]["reports"].take();
    assert_eq!(reports.as_array().map(Vec::len), Some(5), "a system alone has the least number of rounds");
    assert!(reports[2]["errors"] == 0 && reports[2]["cpu_us_per_op"].as_f64() > Some(0.0), "{reports}");
    assert_eq!(place.left_behind(), Vec::<std::path::PathBuf>::new());
}

/// Returns whether this machine has tun devices. If not, it checks that the command says so.
fn can_delay_links(place: &Place) -> bool {
    let create = "unshare --net ip tuntap add dev tun0 mode tun";
    let has_devices = Command::new("bash").args(["-c", create]).output().expect("bash runs").status.success();
    if !has_devices {
        let run = place.run(&["compare", "--apart", "--link-delay", "2ms"]).expect(1);
        assert!(run.stderr.contains("--link-delay needs"), "{run:#?}");
    }
    has_devices
}

#[test]
fn a_delay_below_a_millisecond_is_applied_and_its_cost_reported_in_network_namespaces() {
    let place = Place::new(1).with_default_lease();
    if !can_delay_links(&place) {
        return;
    }
    let load = ["--rows", "SET, 1 client", "--systems", "star", "--apart", "--link-delay", "0.75ms"];
    let cell = compare(&place, &load).json()[0].take();
    assert!(cell["reports"][0]["write"]["p50_us"].as_f64() > Some(1500.0), "{cell}");
    for counted in ["delay_cpu_share", "delay_late_us", "server_messages_per_op"] {
        assert!(cell["counts"][0][counted].as_f64() > Some(0.0), "{counted}: {cell}");
    }
    assert!(report(&place, "table.md").contains("cost of the delay"));
}

// A slow machine only adds to a latency.
// The delay is virtual, and long beside a turn's CPU time. So the speed of the machine hardly matters.
#[test]
fn in_virtual_time_a_lone_write_takes_the_delays_of_its_protocol() {
    let place = Place::new(1).with_default_lease();
    let load =
        ["--systems", "star,craq", "--virtual-time", "--link-delay", "12ms", "--servers", "5", "--rows", "SET, 1 c"];
    let cells = compare(&place, &load).json();
    // Star at its leader, and CRAQ at its head and at its tail.
    let expected = [2.0, 8.0, 5.0];
    assert_eq!(cells.as_array().map(Vec::len), Some(expected.len()), "{cells}");
    for (cell, delays) in cells.as_array().expect("cells").iter().zip(expected) {
        let measured = 1.0 / cell["reports"][0]["write"]["ops_per_s"].as_f64().expect("a rate") / 0.012;
        assert!(measured > delays && measured < 1.25 * delays, "{measured} delays instead of {delays}: {cell}");
    }
    assert!(report(&place, "table.md").contains("Modelled are 12ms of delay"));
}

#[test]
fn in_virtual_time_loads_complete_within_the_rate_of_the_interfaces() {
    let place = Place::new(1).with_default_lease();
    let model = ["--systems", "star,craq", "--virtual-time", "--interface-rate", "200mbit", "--craq-layouts", "single"];
    let cells =
        compare(&place, &[&model[..], &["--rows", "SET of 64", "--rows", "50 % GET, 64 clients, one"]].concat()).json();
    assert_eq!(cells.as_array().map(Vec::len), Some(4), "{cells}");
    for cell in cells.as_array().expect("cells") {
        let report = &cell["reports"][0];
        assert!(report["errors"] == 0 && report["write"]["ops"].as_u64() > Some(0), "{cell}");
        let figure = |name: &str| report[name].as_f64().expect("a number");
        let writes = report["write"]["ops"].as_f64().expect("a number");
        if cell["row"] == "SET of 64 KiB, 16 clients" {
            // Every server receives every value, but for the 16 that were in flight when counting began.
            assert!((writes - 16.0) * 65_536.0 < figure("seconds") * 25e6, "{cell}");
        } else {
            assert!(report["read"]["ops"].as_u64() > Some(0) && figure("busiest_cpu_us_per_op") > 0.0, "{cell}");
        }
    }
    let left = place.left_behind();
    assert!(left.iter().all(|path| path.starts_with(place.path().join("report"))), "{left:?}");
    assert!(place.run(&["compare", "--virtual-time"]).expect(2).stderr.contains("--systems star,craq"));
}

#[test]
fn apart_names_what_it_needs() {
    let place = Place::new(1).with_default_lease();
    let run = star(place.path(), &["compare", "--systems", "star", "--apart"]).env("PATH", place.path()).output();
    let run = Run::of(&run.expect("the program runs")).expect(1);
    assert!(run.stderr.contains("--apart needs root and the package iproute2"), "{run:#?}");
    assert!(place.run(&["compare", "--link-rate", "200mbit"]).expect(2).stderr.contains("--apart"));
}

#[test]
fn what_was_measured_by_then_is_kept_when_it_is_interrupted() {
    let place = Place::new(1).with_default_lease();
    let report = place.path().join("report/table.md");
    let args = ["--seconds", "0.2", "--rounds", "99", "--servers", "1", "--systems", "star", "--rows", "SET, 1"];
    let compare = star(place.path(), &[&["compare", "--out", "report"], &args[..]].concat())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program runs");
    wait_until("figures of the first round", || report.exists());
    signal(compare.id(), Signal::INT);
    let run = Run::of(&compare.wait_with_output().expect("it ends")).expect(130);
    assert!(run.stdout.contains("SET, 16 clients") && run.stderr.contains("interrupted"), "{run:#?}");
    let table = fs::read_to_string(&report).expect("a table");
    assert!(table.contains("medians of an incomplete run"), "{table}");
    let left = place.left_behind();
    assert!(left.iter().all(|path| path.starts_with(place.path().join("report"))), "{left:?}");
}

#[test]
fn what_is_not_there_is_left_out_and_what_makes_no_sense_is_refused() {
    let place = Place::new(1).with_default_lease();
    let unknown = place.run(&["compare", "--rows", "FLY"]).expect(2);
    assert!(unknown.stderr.contains("SET, 1 client"), "{unknown:#?}");
    fs::write(place.path().join("file"), "").expect("a file");
    let no_directory = place.run(&["compare", "--out", "file/report"]).expect(1);
    assert!(no_directory.stderr.contains("cannot create file/report"), "{no_directory:#?}");
    let nowhere = star(place.path(), &["compare", "--systems", "nats", "--rows", "SET, 1 client"])
        .env("PATH", place.path())
        .output()
        .expect("the program runs");
    let nowhere = Run::of(&nowhere).expect(0);
    assert!(nowhere.stderr.contains("skipping nats: cannot start nats-server"), "{nowhere:#?}");
}

mod soak {
    use super::*;

    #[test]
    fn a_lone_write_takes_the_delays_of_its_protocol_in_network_namespaces() {
        let place = Place::new(1).with_default_lease();
        if !can_delay_links(&place) {
            return;
        }
        let load =
            ["--rows", "SET, 1 client", "--servers", "3", "--systems", "star,craq", "--craq-layouts", "single,tail"];
        let cells = compare(&place, &[&load[..], &["--apart", "--link-delay", "2ms"]].concat()).json();
        for (system, delays) in [(0, 2.0), (1, 4.0), (2, 3.0)] {
            let write = &cells[system]["reports"][0]["write"];
            assert!(write["p50_us"].as_f64() > Some(delays * 2000.0), "{write}");
        }
    }

    #[test]
    fn craq_runs_in_each_distinct_layout_and_messages_between_servers_are_counted() {
        let place = Place::new(1).with_default_lease();
        let rows = ["--rows", "SET, 1 client", "--rows", "GET, 64", "--rows", "50 % GET, 64 clients, Zipf"];
        let run = compare(&place, &[&rows[..], &["--systems", "star,craq"]].concat());
        let cells = run.json();
        let cells = cells.as_array().expect("cells");
        let layouts: Vec<&str> = cells.iter().map(|cell| cell["layout"].as_str().unwrap_or("star")).collect();
        let expected: [&[&str]; 3] =
            [&["star", "single", "tail"], &["star", "single"], &["star", "single", "nearest", "tail"]];
        assert_eq!(layouts, expected.concat());
        let further_placements = cells.iter().filter_map(|cell| cell["other_placements"].as_array()).flatten();
        let cells: Vec<_> = cells.iter().chain(further_placements).collect();
        let placements: Vec<&str> = cells.iter().filter_map(|cell| cell["placement"].as_str()).collect();
        assert_eq!(
            placements,
            ["leader", "nearest", "leader", "nearest", "nearest", "hub"],
            "the first of each row, and then the others"
        );
        let counts_calls = !run.stderr.contains("system calls are not counted");
        for cell in cells {
            let counts = &cell["counts"][0];
            assert_eq!(cell["reports"][0]["errors"], 0, "{cell}");
            assert_eq!(counts["system_calls_per_op"].as_f64() > Some(0.0), counts_calls, "{cell}");
            let messages = counts["server_messages_per_op"].as_f64().expect("a count");
            if cell["row"] == "SET, 1 client" {
                assert!(messages >= 2.0, "the value goes to two other servers: {cell}");
            } else if cell["row"] == "GET, 64 clients" {
                assert!(messages < 1.0, "a client's request and its response do not count: {cell}");
            }
        }
        let table = report(&place, "table.md");
        assert!(table.contains(" calls, nearest") && table.contains(" calls, single"), "{table}");
        assert!(table.contains("(one round), nearest / single"), "{table}");
    }

    #[test]
    fn interface_rates_bound_the_throughput_in_network_namespaces() {
        // Every server receives every value.
        for writes in rate_limited_writes("--interface-rate") {
            assert!(writes > 0.0 && writes < 1.2 * ONE_LINK, "{writes} writes a second");
        }
    }

    #[test]
    fn link_rates_bound_the_throughput_in_network_namespaces() {
        let writes = rate_limited_writes("--link-rate");
        // A value crosses two of the six links. A single chain uses the same two for every value.
        for (writes, links) in writes.iter().zip([3.0, 1.0, 3.0]) {
            assert!(*writes > 0.0 && *writes < 1.2 * links * ONE_LINK, "{writes} writes a second");
        }
    }

    #[test]
    fn numbers_of_servers_shares_of_writes_and_fixed_rates_are_drawn() {
        let place = Place::new(1).with_default_lease();
        let cells = compare(&place, &["--systems", "star", "--servers", "3,1"]).json();
        let servers: Vec<_> = cells.as_array().expect("cells").iter().map(|cell| cell["servers"].clone()).collect();
        assert_eq!((&servers[0], servers.last()), (&1.into(), Some(&3.into())), "in order: {servers:?}");
        let at_a_rate = |cell: &&serde_json::Value| cell["row"] == "SET, 2,000 a second";
        let rated = cells.as_array().expect("cells").iter().find(at_a_rate).expect("a row at a fixed rate");
        assert_eq!(rated["reports"][0]["open_loop"]["wanted_per_s"], 2000.0, "{rated}");
        for (plot, says) in [
            ("by_servers.svg", "GET, 256 in flight on 16 connections"),
            ("by_write_share.svg", "writes (%)"),
            ("by_percentile.svg", "percentile"),
            ("throughput_1.svg", "operations per second, 1 server"),
            ("throughput_3.svg", "operations per second, 3 servers"),
        ] {
            let svg = report(&place, plot);
            assert!(svg.contains(says) && svg.contains("<poly") | svg.contains("<rect"), "{plot}: {svg}");
        }
        assert!(report(&place, "by_servers.svg").contains("<polyline"), "a line");
    }

    #[test]
    fn reads_at_one_server_have_rows_of_their_own_on_redis_too() {
        let place = Place::new(1).with_default_lease();
        let run = compare(&place, &["--rows", "GET at one server", "--systems", "star,craq,raft,redis"]);
        let cells = run.json();
        let cells = cells.as_array().expect("cells");
        assert_eq!(cells.len(), 8, "two rows of four systems: {run:#?}");
        for cell in cells {
            let report = &cell["reports"][0];
            assert_eq!((&report["errors"], &report["servers"]), (&0.into(), &3.into()), "{cell}");
            assert!(report["read"]["ops"].as_u64() > Some(0), "{cell}");
        }
        let (table, plot) = (report(&place, "table.md"), report(&place, "throughput.svg"));
        for row in ["GET at one server, 64 clients", "GET at one server, 256 in flight on 16 connections"] {
            assert!(table.contains(&format!("| {row} |")) && plot.contains(row), "{row}: {table}");
        }
    }

    #[test]
    fn systems_with_tls_stand_beside_those_without_on_redis_too() {
        let place = Place::new(1).with_default_lease();
        let rows = ["--rows", "SET, 256", "--rows", "GET of 64 KiB"];
        let cells = compare(&place, &[&rows[..], &["--systems", "star-tls,star,redis-tls"]].concat()).json();
        let cells = cells.as_array().expect("cells");
        assert_eq!(cells.len(), 6, "two rows of three systems: {cells:?}");
        for cell in cells {
            let report = &cell["reports"][0];
            assert_eq!((&report["errors"], &report["tls"]), (&0.into(), &(cell["system"] != "star").into()), "{cell}");
            assert!(report["cpu_us_per_op"].as_f64() > Some(0.0), "{cell}");
        }
        let left = place.left_behind();
        assert!(left.iter().all(|path| path.starts_with(place.path().join("report"))), "{left:?}");
    }

    #[test]
    fn writes_to_disk_have_a_row_where_a_system_has_a_disk_on_redis_too() {
        let place = Place::new(1).with_default_lease();
        let cells = compare(&place, &["--rows", "SET to disk", "--systems", "star,craq,redis"]).json();
        let cells = cells.as_array().expect("cells");
        assert_eq!(cells.len(), 2, "CRAQ has no disk: {cells:?}");
        for cell in cells {
            let report = &cell["reports"][0];
            assert!(report["errors"] == 0 && report["write"]["ops"].as_u64() > Some(0), "{cell}");
        }
        assert_eq!(cells[0]["system"], "star", "{cells:?}");
    }
}
