//! A storage that reports each call of one operation, and kills or pauses that at a chosen call.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{Receiver, Sender},
    },
};

use bytes::Bytes;
use star_backup::repository::storage::{DirectoryStorage, FileInfo, Storage, StorageError, TEMPORARY_MARK};

use super::world::Outcome;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Put,
    Get,
    List,
    Delete,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) verb: Verb,
    pub(super) name: String,
}

impl Call {
    /// Returns the run of a file in `runs/`, and the file's kind.
    pub(super) fn run_file(&self) -> Option<(&str, &str)> {
        let mut parts = self.name.strip_prefix("runs/").filter(|name| !name.contains(TEMPORARY_MARK))?.split('.');
        Some((parts.next()?, parts.next()?))
    }

    /// Returns what it has in common with similar calls. Triggers choose a class first, so that they also hit the rare ones.
    pub(super) fn class(&self) -> String {
        let effect = if matches!(self.verb, Verb::Put | Verb::Delete) { "change" } else { "read" };
        let folder = self.name.split('/').next().unwrap_or_default();
        format!("{effect} {:?} {}", self.verb, self.run_file().map_or(folder, |(_, kind)| kind))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// No later call has an effect.
    Kill,
    /// All calls wait until the test resumes the operation.
    Pause,
    /// A backup is asked to stop, as by a signal.
    Interrupt,
}

#[derive(Clone, Debug)]
pub(super) struct Trigger {
    /// What the class of the call begins with.
    pub(super) class: String,
    /// The number of such calls before it.
    pub(super) skipped: u64,
    /// Whether the call takes effect first.
    pub(super) is_after: bool,
    pub(super) action: Action,
}

pub(super) enum Event {
    Called(Call),
    Overwrote(String),
    Triggered(Action),
    Ended(Box<Outcome>),
}

pub(super) struct FaultyStorage {
    root: PathBuf,
    inner: DirectoryStorage,
    pub(super) stop: Arc<AtomicBool>,
    events: Sender<Event>,
    /// It is locked during each call, so that a pause stops all threads.
    gate: Mutex<Gate>,
}

struct Gate {
    trigger: Option<Trigger>,
    resumptions: Receiver<Option<Trigger>>,
    has_called: bool,
    is_dead: bool,
}

impl FaultyStorage {
    /// `resumptions` ends each pause, and has the next trigger.
    pub(super) fn new(
        root: &Path,
        trigger: Option<Trigger>,
        events: Sender<Event>,
        resumptions: Receiver<Option<Trigger>>,
    ) -> Self {
        let gate = Mutex::new(Gate { trigger, resumptions, has_called: false, is_dead: false });
        Self { root: root.to_owned(), inner: DirectoryStorage::new(root), stop: Arc::default(), events, gate }
    }

    /// Ends the operation's remaining threads, as the exit of a process would, and reports the outcome.
    pub(super) fn end(&self, outcome: Outcome) {
        self.gate().is_dead = true;
        self.send(Event::Ended(Box::new(outcome)));
    }

    fn gate(&self) -> MutexGuard<'_, Gate> {
        self.gate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, event: Event) {
        // The receiver is gone only if the test has failed.
        let _ = self.events.send(event);
    }

    fn act(&self, gate: &mut Gate, action: Action) {
        self.send(Event::Triggered(action));
        match action {
            Action::Kill => gate.is_dead = true,
            Action::Interrupt => self.stop.store(true, Relaxed),
            Action::Pause => match gate.resumptions.recv() {
                Ok(trigger) => gate.trigger = trigger,
                Err(_) => gate.is_dead = true,
            },
        }
    }

    fn call<T>(
        &self,
        verb: Verb,
        name: &str,
        effect: impl FnOnce() -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let killed = || StorageError("killed".to_owned());
        let call = Call { verb, name: name.to_owned() };
        let mut gate = self.gate();
        if gate.is_dead {
            return Err(killed());
        }
        let mut due = None;
        if let Some(mut trigger) = gate.trigger.take_if(|trigger| call.class().starts_with(&trigger.class)) {
            if trigger.skipped == 0 {
                // So the oracle knows which runs a prune has listed.
                trigger.is_after |= !gate.has_called;
                due = Some(trigger);
            } else {
                trigger.skipped -= 1;
                gate.trigger = Some(trigger);
            }
        }
        gate.has_called = true;
        if let Some(trigger) = due.take_if(|trigger| !trigger.is_after) {
            self.act(&mut gate, trigger.action);
        }
        if gate.is_dead {
            if verb == Verb::Put {
                self.inner.put(&format!("{name}{TEMPORARY_MARK}0"), Bytes::from_static(b"the first bytes"))?;
            }
            return Err(killed());
        }
        let result = effect();
        self.send(Event::Called(call));
        if let Some(trigger) = due {
            self.act(&mut gate, trigger.action);
        }
        if gate.is_dead { Err(killed()) } else { result }
    }
}

impl Storage for FaultyStorage {
    fn location(&self) -> String {
        self.inner.location()
    }

    fn put(&self, name: &str, bytes: Bytes) -> Result<(), StorageError> {
        self.call(Verb::Put, name, || {
            if fs::read(self.root.join(name)).is_ok_and(|old| old != bytes) {
                self.send(Event::Overwrote(name.to_owned()));
            }
            self.inner.put(name, bytes)
        })
    }

    fn get(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>, StorageError> {
        self.call(Verb::Get, name, || self.inner.get(name, range))
    }

    fn list(&self, prefix: &str, visit: &mut dyn FnMut(FileInfo) -> bool) -> Result<(), StorageError> {
        self.call(Verb::List, prefix, || self.inner.list(prefix, visit))
    }

    fn delete(&self, name: &str) -> Result<(), StorageError> {
        self.call(Verb::Delete, name, || self.inner.delete(name))
    }
}
