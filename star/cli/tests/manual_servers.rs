//! Runs the commands of `docs/operate/servers.md` in order, each machine in a directory of its own.
//!
//! `b$ COMMAND` runs on machine `b`. A command that ends in `&` is that machine's server, and `$SERVER_PID` is its process.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};
use star::{BlockingClient, Options};
use star_test_support::{Cluster, Place, Run, free_addr, shell_command, wait_until};

/// Returns a command that runs a script on a machine. Each machine's server is in the cluster under the machine's name.
fn shell_on(cluster: &Cluster, machine: &str, script: &str) -> Command {
    let directory = cluster.path().join(machine);
    fs::create_dir_all(&directory).expect("a directory");
    let mut shell = shell_command(&directory, script);
    // Each machine has its own shared memory.
    shell.env("STAR_STORE__DIRECTORY", directory.join("shm"));
    shell.envs(cluster.is_started(machine).then(|| ("SERVER_PID", cluster.pid(machine).to_string())));
    shell
}

fn run_on(cluster: &mut Cluster, machine: &str, command: &str) -> String {
    if let Some(command) = command.strip_suffix(" &") {
        let server = shell_on(cluster, machine, &format!("exec {command} >&2"));
        cluster.spawn(machine, server);
        wait_until_settled(cluster, machine);
        return String::new();
    }
    let output = shell_on(cluster, machine, &format!("exec 2>&1; {command}")).output().expect("sh runs");
    let output = Run::of(&output).expect(0).stdout;
    if command.starts_with("kill ") {
        cluster.wait_for_exit(machine);
    }
    output
}

/// Waits until all running servers hold all stars, and as many as possible vote.
fn wait_until_settled(cluster: &Cluster, machine: &str) {
    let count = cluster.started_count();
    wait_until(&format!("the server of {machine} has joined"), || {
        let output = shell_on(cluster, machine, "star status --json 2> /dev/null").output().expect("sh runs");
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let (Some(servers), Some(stars)) = (status["servers"].as_array(), status["stars"].as_array()) else {
            return false;
        };
        let is_whole =
            |star: &Value| star["members"].as_array().map(Vec::len) == Some(count) && star["joining"] == json!([]);
        let up: Vec<_> = servers.iter().filter(|server| server["state"] == "up").collect();
        let is_member = |server: &&&Value| {
            let client = server["addr"]
                .as_str()
                .and_then(|addr| BlockingClient::connect(&[addr.to_owned()], Options::one_server()).ok());
            let mut responses = client.iter().flat_map(BlockingClient::status).filter_map(|(_, status)| status.ok());
            responses.any(|status| status.contains(r#""role":"member""#))
        };
        let voters = if count < 3 { 1 } else { 3 };
        up.len() == count
            && !stars.is_empty()
            && stars.iter().all(is_whole)
            && up.iter().filter(is_member).count() == voters
    });
}

#[test]
fn the_commands_replace_every_machine_and_keep_the_objects() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operate/servers.md");
    let mut page = fs::read_to_string(page).expect("the page");
    let addrs: Vec<_> = (0..6).map(|_| free_addr()).collect();
    for (number, addr) in (1..).zip(&addrs) {
        page = page.replace(&format!("10.0.0.{number}:7000"), addr);
    }
    let mut cluster = Cluster::new(&Place::empty());
    let config = format!(
        "[cluster]\nservers = [{{ name = \"a\", addr = \"{}\" }}]\n[store]\ncapacity_bytes = \"256 MiB\"",
        addrs[0]
    );
    run_on(&mut cluster, "a", &format!("echo '{config}' > config.toml"));
    run_on(&mut cluster, "a", "star serve --name a &");
    run_on(&mut cluster, "a", "star set k v");

    let blocks = page.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut output = String::new();
    for line in blocks.flat_map(str::lines) {
        match line.split_once("$ ") {
            Some((machine, command)) => output = run_on(&mut cluster, machine, command),
            None => assert!(output.trim_end().ends_with(line.trim_start_matches("...")), "{line}: {output}"),
        }
    }

    run_on(&mut cluster, "d", "kill -9 $SERVER_PID");
    run_on(&mut cluster, "b", "star set later v --timeout 1min");
    assert_eq!(run_on(&mut cluster, "new", "star get k --timeout 1min"), "v");
}
