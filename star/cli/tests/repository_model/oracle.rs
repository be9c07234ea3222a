//! The properties that every call, every outcome and every listing must have.

use std::{collections::BTreeSet, fs, rc::Rc};

use star::Version;
use star_backup::{
    Error, Flaw,
    repository::{RepositoryError, RunId, RunState, Verified, VerifyOptions, format::RunRecord},
};
use star_core::object::is_system;
use star_s3::restore::{Role, classify};

use super::{
    faults::{Action, Call, Verb},
    policy::Plan,
    site::{State, Stored, VERSIONED, is_versioned},
    world::{Operation, Outcome, RunModel, Task, World},
};

impl Operation {
    fn was_paused(&self) -> bool {
        self.actions.contains(&Action::Pause)
    }
}

impl World<'_> {
    pub(super) fn check_call(&mut self, operation: &mut Operation, call: &Call) {
        let was_paused = operation.was_paused();
        if matches!(call.verb, Verb::Put | Verb::Delete) {
            self.note(&format!("{:?} {}", call.verb, call.name));
        }
        match (&mut operation.task, call.verb, call.run_file()) {
            (Task::Backup(state, begun), Verb::Put, Some((run, "begin"))) => {
                let model = RunModel {
                    state: Rc::clone(state),
                    began_at: self.step,
                    last_call_at: self.step,
                    has_succeeded: false,
                    is_removed: false,
                    verified: None,
                };
                self.runs.insert(run.to_owned(), model);
                begun.push(run.to_owned());
            }
            (Task::Backup(..), Verb::Put, None) => _ = self.original_packs.insert(call.name.clone()),
            (Task::Prune(plan), Verb::Delete, Some((run, "end"))) => {
                require!(self.may_remove(plan, run, was_paused), "the prune removes run {run}, which its policy keeps");
                self.run_mut(run).is_removed = true;
            }
            (task, Verb::Delete, _) => {
                let may_delete = match task {
                    Task::Prune(_) => true,
                    Task::Verify { .. } => call.name.starts_with("damage/"),
                    Task::Backup(..) | Task::Restore(_) => false,
                };
                require!(may_delete, "a {} deletes {}", task.name(), call.name);
            }
            _ => {}
        }
        if let Task::Backup(_, begun) = &operation.task
            && let Some(run) = begun.last()
        {
            self.run_mut(run).last_call_at = self.step;
        }
    }

    fn run_mut(&mut self, run: &str) -> &mut RunModel {
        self.runs.get_mut(run).expect("a run that has begun")
    }

    fn has_damage(&self) -> bool {
        !self.damage.files.is_empty()
    }

    /// An unfinished run that has lost its first file looks like one that has lost its record. So does a resumed one without checkpoints.
    fn may_be_unreadable(&self, run: &str) -> bool {
        self.damage.of_record(run) > 0
            || !self.runs[run].has_succeeded && self.damage.files.contains(&format!("runs/{run}.begin"))
            || !self.runs[run].has_succeeded && self.damage.deleted.contains(&format!("runs/{run}.checkpoint.1"))
    }

    /// Returns whether a run was cancelled before it could report success. A prune may have removed any of its values.
    fn is_cancelled(&self, run: &str) -> bool {
        !self.runs[run].has_succeeded && self.has_file(&format!("runs/{run}.cancel"))
    }

    fn may_remove(&self, plan: &Plan, run: &str, was_paused: bool) -> bool {
        let run = run.to_owned();
        // The prune may have found damage that the listing at its start did not show, or a report may have been withdrawn.
        let may_differ = !self.damage_of(&run).is_empty() || was_paused && self.has_damage();
        plan.options.remove.contains(&run)
            || plan.finished.contains(&run)
                && !plan.of_all.contains(&run)
                && (may_differ || !plan.of_complete.contains(&run))
    }

    /// Checks that each run is listed in the right state, from its success until a prune removes it.
    pub(super) fn check_listing(&self) {
        let listed = self.listed_runs();
        let mut latest = None;
        for (name, model) in self.runs.iter().filter(|(_, model)| model.has_succeeded && !model.is_removed) {
            let run = listed.iter().find(|run| run.id.to_string() == *name);
            let damaged_copies = self.damage.of_record(name) - self.rewritten_copies(name);
            require!(
                run.is_some_and(|run| run.record.is_some() == (damaged_copies < 2)),
                "{name} is listed as {run:?}"
            );
            let run = run.expect("checked above");
            if damaged_copies == 0 {
                latest = latest.max(Some(run.id));
                require!(
                    run.state == RunState::Complete || !self.damage_of(name).is_empty(),
                    "{name} is {:?}",
                    run.state
                );
            }
            let has_flaws = model.verified.as_ref().is_some_and(|flaws| !flaws.is_empty());
            require!(
                !has_flaws || run.state != RunState::Complete,
                "{name} is complete, but a verification found flaws"
            );
        }
        if listed.iter().all(|run| run.state != RunState::Unreadable) {
            let default = self.repository.find_run(None, "").ok().map(|(id, _)| id);
            require!(default >= latest, "a restore would take {default:?} instead of {latest:?}");
        }
    }

    pub(super) fn check_outcome(&mut self, operation: &Operation, outcome: Outcome) {
        match (&operation.task, outcome) {
            (Task::Backup(state, begun), Outcome::Backup(Ok((id, record)))) => {
                self.check_backup(operation, state, id, &record);
                let is_disturbed = self.has_damage() || self.cancelling_prune_at > operation.started_at;
                require!(begun.len() == 1 || is_disturbed, "the backup had to begin again: {begun:?}");
            }
            (Task::Prune(plan), Outcome::Prune(Ok(()))) => self.check_prune(operation, plan),
            (Task::Verify { is_quick }, Outcome::Verify(Ok(verified), flaws)) => {
                self.check_verification(operation, *is_quick, &verified, &flaws);
            }
            (Task::Restore(run), Outcome::Restore(Ok(totals), flaws)) => {
                self.note(&format!("{flaws:?}"));
                let is_clean = totals.failed + totals.conflicts + totals.not_current == 0;
                require!(is_clean || !flaws.is_empty(), "the restore of {run} has {totals:?}");
                self.check_flaws(run, &flaws);
                if let Some(verified) = self.runs[run].verified.as_ref().filter(|_| !self.is_cancelled(run)) {
                    require!(flaws.iter().all(|flaw| verified.contains(flaw)), "{run} lacks more than {verified:?}");
                }
                compare(&self.runs[run].state, &self.fixture.target.state(), &flaws);
            }
            (_, Outcome::Backup(Err(error)) | Outcome::Prune(Err(error)) | Outcome::Verify(Err(error), _)) => {
                self.check_error(operation, &error);
            }
            (_, Outcome::Restore(Err(error), _)) => {
                let mut cause = &error;
                while let Error::RestoreObject { error, .. } = cause {
                    cause = error;
                }
                let Error::Repository(cause) = cause else { panic!("{} the restore fails: {error}", super::VIOLATION) };
                self.check_error(operation, cause);
            }
            _ => unreachable!("each task has its own outcome"),
        }
    }

    /// Checks that an operation has failed only because of something that the test has done to it.
    fn check_error(&mut self, operation: &Operation, error: &RepositoryError) {
        use RepositoryError as E;
        self.note(&error.to_string());
        let was_paused = operation.was_paused();
        let is_allowed = match (&operation.task, error) {
            (_, E::Storage(_)) => operation.actions.contains(&Action::Kill),
            (_, E::RunDamaged(run)) => self.may_be_unreadable(&run.to_string()),
            (Task::Backup(..), E::Interrupted) => operation.actions.contains(&Action::Interrupt),
            (Task::Backup(..), E::Cancelled(_)) => self.cancelling_prune_at > operation.started_at,
            (Task::Backup(..), E::Lost(_)) => self.cancelling_prune_at.max(self.damage.last_at) > operation.started_at,
            (Task::Prune(plan), E::Running(run)) => {
                let run = run.to_string();
                let seems_running = !self.runs[&run].has_succeeded || self.damage.of_record(&run) > 0;
                was_paused || seems_running && !plan.options.abandoned_after.is_zero()
            }
            (Task::Prune(plan), E::LastRun | E::RunsMissing(_)) => plan.of_all.is_empty() || was_paused,
            (Task::Prune(_), E::Removed(_) | E::NoSuchRun(_)) => was_paused,
            (Task::Prune(_), E::Lost(_)) => self.damage.last_at > operation.started_at,
            (Task::Restore(run), E::Removed(_) | E::NoSuchRun(_)) => was_paused && self.runs[run].is_removed,
            _ => false,
        };
        require!(is_allowed, "the {} fails: {error}", operation.task.name());
    }

    fn check_backup(&mut self, operation: &Operation, state: &State, id: RunId, record: &RunRecord) {
        self.note(&format!("{id}: {:?}", record.totals));
        let objects = state.objects.keys().filter(|key| !is_system(key)).count() as u64;
        require!(record.is_complete() && record.totals.objects == objects, "{id} has {:?}", record.totals);
        if !operation.was_paused() {
            let has_everything = |(name, earlier): (&String, &RunModel)| {
                let is_kept = earlier.has_succeeded && !earlier.is_removed;
                let is_intact = earlier.began_at > self.damage.last_at && self.damage_of(name).is_empty();
                is_kept && is_intact && *earlier.state == *state
            };
            require!(
                record.totals.read_bytes == 0 || !self.runs.iter().any(has_everything),
                "{id} has read old values"
            );
            let is_key =
                |name: &str| fs::read(self.directory.path().join(name)).unwrap() == self.fixture.key_files[0].1;
            let key_files = self.files("keys/").iter().filter(|file| is_key(&file.name)).count();
            require!(key_files >= 2, "{key_files} key files are intact after a backup");
        }
        self.run_mut(&id.to_string()).has_succeeded = true;
    }

    fn check_prune(&self, operation: &Operation, plan: &Plan) {
        // Without a complete run, all stay.
        if !operation.was_paused() && !self.has_damage() && !plan.of_complete.is_empty() {
            let listed = self.listed_runs();
            let left: BTreeSet<_> =
                listed.iter().filter(|run| run.record.is_some()).map(|run| run.id.to_string()).collect();
            require!(left == &plan.of_all | &plan.of_complete, "the prune has left {left:?}");
        }
    }

    fn check_verification(
        &mut self,
        operation: &Operation,
        is_quick: bool,
        verified: &Verified,
        flaws: &[(RunId, Flaw)],
    ) {
        self.note(&format!("{verified:?}"));
        // A paused operation may have read a file before its damage.
        let is_final = !is_quick && !operation.was_paused() && self.paused.is_empty();
        let names: Vec<String> = verified.runs.iter().map(|(id, _)| id.to_string()).collect();
        for (name, (id, count)) in names.iter().zip(&verified.runs) {
            let flaws: Vec<Flaw> = flaws.iter().filter(|(run, _)| run == id).map(|(_, flaw)| flaw.clone()).collect();
            require!(flaws.len() as u64 == *count, "{name} has {count} flaws, of which {flaws:?} are named");
            self.check_flaws(name, &flaws);
            if is_final {
                self.run_mut(name).verified = Some(flaws);
            }
        }
        for (name, run) in self.runs.iter().filter(|(_, run)| run.has_succeeded && !run.is_removed) {
            require!(names.contains(name) || run.last_call_at > operation.started_at, "{name} was not verified");
        }
        let may_have_findings = self.has_damage() || names.iter().any(|name| !self.runs[name].has_succeeded);
        require!(verified.is_intact() || may_have_findings, "nothing is damaged, but the result is {verified:?}");
        if is_final {
            self.damage.packs.iter_mut().for_each(|pack| _ = pack.known_at.get_or_insert(self.step));
        }
    }

    /// Checks that a run lacks only values that can have been in the damaged files.
    fn check_flaws(&self, run: &str, flaws: &[Flaw]) {
        if self.is_cancelled(run) {
            return;
        }
        let packs = self.damage_of(run);
        let mut lost = BTreeSet::new();
        for flaw in flaws {
            let is_explained = match flaw {
                Flaw::DamagedRecord(key) => self.runs[run].state.objects.get(key).is_some_and(|(_, hash)| {
                    lost.insert(*hash);
                    let has_value = |state: &State| state.objects.values().any(|(_, other)| other == hash);
                    packs.iter().any(|pack| has_value(&self.runs[&pack.writer].state))
                }),
                // Each part of a manifest is in two packs.
                Flaw::Gap(_) => packs.len() >= 2 || self.may_be_unreadable(run),
                _ => false,
            };
            require!(is_explained, "no damage explains that {run} has the flaw {flaw:?}");
        }
        let blobs: usize = packs.iter().map(|pack| pack.blobs).sum();
        require!(lost.len() <= blobs, "{run} lacks {} values, but the damaged packs had {blobs} blobs", lost.len());
    }

    /// Checks that the repository has one intact run, and little else.
    pub(super) fn check_minimal(&mut self) {
        let runs = self.listed_runs();
        require!(runs.len() == 1 && runs[0].state == RunState::Complete, "the last prune has left {runs:?}");
        let verified = self.repository.verify(&VerifyOptions::default(), &mut |_| {}).unwrap();
        require!(verified.is_intact(), "the last prune has left {verified:?}");
        let files = self.files("");
        let packs = self.files("packs/");
        // The empty files that cancel runs stay for months.
        let others: Vec<_> = files.iter().filter(|file| !packs.contains(file) && file.size > 0).collect();
        require!(
            others.len() <= 3 + self.files("keys/").len() && self.files("damage/").is_empty(),
            "{files:#?} are left"
        );

        let state = self.current_state();
        let value_bytes: u64 = state.objects.values().map(|(info, _)| info.size).sum();
        // A pack may be a fifth unused. The rest is for tables, manifests and the headers of messages.
        let limit = value_bytes * 5 / 4 + 7_500 * packs.len() as u64 + 500 * state.objects.len() as u64;
        let bytes: u64 = packs.iter().map(|file| file.size).sum();
        require!(bytes <= limit, "{value_bytes} bytes of values take {bytes} bytes");
    }
}

/// Returns what a restore must reproduce of a user's object.
fn restored_part(state: &State, key: &str) -> Option<Stored> {
    let (mut info, hash) = state.objects.get(key)?.clone();
    info.version = Version(0);
    star_s3::restore::remove_write_details(&mut info.attributes);
    Some((info, hash))
}

/// Checks that a restored cluster differs from the original in exactly what the flaws name.
fn compare(expected: &State, found: &State, flaws: &[Flaw]) {
    let has_gap = flaws.iter().any(|flaw| flaw.key().is_none());
    let named: BTreeSet<&str> = flaws.iter().filter_map(Flaw::key).collect();
    let keys: BTreeSet<&String> =
        [expected, found].into_iter().flat_map(|state| state.objects.keys().chain(state.versions.keys())).collect();
    for key in keys.into_iter().filter(|key| !is_system(key)) {
        if is_versioned(key) {
            let concerns_it = |named: &&str| {
                let record = classify(named);
                let is_its_bucket = record.role == Role::Bucket && record.bucket.as_deref() == Some(VERSIONED);
                *named == key.as_str() || record.object.as_ref() == Some(key) || is_its_bucket
            };
            compare_versions(expected, found, key, has_gap || named.iter().any(concerns_it));
            continue;
        }
        let wanted = restored_part(expected, key).filter(|_| !named.contains(key.as_str()));
        let restored = restored_part(found, key);
        require!(
            restored == wanted || has_gap && restored.is_none(),
            "{key} is {restored:.60?} instead of {wanted:.60?}"
        );
    }
}

/// A key that has lost a record may get its versions from the others, or a new delete marker. No version may have wrong bytes.
fn compare_versions(expected: &State, found: &State, key: &str, may_differ: bool) {
    let [wanted, restored] = [expected, found].map(|state| {
        (state.objects.get(key).map(|(_, hash)| *hash), state.versions.get(key).map_or(&[][..], Vec::as_slice))
    });
    let has_right_bytes = |(id, hash): &(String, Option<u64>)| match wanted.1.iter().find(|(other, _)| other == id) {
        Some((_, original)) => hash == original,
        None => hash.is_none() || wanted.1.iter().any(|(_, original)| hash == original),
    };
    let is_right = restored == wanted || may_differ && restored.1.iter().all(has_right_bytes);
    require!(is_right, "{key} has {restored:?} instead of {wanted:?}");
}
