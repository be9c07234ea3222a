//! The server processes of a test, by name.

use std::{
    borrow::BorrowMut,
    collections::BTreeMap,
    mem,
    ops::Deref,
    process::{Command, ExitStatus, Stdio},
};

use serde_json::Value;

use crate::{Place, Process, Signal, star, wait::wait_until_lasting};

/// Named server processes in a [`Place`], which this dereferences to. Dropping it kills them.
///
/// The stderr of each process is appended to `NAME.log`.
#[derive(Debug)]
pub struct Cluster {
    processes: BTreeMap<String, Process>,
    /// The directory in which the servers run.
    pub place: Place,
}

impl Cluster {
    /// Returns a cluster in which no server runs yet.
    pub fn new(place: &Place) -> Self {
        Self { processes: BTreeMap::new(), place: place.clone() }
    }

    /// Starts all configured servers, and waits until they are up.
    #[track_caller]
    pub fn serve(place: &Place) -> Self {
        Self::serve_with(place, |_, _| {})
    }

    /// Starts all configured servers, and waits until they are up. `change` gets the name and the command of each.
    #[track_caller]
    pub fn serve_with(place: &Place, change: impl Fn(&str, &mut Command)) -> Self {
        let mut cluster = Self::new(place);
        for name in &place.names {
            cluster.start_with(name, |command| change(name, command));
        }
        cluster.wait_until_up();
        cluster
    }

    /// Starts `star serve` with further flags, and does not wait for it.
    #[track_caller]
    pub fn start(&mut self, name: &str, flags: &[&str]) {
        self.start_with(name, |command| _ = command.args(flags));
    }

    /// Starts `star serve` with a changed command, and does not wait for it.
    #[track_caller]
    pub fn start_with(&mut self, name: &str, change: impl FnOnce(&mut Command)) {
        let mut command = star(self.path(), &["serve", "--name", name]);
        change(command.stdout(Stdio::null()));
        self.spawn(name, command);
    }

    /// Starts `star server add` with further flags, and does not wait for it.
    #[track_caller]
    pub fn add(&mut self, name: &str, addr: &str, flags: &[&str]) {
        let mut command = star(self.path(), &["server", "add", name, addr]);
        self.spawn(name, command.args(flags).stdout(Stdio::null()));
    }

    /// Starts any command as the server `name`, and returns its process.
    #[track_caller]
    pub fn spawn(&mut self, name: &str, mut command: impl BorrowMut<Command>) -> &mut Process {
        assert!(!self.is_started(name), "{name} is already started");
        let process = Process::spawn(command.borrow_mut().stderr(self.open_log(name)));
        self.processes.entry(name.to_owned()).or_insert(process)
    }

    /// Waits until `star status` shows at least as many servers as are started, and all of them are up.
    #[track_caller]
    pub fn wait_until_up(&self) {
        wait_until_lasting("all servers are up", || {
            let status = self.status();
            let is_up = |server: &Value| server["state"] == "up";
            status["servers"].as_array().is_some_and(|all| all.len() >= self.started_count() && all.iter().all(is_up))
        });
    }

    /// Returns whether a server was started, and neither stopped nor killed since. It may have exited on its own.
    pub fn is_started(&self, name: &str) -> bool {
        self.processes.contains_key(name)
    }

    /// Returns the number of started servers.
    pub fn started_count(&self) -> usize {
        self.processes.len()
    }

    /// Returns the process of a started server.
    #[track_caller]
    pub fn process(&mut self, name: &str) -> &mut Process {
        self.processes.get_mut(name).expect("a started server")
    }

    /// Returns the process id of a started server.
    #[track_caller]
    pub fn pid(&self, name: &str) -> u32 {
        self.processes.get(name).expect("a started server").id()
    }

    /// Sends a signal to a server. `STOP` pauses it, and `CONT` resumes it.
    #[track_caller]
    pub fn signal(&self, name: &str, which: Signal) {
        crate::signal(self.pid(name), which);
    }

    /// Sends a signal to all started servers.
    #[track_caller]
    pub fn signal_all(&self, which: Signal) {
        self.processes.values().for_each(|process| process.signal(which));
    }

    /// Sends a signal to a server, waits for its exit, and returns its exit code.
    #[track_caller]
    pub fn stop(&mut self, name: &str, which: Signal) -> Option<i32> {
        self.take(name).stop(which)
    }

    /// Waits for the exit of a server that something else has stopped.
    #[track_caller]
    pub fn wait_for_exit(&mut self, name: &str) -> ExitStatus {
        self.take(name).wait().expect("a child process")
    }

    /// Sends a signal to all started servers, and then waits for their exits.
    #[track_caller]
    pub fn stop_all(&mut self, which: Signal) {
        self.signal_all(which);
        for mut process in mem::take(&mut self.processes).into_values() {
            process.wait().expect("a child process");
        }
    }

    /// Stops one server after another, in the order of their names. Returns their exit codes.
    pub fn stop_in_turn(&mut self, which: Signal) -> Vec<Option<i32>> {
        mem::take(&mut self.processes).into_values().map(|mut process| process.stop(which)).collect()
    }

    /// Kills a server unless it has exited, and waits for its exit.
    #[track_caller]
    pub fn kill(&mut self, name: &str) {
        self.take(name).kill();
    }

    /// Kills several running servers, and only then waits for their exits.
    #[track_caller]
    pub fn kill_at_once(&mut self, names: &[impl AsRef<str>]) {
        names.iter().for_each(|name| self.signal(name.as_ref(), Signal::KILL));
        names.iter().for_each(|name| self.kill(name.as_ref()));
    }

    /// Kills a server, starts it again, and waits until all are up.
    #[track_caller]
    pub fn restart(&mut self, name: &str) {
        self.kill(name);
        self.start(name, &[]);
        self.wait_until_up();
    }

    #[track_caller]
    fn take(&mut self, name: &str) -> Process {
        self.processes.remove(name).expect("a started server")
    }
}

impl Deref for Cluster {
    type Target = Place;

    fn deref(&self) -> &Place {
        &self.place
    }
}
