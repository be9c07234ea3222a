//! Where a server listens is its own business; others are told the address that the configuration gives it.

use std::process::{Command, Stdio};

use star_test_support::{Cluster, Place, Process, Run, star, wait_until};

/// Starts a cluster whose servers are configured at one address and listen on all.
#[test]
fn servers_that_listen_on_all_addresses_find_each_other_where_the_configuration_says() {
    let place = Place::new(3).with_cluster("listen = \"0.0.0.0\"\nopen = true");
    place.edit_config("127.0.0.1", "127.0.0.2");
    let _running = Cluster::serve(&place);
    let status = place.run(&["status", "--json"]).expect(0).json();
    for (server, addr) in status["servers"].as_array().expect("servers").iter().zip(&place.addrs) {
        assert_eq!(server["addr"], addr.replace("127.0.0.1", "127.0.0.2"));
        let elsewhere = addr.replace("127.0.0.1", "127.0.0.9");
        place.run(&["set", "k", "v", "--connect", &elsewhere]).expect(0);
        assert_eq!(server["is_exposed"], true, "whoever reaches the port has the objects");
    }
    let told = place.run(&["status"]).expect(0).stdout;
    assert!(told.contains("open to the network: a b c. Anyone who can reach their ports"), "{told}");
}

/// Debian gives a machine's own name the address 127.0.1.1. Needs no root, but a system that lets users have namespaces.
#[test]
fn a_server_that_is_configured_by_its_machines_own_name_is_reached_by_others_in_a_network_namespace() {
    const INSIDE: &str = "mount --bind hosts /etc/hosts && ip link set lo up && exec \"$@\"";
    let place = Place::new(1);
    let inside = |args: &[&str]| {
        let program = star(place.path(), &[]).get_program().to_owned();
        let mut command = Command::new("unshare");
        command.args(["-Urmn", "sh", "-c", INSIDE, "sh"]).arg(program).args(args).current_dir(place.path());
        command
    };
    std::fs::write(place.path().join("hosts"), "127.0.0.1 localhost\n127.0.1.1 node1\n").expect("a file");
    let probe = inside(&["--version"]).output().expect("this test needs unshare");
    assert!(probe.status.success(), "this test needs user namespaces and the program ip: {probe:?}");
    place.edit_config("127.0.0.1", "node1");
    let refused = Run::of(&inside(&["serve", "--name", "a"]).output().expect("a run")).expect(1).stderr;
    assert!(refused.contains("beyond loopback") && refused.contains("star keys init"), "{refused}");
    let running = Process::spawn(
        inside(&["serve", "--name", "a", "--set", "cluster.open=true"])
            .stdin(Stdio::null())
            .stderr(place.open_log("a")),
    );
    let said = || place.log("a");
    wait_until("the server serves", || said().contains("serving"));
    let text = said();
    assert!(text.contains("any client that reaches") && text.contains("overwrite and delete every object"), "{text}");
    assert!(text.contains("WARN") && text.contains("127.0.1.1") && text.contains("[cluster] listen"), "{text}");
    // The sockets of the server's own namespace: it listens on all addresses.
    let pid = running.id();
    let table = |name| std::fs::read_to_string(format!("/proc/{pid}/net/{name}")).unwrap_or_default();
    let port: u16 = place.addrs[0].rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let on_all = [format!("{:032X}:{port:04X}", 0), format!("{:08X}:{port:04X}", 0)];
    let tables = table("tcp6") + &table("tcp");
    assert!(on_all.iter().any(|addr| tables.contains(addr)), "{tables}");
}

/// While its keys are not required yet, a server may listen beyond loopback.
#[test]
fn a_client_of_another_machine_needs_a_key_in_a_network_namespace() {
    let place = Place::new(1).with_cluster("listen = \"127.0.0.1\"");
    let port = place.addrs[0].rsplit(':').next().expect("a port");
    let script = format!(
        r#"ip link set lo up && ip address add 10.9.0.1/32 dev lo
        trap 'kill $!; wait' EXIT
        serve() {{
            "$0" serve --name a "$@" >> a.log 2>&1 &
            until "$0" put k private > /dev/null 2>&1; do kill -0 $!; sleep 0.1; done
        }}
        remote() {{ "$0" get k --transport tcp --connect 10.9.0.1:{port} --set cluster.keys_directory=/dev/null "$@" 2>&1 || true; echo; }}
        serve; kill $!; wait
        "$0" keys init > /dev/null 2>&1
        serve --listen 0.0.0.0
        "$0" keys add app --read '' > /dev/null 2>&1
        remote; echo with a key; remote --key-file app.key"#
    );
    let mut command = Command::new("unshare");
    command.args(["-Urn", "sh", "-ec", &script]).arg(star_test_support::star_program()).current_dir(place.path());
    let said = Run::of(&command.output().expect("this test needs unshare")).expect(0).stdout;
    let (without_key, with_key) = said.split_once("with a key").expect("both calls");
    assert!(without_key.contains("is not connected over loopback") && !without_key.contains("private"), "{said}");
    assert_eq!(with_key.trim(), "private");
}
