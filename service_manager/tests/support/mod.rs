//! The directory of a test of `service_manager`. Dropping it stops the services that still run there.

use std::{
    fs,
    io::{self, ErrorKind},
    net::{SocketAddr, TcpListener},
    ops::Deref,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use serde_json::Value;
use star_test_support::{Place, Run, ask_redis, free_port, is_running};

/// A [`Place`] whose configuration also names a service directory and a Redis.
pub(crate) struct ManagedPlace {
    place: Place,
    /// The port of each server, in the order of their names.
    pub(crate) ports: Vec<u16>,
    pub(crate) redis_port: u16,
    variables: Vec<(String, String)>,
}

impl ManagedPlace {
    /// Creates a place for so many servers that keep objects in their stores only.
    pub(crate) fn without_journals(servers: u16) -> Self {
        Self::around(Place::new(servers).without_journals())
    }

    /// Creates a place for so many servers: a, b, c …
    pub(crate) fn new(servers: u16) -> Self {
        Self::around(Place::new(servers))
    }

    fn around(place: Place) -> Self {
        server_program();
        let redis_port = free_port();
        let sections = format!(
            "[control]\nredis_url = \"redis://:pass%20word@127.0.0.1:{redis_port}/1\"\n[service]\ndirectory = \"{}\"",
            place.path().join("services").display()
        );
        let ports = place.addrs.iter().map(|addr| addr.parse::<SocketAddr>().expect("an address").port()).collect();
        Self { place: place.with_capacity("160 MiB").with(&sections), ports, redis_port, variables: Vec::new() }
    }

    /// Sends commands to the managed Redis, after its password, and returns all replies.
    pub(crate) fn ask_redis(&self, commands: &str) -> io::Result<String> {
        ask_redis(self.redis_port, &format!("AUTH \"pass word\"\r\n{commands}"))
    }

    /// Sets an environment variable for all calls.
    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    pub(crate) fn addr(&self, server: usize) -> String {
        self.addrs[server].clone()
    }

    pub(crate) fn services(&self) -> PathBuf {
        self.path().join("services")
    }

    /// A call of `service_manager`, not made yet.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_service_manager"));
        command.args(args).arg("--config").arg(self.config()).current_dir(self.path());
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Calls `service_manager` and waits until it ends.
    pub(crate) fn call(&self, args: &[&str]) -> Run {
        Run::of(&self.command(args).output().expect("service_manager can be started"))
    }

    /// Calls it, and demands that all is well.
    pub(crate) fn succeed(&self, args: &[&str]) -> Run {
        let done = self.call(args);
        assert_eq!(done.code, Some(0), "{args:?}: {done:#?}");
        done
    }

    /// The services as `status all --json` shows them, with its exit code.
    pub(crate) fn status(&self) -> (i32, Value) {
        let done = self.call(&["status", "--json"]);
        (done.code.unwrap_or(-1), done.json()["services"].clone())
    }

    /// The process of each star server, by its name.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let (_, services) = self.status();
        let processes = services[1]["processes"].as_array().expect("processes").clone();
        processes.iter().map(|process| process["pid"].as_u64().expect("a pid") as u32).collect()
    }

    /// Demands that nothing is left: no process, no port, no store, no record; only logs and the data of the
    /// control planes.
    pub(crate) fn assert_nothing_left(&self, pids: &[u32]) {
        for pid in pids {
            assert!(!is_running(*pid), "process {pid} still runs");
        }
        for port in self.ports.iter().chain([&self.redis_port]) {
            drop(TcpListener::bind(("127.0.0.1", *port)).expect("the port is free again"));
        }
        // What the servers hold stays for the next start, in whole files.
        let unfinished: Vec<_> = files(&self.stores()).into_iter().filter(|path| path.extension().is_some()).collect();
        assert!(unfinished.is_empty(), "left: {unfinished:?}");
        for path in files(&self.services()) {
            let inside = path.strip_prefix(self.services()).expect("it was found there");
            let may_stay =
                ["logs", "redis/appendonlydir", "control", "journal"].iter().any(|kept| inside.starts_with(kept));
            // Where stores were kept, it is known which control plane they belong to; no process is.
            let names_no_process = || fs::read_to_string(&path).is_ok_and(|text| text.contains("\"processes\": []"));
            assert!(may_stay || names_no_process(), "left: {}", path.display());
        }
    }
}

impl Deref for ManagedPlace {
    type Target = Place;

    fn deref(&self) -> &Place {
        &self.place
    }
}

impl Drop for ManagedPlace {
    fn drop(&mut self) {
        // A test that failed may have left something running.
        let done = self.call(&["stop", "all", "--grace", "2s"]);
        if std::thread::panicking() {
            for path in files(&self.services().join("logs")) {
                eprintln!("{}:\n{}", path.display(), fs::read_to_string(&path).unwrap_or_default());
            }
        } else {
            assert_eq!(done.code, Some(0), "{done:#?}");
        }
    }
}

/// All files under a directory, except those for Git; none if it is not there.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => panic!("{}: {error}", directory.display()),
    };
    let paths = entries.map(|entry| entry.expect("an entry").path()).filter(|path| !path.ends_with(".gitignore"));
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// The memory of its own that a process has in use, in bytes. Its mapped store, which it shares and whose size is fixed,
/// is not part of it.
pub(crate) fn resident_bytes(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).expect("a line of the kernel's");
    line.split_ascii_whitespace().nth(1).and_then(|number| number.parse::<u64>().ok()).expect("a number") << 10
}

/// The `star` program beside `service_manager`, built if it is not there yet: a test of this package alone does not
/// build it.
pub(crate) fn server_program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let path = Path::new(env!("CARGO_BIN_EXE_service_manager")).with_file_name("star");
        if !path.is_file() {
            let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
            let release = path.parent().is_some_and(|parent| parent.ends_with("release"));
            let profile: &[&str] = if release { &["--release"] } else { &[] };
            let built = Command::new(cargo).args(["build", "-p", "star-cli"]).args(profile).status();
            assert!(built.expect("cargo can be started").success(), "the package star-cli can be built");
        }
        path
    })
}
