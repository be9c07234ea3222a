//! Test helper of the damage matrix: starts, signals and stops server processes with small stores and small log files, and sends JSON
//! requests to one server at a time.

use std::{
    fs,
    io::{self, Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::{Child, ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    damage_matrix::cell::Cell,
    support::{self, Place},
};

pub(crate) const STARS: u16 = 8;
pub(crate) const LEASE: Duration = Duration::from_millis(1_200);
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// The size of log files and value files. Snapshots begin when the log is three times as long.
const SEGMENT_BYTES: usize = 256 << 10;

/// Creates a directory with the configuration of a cell's cluster.
pub(crate) fn place_for(cell: Cell) -> Place {
    let place = Place::new(cell.servers).with(&format!(
        "[journal]\nsync = \"{}\"\n[limits]\nvalue_bytes_max = \"64 KiB\"\n[server]\nreaders = 1\n\
         [control]\nlease_ttl_ms = {}\nlease_drift_margin_ms = 120",
        cell.sync.label(),
        LEASE.as_millis()
    ));
    let path = place.path().join("config.toml");
    let replicas = if cell.servers == 5 { 2 } else { 0 };
    let config = fs::read_to_string(&path).expect("the configuration").replace("\"64 MiB\"", "\"1 MiB\"");
    let config = config.replace("[cluster]\n", &format!("[cluster]\nstars = {STARS}\nreplicas = {replicas}\n"));
    fs::write(path, config).expect("the configuration");
    place
}

/// Returns a server's `journal` or `control` directory.
pub(crate) fn directory(root: &std::path::Path, kind: &str, server: usize) -> PathBuf {
    root.join(kind).join("test").join(char::from(b'a' + server as u8).to_string())
}

pub(crate) fn log(place: &Place, server: usize) -> String {
    fs::read_to_string(place.path().join(format!("{}.log", place.names[server]))).unwrap_or_default()
}

/// Returns the last lines of each server's log.
pub(crate) fn log_tails(place: &Place) -> String {
    let end = |server: usize| {
        let lines: Vec<String> = log(place, server).lines().map(|line| format!("    {line:.300}\n")).collect();
        lines[lines.len().saturating_sub(12)..].concat()
    };
    (0..place.names.len()).map(end).collect()
}

/// The server processes of a test. They are killed when this is dropped.
pub(crate) struct Cluster<'p> {
    pub(crate) place: &'p Place,
    processes: Vec<Option<Child>>,
}

impl<'p> Cluster<'p> {
    pub(crate) fn new(place: &'p Place) -> Self {
        Self { place, processes: place.names.iter().map(|_| None).collect() }
    }

    pub(crate) fn servers(&self) -> std::ops::Range<usize> {
        0..self.processes.len()
    }

    pub(crate) fn start(&mut self, server: usize) {
        let name = &self.place.names[server];
        let log = fs::File::options().create(true).append(true).open(self.place.path().join(format!("{name}.log")));
        let mut command = support::star(self.place.path(), &["serve", "--name", name]);
        command.env("TEST_STAR_SEGMENT_BYTES", SEGMENT_BYTES.to_string());
        command.stdout(Stdio::null()).stderr(log.expect("a log file"));
        self.processes[server] = Some(command.spawn().expect("the program runs"));
    }

    pub(crate) fn start_all(&mut self) {
        self.servers().for_each(|server| self.start(server));
    }

    pub(crate) fn signal_all(&self, signal: Signal) {
        self.processes.iter().flatten().for_each(|process| support::signal(process.id(), signal));
    }

    /// Stops all servers, and removes their mapped stores.
    pub(crate) fn stop_all(&mut self, signal: Signal) {
        self.signal_all(signal);
        self.processes.iter_mut().filter_map(Option::take).for_each(|mut process| drop(process.wait()));
        let _ = fs::remove_dir_all(self.place.path().join("stores"));
    }

    /// Returns the exit status of a server that exited on its own, and forgets the process.
    pub(crate) fn take_exit(&mut self, server: usize) -> Option<ExitStatus> {
        let status = self.processes[server].as_mut()?.try_wait().expect("a child process")?;
        self.processes[server] = None;
        Some(status)
    }

    pub(crate) fn is_running(&self, server: usize) -> bool {
        self.processes[server].is_some()
    }

    pub(crate) fn ask(&self, server: usize, request: &Value) -> io::Result<Value> {
        let mut socket = TcpStream::connect(&self.place.addrs[server])?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        let text = request.to_string();
        socket.write_all(&[&(text.len() as u64).to_be_bytes(), text.as_bytes()].concat())?;
        let mut length = [0; 8];
        socket.read_exact(&mut length)?;
        let mut answer = vec![0; u64::from_be_bytes(length) as usize];
        socket.read_exact(&mut answer)?;
        Ok(serde_json::from_slice(&answer)?)
    }

    /// Returns for each star whether the server reports serving it. All false if it does not answer.
    pub(crate) fn serving(&self, server: usize) -> Vec<bool> {
        let status = self.ask(server, &json!({"type": "STATUS"})).unwrap_or_default();
        (0..usize::from(STARS)).map(|star| status["server"]["stars"][star]["serving"] == true).collect()
    }

    /// Waits until every star has all its replicas, and returns them by star.
    pub(crate) fn await_replicas(&self) -> Vec<Vec<usize>> {
        let wanted = if self.processes.len() == 5 { 2 } else { self.processes.len() };
        let mut replicas: Vec<Vec<usize>> = Vec::new();
        support::wait_until("all replicas serve", || {
            let serving: Vec<_> = self.servers().map(|server| self.serving(server)).collect();
            let of_star = |star: usize| self.servers().filter(|server| serving[*server][star]).collect();
            replicas = (0..usize::from(STARS)).map(of_star).collect();
            replicas.iter().all(|servers| servers.len() == wanted) && serving.iter().all(|stars| stars.contains(&true))
        });
        replicas
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        self.stop_all(Signal::KILL);
    }
}
