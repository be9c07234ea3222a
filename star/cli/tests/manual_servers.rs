//! Runs the commands of `docs/operate/servers.md` in order, each machine in a directory of its own.
//!
//! `b$ COMMAND` runs on machine `b`. A command that ends in `&` is that machine's server, and `$SERVER_PID` is its process.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use serde_json::{Value, json};
use star::{BlockingClient, Options};
use star_test_support::free_port;
use tempfile::TempDir;

use crate::support::{self, Run, Running, wait_until};

/// The machines, and the server that runs on each.
struct Machines {
    root: TempDir,
    servers: BTreeMap<String, Running>,
}

impl Machines {
    fn shell(&self, machine: &str, command: &str) -> Command {
        let directory = self.root.path().join(machine);
        fs::create_dir_all(&directory).expect("a directory");
        let star = support::star(&directory, &[]);
        let programs = Path::new(star.get_program()).parent().expect("a directory");
        let path = format!("{}:{}", programs.display(), std::env::var("PATH").expect("PATH is set"));
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec 2>&1; {command}")]).current_dir(&directory).env_clear().env("PATH", path);
        // Each machine has its own shared memory.
        shell.env("STAR_STORE__DIRECTORY", directory.join("shm")).env("TEST_STAR_SYSTEM_CONFIG", "");
        shell.envs(self.servers.get(machine).map(|server| ("SERVER_PID", server.0[0].id().to_string())));
        shell
    }

    fn run(&mut self, machine: &str, command: &str) -> String {
        if let Some(command) = command.strip_suffix(" &") {
            let server = self.shell(machine, &format!("exec {command} >> log 2>&1")).spawn().expect("sh runs");
            self.servers.insert(machine.to_owned(), Running(vec![server]));
            self.wait_until_settled(machine);
            return String::new();
        }
        let output = Run::of(&self.shell(machine, command).output().expect("sh runs")).expect(0).stdout;
        if command.starts_with("kill ") {
            self.servers.remove(machine).expect("a server").0[0].wait().expect("it ends");
        }
        output
    }

    /// Waits until all running servers hold all stars, and as many as possible vote.
    fn wait_until_settled(&self, machine: &str) {
        let count = self.servers.len();
        wait_until(&format!("the server of {machine} has joined"), || {
            let output = self.shell(machine, "star status --json 2> /dev/null").output().expect("sh runs");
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
                let mut responses =
                    client.iter().flat_map(BlockingClient::status).filter_map(|(_, status)| status.ok());
                responses.any(|status| status.contains(r#""role":"member""#))
            };
            let voters = if count < 3 { 1 } else { 3 };
            up.len() == count
                && !stars.is_empty()
                && stars.iter().all(is_whole)
                && up.iter().filter(is_member).count() == voters
        });
    }
}

#[test]
fn the_commands_replace_every_machine_and_keep_the_objects() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operate/servers.md");
    let mut page = fs::read_to_string(page).expect("the page");
    let addrs: Vec<_> = (0..6).map(|_| format!("127.0.0.1:{}", free_port())).collect();
    for (number, addr) in (1..).zip(&addrs) {
        page = page.replace(&format!("10.0.0.{number}:7000"), addr);
    }
    let mut machines = Machines { root: tempfile::tempdir().expect("a directory"), servers: BTreeMap::new() };
    let config = format!(
        "[cluster]\nservers = [{{ name = \"a\", addr = \"{}\" }}]\n[store]\ncapacity_bytes = \"256 MiB\"",
        addrs[0]
    );
    machines.run("a", &format!("echo '{config}' > config.toml"));
    machines.run("a", "star serve --name a &");
    machines.run("a", "star set k v");

    let blocks = page.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    let mut output = String::new();
    for line in blocks.flat_map(str::lines) {
        match line.split_once("$ ") {
            Some((machine, command)) => output = machines.run(machine, command),
            None => assert!(output.trim_end().ends_with(line.trim_start_matches("...")), "{line}: {output}"),
        }
    }

    machines.run("d", "kill -9 $SERVER_PID");
    machines.run("b", "star set later v --timeout 1min");
    assert_eq!(machines.run("new", "star get k --timeout 1min"), "v");
}
