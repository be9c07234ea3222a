//! The cluster of the damage matrix: servers with small stores and small log files, which get JSON requests one at a time.

use std::{fs, io, path::PathBuf, process::ExitStatus, time::Duration};

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, Signal, Wire, wait_until};

use crate::damage_matrix::cell::Cell;

pub(crate) const STARS: u16 = 8;
pub(crate) const LEASE: Duration = Duration::from_millis(1_200);
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// The size of log files and value files. Snapshots begin when the log is three times as long.
const SEGMENT_BYTES: usize = 256 << 10;

/// The same for cells with holes.
pub(crate) const LARGE_SEGMENT_BYTES: usize = 3_600 << 10;

/// Creates a directory with the configuration of a cell's cluster.
pub(crate) fn place_for(cell: Cell) -> Place {
    let replicas = if cell.servers == 5 { 2 } else { 0 };
    let place =
        Place::new(cell.servers).with_lease(LEASE).with_cluster(&format!("stars = {STARS}\nreplicas = {replicas}"));
    if has_cold_keys(cell) {
        place.edit_config("[store]\n", "[store]\nentries_max = 160\n");
    }
    place.with_capacity(if cell.has_large_files() { "32 MiB" } else { "1 MiB" }).with(&format!(
        "[control]\nlease_drift_margin_ms = 120\n\
         [journal]\nsync = \"{}\"\n[limits]\nvalue_bytes_max = \"64 KiB\"\n[server]\nreaders = 1",
        cell.sync.label(),
    ))
}

/// Returns whether most keys are in key indexes, whose tables then take the damage to snapshots.
pub(crate) fn has_cold_keys(cell: Cell) -> bool {
    std::env::var("DAMAGE_COLD_KEYS").is_ok_and(|value| !value.is_empty()) && !cell.has_large_files()
}

/// Returns a server's `journal` or `control` directory.
pub(crate) fn directory(root: &std::path::Path, kind: &str, server: usize) -> PathBuf {
    root.join(kind).join("test").join(char::from(b'a' + server as u8).to_string())
}

/// The servers of a cell, by number, and the size of their log files. Dropping this kills them, and removes their mapped stores.
pub(crate) struct CellCluster(pub(crate) Cluster, usize);

impl CellCluster {
    pub(crate) fn new(place: &Place, cell: Cell) -> Self {
        Self(Cluster::new(place), if cell.has_large_files() { LARGE_SEGMENT_BYTES } else { SEGMENT_BYTES })
    }

    pub(crate) fn servers(&self) -> std::ops::Range<usize> {
        0..self.0.names.len()
    }

    pub(crate) fn start(&mut self, server: usize) {
        self.start_with(server, &[], None);
    }

    fn start_with(&mut self, server: usize, flags: &[&str], bug: Option<&str>) {
        let name = self.0.names[server].clone();
        let segment_bytes = self.1.to_string();
        self.0.start_with(&name, |command| {
            command.args(flags).env("TEST_STAR_SEGMENT_BYTES", segment_bytes);
            command.envs(bug.map(|bug| ("STAR_PLANTED_BUG", bug)));
        });
    }

    pub(crate) fn start_all(&mut self) {
        self.servers().for_each(|server| self.start(server));
    }

    pub(crate) fn start_all_with_bug(&mut self, bug: Option<&str>) {
        self.servers().for_each(|server| self.start_with(server, &[], bug));
    }

    pub(crate) fn start_accepting_loss_everywhere(&mut self) {
        self.servers().for_each(|server| self.start_with(server, &["--lose-objects"], None));
    }

    /// Starts all servers, the first with `--lose-objects`.
    pub(crate) fn start_all_accepting_loss(&mut self) {
        self.start_with(0, &["--lose-objects"], None);
        self.servers().skip(1).for_each(|server| self.start(server));
    }

    /// Stops all servers, and removes their mapped stores.
    pub(crate) fn stop_all(&mut self, signal: Signal) {
        self.0.stop_all(signal);
        let _ = fs::remove_dir_all(self.0.stores());
    }

    /// Returns the exit status of a server that exited on its own, and forgets the process.
    pub(crate) fn take_exit(&mut self, server: usize) -> Option<ExitStatus> {
        let name = self.0.names[server].clone();
        (self.is_running(server) && self.0.process(&name).has_exited()).then(|| self.0.wait_for_exit(&name))
    }

    pub(crate) fn is_running(&self, server: usize) -> bool {
        self.0.is_started(&self.0.names[server])
    }

    pub(crate) fn ask(&self, server: usize, request: &Value) -> io::Result<Value> {
        let mut wire = Wire::try_connect(&self.0.addrs[server], Duration::from_secs(5))?;
        wire.send(request)?;
        Ok(serde_json::from_slice(&wire.answer_text()?)?)
    }

    /// Returns for each star whether the server reports serving it. All false if it does not answer.
    pub(crate) fn serving(&self, server: usize) -> Vec<bool> {
        let status = self.ask(server, &json!({"type": "STATUS"})).unwrap_or_default();
        (0..usize::from(STARS)).map(|star| status["server"]["stars"][star]["serving"] == true).collect()
    }

    /// Waits until every star has all its replicas, and returns them by star.
    pub(crate) fn await_replicas(&self) -> Vec<Vec<usize>> {
        let wanted = if self.servers().len() == 5 { 2 } else { self.servers().len() };
        let mut replicas: Vec<Vec<usize>> = Vec::new();
        wait_until("all replicas serve", || {
            let serving: Vec<_> = self.servers().map(|server| self.serving(server)).collect();
            let of_star = |star: usize| self.servers().filter(|server| serving[*server][star]).collect();
            replicas = (0..usize::from(STARS)).map(of_star).collect();
            replicas.iter().all(|servers| servers.len() == wanted) && serving.iter().all(|stars| stars.contains(&true))
        });
        replicas
    }
}

impl Drop for CellCluster {
    fn drop(&mut self) {
        self.stop_all(Signal::KILL);
    }
}
