//! The state of one seed, and the operations on its repository. Each has a thread, but only one runs at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    rc::Rc,
    sync::{
        Arc,
        atomic::AtomicBool,
        mpsc::{self, Receiver, Sender},
    },
    thread,
};

use star::StarClient;
use star_backup::{
    Error, Flaw,
    repository::{
        BackupOptions, Finding, PruneOptions, Repository, RepositoryError, Run, RunId, Verified, VerifyOptions,
        format::RunRecord,
        storage::{DirectoryStorage, FileInfo, Storage},
    },
    restore::{self, Restorer, RunSource, Totals},
};
use star_history::random::Random;
use tempfile::TempDir;
use tokio::runtime::{Builder, Handle, Runtime};

use super::{
    damage::Damage,
    faults::{Action, Event, FaultyStorage, Trigger},
    policy::{Plan, START_MS},
    site::{Site, State},
};

/// What all seeds of a process share, because it is slow to create.
pub(super) struct Fixture {
    pub(super) source: Site,
    pub(super) target: Site,
    /// An empty repository, whose key all seeds use.
    template: Repository,
    pub(super) key_files: Vec<(String, Vec<u8>)>,
    pub(super) runtime: Runtime,
}

impl Fixture {
    pub(super) fn new([source, target]: &[String; 2]) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let template = Repository::create(Arc::new(DirectoryStorage::new(directory.path())), "passphrase").unwrap();
        let read = |file: FileInfo| (file.name.clone(), fs::read(directory.path().join(file.name)).unwrap());
        Self {
            source: Site::connect(source, runtime.handle()),
            target: Site::connect(target, runtime.handle()),
            template,
            key_files: files_in(directory.path(), "").into_iter().map(read).collect(),
            runtime,
        }
    }
}

fn files_in(root: &Path, prefix: &str) -> Vec<FileInfo> {
    DirectoryStorage::new(root).list_all(prefix).unwrap()
}

/// What the model knows about a run that has begun. Times are numbers of steps.
pub(super) struct RunModel {
    pub(super) state: Rc<State>,
    pub(super) began_at: u64,
    pub(super) last_call_at: u64,
    pub(super) has_succeeded: bool,
    /// Whether a prune has deleted a copy of its record.
    pub(super) is_removed: bool,
    /// Its flaws, if a full verification has followed the last damage.
    pub(super) verified: Option<Vec<Flaw>>,
}

pub(super) enum Task {
    /// It has the cluster's state, which stays the same until the backup ends, and the runs that it has begun.
    Backup(Rc<State>, Vec<String>),
    Prune(Plan),
    Verify {
        is_quick: bool,
    },
    Restore(String),
}

impl Task {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Backup(..) => "backup",
            Self::Prune(_) => "prune",
            Self::Verify { .. } => "verify",
            Self::Restore(_) => "restore",
        }
    }
}

pub(super) enum Outcome {
    Backup(Result<(RunId, RunRecord), RepositoryError>),
    Prune(Result<(), RepositoryError>),
    Verify(Result<Verified, RepositoryError>, Vec<(RunId, Flaw)>),
    Restore(Result<Totals, Error>, Vec<Flaw>),
}

pub(super) struct Operation {
    pub(super) task: Task,
    pub(super) started_at: u64,
    pub(super) actions: Vec<Action>,
    /// The number of its calls of each class.
    calls: BTreeMap<String, u64>,
    events: Receiver<Event>,
    resumptions: Sender<Option<Trigger>>,
}

pub(super) struct World<'a> {
    pub(super) fixture: &'a Fixture,
    pub(super) seed: u64,
    pub(super) random: Random,
    pub(super) directory: TempDir,
    pub(super) repository: Repository,
    pub(super) step: u64,
    /// The date of the next run.
    pub(super) time_ms: u64,
    pub(super) checkpoint_bytes: u64,
    /// The hashes of the values that the users' keys must have.
    pub(super) values: BTreeMap<String, u64>,
    /// The cluster's state, unless it has changed since it was read.
    pub(super) state: Option<Rc<State>>,
    /// Times to roll back to, each with the `values` that it had.
    pub(super) marks: Vec<(u64, BTreeMap<String, u64>)>,
    pub(super) runs: BTreeMap<String, RunModel>,
    /// The files of packs that no prune has written.
    pub(super) original_packs: BTreeSet<String>,
    pub(super) damage: Damage,
    /// The last step of a prune that takes running backups for abandoned.
    pub(super) cancelling_prune_at: u64,
    pub(super) paused: Vec<Operation>,
    pub(super) kills: u64,
    /// For each task and class, the number of calls in the last operation that had any.
    pub(super) call_counts: BTreeMap<&'static str, BTreeMap<String, u64>>,
    log: Vec<String>,
}

impl Drop for World<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let Self { seed, log, .. } = self;
            eprintln!("{}\nTo replay it, set MODEL_SEEDS={seed}..{}", log.join("\n"), *seed + 1);
        }
    }
}

impl<'a> World<'a> {
    /// Creates an empty repository, and replaces the contents of the cluster.
    pub(super) fn new(fixture: &'a Fixture, seed: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let storage = DirectoryStorage::new(directory.path());
        fixture.key_files.iter().for_each(|(name, bytes)| storage.put(name, bytes.clone().into()).unwrap());
        let mut world = Self {
            fixture,
            seed,
            random: Random::new(seed),
            directory,
            repository: fixture.template.with_storage(Arc::new(storage)),
            step: 0,
            time_ms: START_MS,
            checkpoint_bytes: 100_000,
            values: BTreeMap::new(),
            state: None,
            marks: Vec::new(),
            runs: BTreeMap::new(),
            original_packs: BTreeSet::new(),
            damage: Damage::default(),
            cancelling_prune_at: 0,
            paused: Vec::new(),
            kills: 0,
            call_counts: BTreeMap::new(),
            log: Vec::new(),
        };
        world.populate();
        world
    }

    /// Begins a step, and describes it for the report of a failure.
    pub(super) fn begin_step(&mut self, text: &str) {
        self.step += 1;
        self.log.push(format!("{:3} {text}", self.step));
    }

    pub(super) fn note(&mut self, text: &str) {
        self.log.push(format!("      {text:.300}"));
    }

    pub(super) fn files(&self, prefix: &str) -> Vec<FileInfo> {
        files_in(self.directory.path(), prefix)
    }

    pub(super) fn has_file(&self, name: &str) -> bool {
        self.directory.path().join(name).exists()
    }

    pub(super) fn listed_runs(&self) -> Vec<Run> {
        self.repository.runs().unwrap()
    }

    pub(super) fn has_paused(&self, task: &str) -> bool {
        self.paused.iter().any(|operation| operation.task.name() == task)
    }

    pub(super) fn back_up(&mut self, trigger: Option<Trigger>) {
        let task = Task::Backup(self.current_state(), Vec::new());
        let client = self.fixture.source.client.clone();
        let runtime = self.fixture.runtime.handle().clone();
        let mut options = BackupOptions {
            started_ms: Some(self.time_ms),
            checkpoint_bytes: self.checkpoint_bytes,
            ..BackupOptions::default()
        };
        self.start(task, "", trigger, move |repository, stop| {
            options.stop = stop;
            Outcome::Backup(repository.back_up(&client, &runtime, &options, &mut |_| {}))
        });
    }

    pub(super) fn prune(&mut self, options: PruneOptions, trigger: Option<Trigger>) {
        let task = Task::Prune(Plan::new(options.clone(), &self.listed_runs()));
        self.start(task, &format!("{options:?}"), trigger, move |repository, _| {
            Outcome::Prune(repository.prune(&options, &mut |_, _| {}).map(drop))
        });
    }

    pub(super) fn verify(&mut self, is_quick: bool, trigger: Option<Trigger>) {
        let options = VerifyOptions { quick: is_quick, ..VerifyOptions::default() };
        self.start(Task::Verify { is_quick }, &format!("{options:?}"), trigger, move |repository, _| {
            let mut flaws = Vec::new();
            let result = repository.verify(&options, &mut |finding| {
                if let Finding::Flaw(run, flaw) = finding {
                    flaws.push((run, flaw.clone()));
                }
            });
            Outcome::Verify(result, flaws)
        });
    }

    pub(super) fn restore(&mut self, run: RunId, trigger: Option<Trigger>) {
        self.fixture.target.clear();
        let client = self.fixture.target.client.clone();
        let runtime = self.fixture.runtime.handle().clone();
        self.start(Task::Restore(run.to_string()), &run.to_string(), trigger, move |repository, _| {
            let mut flaws = Vec::new();
            let result = restore_run(repository, run, &client, &runtime, &mut |flaw| flaws.push(flaw));
            Outcome::Restore(result, flaws)
        });
    }

    /// Continues one of the paused operations.
    pub(super) fn resume(&mut self, index: usize, trigger: Option<Trigger>) {
        let operation = self.paused.remove(index);
        self.begin_step(&format!("resume the {} of step {}, {trigger:?}", operation.task.name(), operation.started_at));
        operation.resumptions.send(trigger).unwrap();
        self.follow(operation);
    }

    fn start(
        &mut self,
        task: Task,
        details: &str,
        trigger: Option<Trigger>,
        work: impl FnOnce(&Repository, Arc<AtomicBool>) -> Outcome + Send + 'static,
    ) {
        self.begin_step(&format!("{} {details}, {trigger:?}", task.name()));
        let (event_sender, events) = mpsc::channel();
        let (resumptions, resumption_receiver) = mpsc::channel();
        let storage = Arc::new(FaultyStorage::new(self.directory.path(), trigger, event_sender, resumption_receiver));
        let repository = self.repository.with_storage(storage.clone());
        thread::spawn(move || storage.end(work(&repository, Arc::clone(&storage.stop))));
        let started_at = self.step;
        self.follow(Operation { task, started_at, actions: Vec::new(), calls: BTreeMap::new(), events, resumptions });
    }

    /// Checks an operation until it pauses or ends.
    fn follow(&mut self, mut operation: Operation) {
        if matches!(&operation.task, Task::Prune(plan) if plan.options.abandoned_after.is_zero()) {
            self.cancelling_prune_at = self.step;
        }
        loop {
            match operation.events.recv().expect("the operation does not panic") {
                Event::Called(call) => {
                    *operation.calls.entry(call.class()).or_default() += 1;
                    self.check_call(&mut operation, &call);
                }
                Event::Overwrote(name) => panic!("{} {name} is overwritten", super::VIOLATION),
                Event::Triggered(action) => {
                    self.note(&format!("{action:?}"));
                    self.kills += u64::from(action == Action::Kill);
                    operation.actions.push(action);
                    if action == Action::Pause {
                        self.paused.push(operation);
                        break;
                    }
                }
                Event::Ended(outcome) => {
                    self.call_counts.entry(operation.task.name()).or_default().append(&mut operation.calls);
                    self.check_outcome(&operation, *outcome);
                    break;
                }
            }
        }
        self.check_listing();
    }
}

/// Restores a run as `star restore` does.
pub(super) fn restore_run(
    repository: &Repository,
    run: RunId,
    client: &StarClient,
    runtime: &Handle,
    on_flaw: &mut dyn FnMut(Flaw),
) -> Result<Totals, Error> {
    let options = restore::Options::default();
    let (id, record) = repository.find_run(Some(&run.to_string()), "")?;
    let mut source = RunSource::open(repository, (id, &record), &options, &|_| {}, on_flaw)?;
    let mut on_outcome = |_: &restore::Outcome| {};
    let mut restorer = runtime.block_on(Restorer::new(client, &options, source.highest_version(), &mut on_outcome))?;
    runtime.block_on(restorer.run(&mut source))?;
    source.record_damage()?;
    Ok(restorer.totals())
}
