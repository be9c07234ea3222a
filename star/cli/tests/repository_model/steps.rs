//! Chooses the steps of a seed, and changes the cluster.

use std::{
    collections::BTreeMap,
    rc::Rc,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use star::WriteOptions;
use star_backup::repository::{PruneOptions, RunId, RunState};
use star_core::{Clock, object::is_system};
use star_history::random::Random;
use star_test_support::run;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    faults::{Action, Trigger},
    policy::{DAY_MS, only_the_last},
    site::{PLAIN, State, VERSIONED, is_versioned},
    world::World,
};

const STEPS: usize = 28;
const PAUSED_MAX: usize = 3;
const NATIVE_KEYS: u64 = 16;
const S3_KEYS: u64 = 2;
/// So many keys with long attributes fill three segments of a manifest.
const WIDE_KEYS: u64 = 220;
const WIDE_ATTRIBUTE_BYTES: usize = 7_000;

#[derive(Clone, Copy)]
enum Step {
    Write,
    RollBack,
    BackUp,
    Prune,
    Verify,
    Restore,
    Damage,
    Resume,
    /// A prune follows damage to a new run. Single steps rarely make this sequence, or the next one.
    DamageNewRun,
    /// A prune meets a backup that is about to write its record.
    PruneBeforeRecord,
}

/// Returns bytes that do not compress.
fn random_bytes(random: &mut Random, length: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < length {
        bytes.extend_from_slice(&random.next_u64().to_le_bytes());
    }
    bytes.truncate(length as usize);
    bytes
}

fn wait_for_the_next_millisecond() {
    let now = Clock.unix_ms();
    while Clock.unix_ms() <= now {
        thread::yield_now();
    }
}

impl World<'_> {
    pub(super) fn populate(&mut self) {
        self.fixture.source.clear();
        self.fixture.source.create_buckets();
        (0..NATIVE_KEYS).for_each(|number| self.write(format!("native/{number}")));
        for bucket in [PLAIN, VERSIONED] {
            self.write(format!("{bucket}/0"));
        }
        self.mark();
    }

    pub(super) fn overwrite_half(&mut self) {
        (0..NATIVE_KEYS / 2).for_each(|number| self.write(format!("native/{}", 2 * number)));
    }

    /// Runs the steps of the seed. A third of the seeds have no damage, and a quarter have several segments.
    pub(super) fn run_random_steps(mut self) {
        let is_wide = self.seed % 4 == 3;
        let has_damage = self.seed % 3 != 2;
        if is_wide {
            (0..WIDE_KEYS).for_each(|number| self.write(format!("wide/{number:03}")));
        }
        self.checkpoint_bytes = *self.random.pick(&[1, 100_000, 1 << 30]);
        // Triggers are chosen among the calls of earlier operations.
        self.back_up(None);
        self.change_some_keys(is_wide);
        self.back_up(None);
        self.prune(PruneOptions::default(), None);
        self.verify(false, None);
        for _ in 0..STEPS {
            let may_write = u64::from(!self.has_paused("backup"));
            let steps = [
                (Step::Write, 22 * may_write),
                (Step::RollBack, 2 * may_write),
                (Step::BackUp, 22),
                (Step::Prune, 16),
                (Step::Verify, 5),
                (Step::Restore, 4 * u64::from(!self.has_paused("restore"))),
                (Step::Damage, 8 * u64::from(has_damage)),
                (Step::Resume, 12 * self.paused.len() as u64),
                (Step::DamageNewRun, 5 * may_write * u64::from(has_damage)),
                (Step::PruneBeforeRecord, 5 * may_write),
            ];
            let (step, _) = steps[self.random.weighted(&steps.map(|(_, weight)| weight))];
            self.take(step, is_wide);
        }
        self.finish();
    }

    fn take(&mut self, step: Step, is_wide: bool) {
        match step {
            Step::Write => self.change_some_keys(is_wide),
            Step::RollBack => self.roll_back(),
            Step::BackUp => {
                self.time_ms += *self.random.pick(&[0, DAY_MS / 3, DAY_MS, 9 * DAY_MS]);
                let trigger = self.choose_trigger("backup");
                self.back_up(trigger);
            }
            Step::Prune => {
                let options = self.choose_prune_options();
                let trigger = self.choose_trigger("prune");
                self.prune(options, trigger);
            }
            Step::Verify => {
                let is_quick = self.random.below(4) == 0;
                let trigger = self.choose_trigger("verify");
                self.verify(is_quick, trigger);
            }
            Step::Restore => {
                let runs = self.restorable_runs();
                if !runs.is_empty() {
                    let run = *self.random.pick(&runs);
                    let trigger = self.choose_trigger("restore");
                    self.restore(run, trigger);
                }
            }
            Step::Damage => self.damage_a_file(false),
            Step::DamageNewRun => {
                self.change_some_keys(is_wide);
                self.back_up(None);
                self.damage_a_file(true);
                self.verify(false, None);
                self.prune(only_the_last(), None);
            }
            Step::PruneBeforeRecord => {
                self.change_some_keys(is_wide);
                let class = "change Put end".to_owned();
                self.back_up(Some(Trigger { class, skipped: 0, is_after: false, action: Action::Pause }));
                self.take(Step::Prune, is_wide);
            }
            Step::Resume => {
                let index = self.random.below(self.paused.len() as u64) as usize;
                let trigger = self.choose_trigger(self.paused[index].task.name());
                self.resume(index, trigger);
            }
        }
    }

    /// Checks all runs. Then a verification, a backup and a prune must leave an intact repository of bounded size.
    pub(super) fn finish(mut self) {
        while !self.paused.is_empty() {
            self.resume(0, None);
        }
        self.restorable_runs().into_iter().for_each(|run| self.restore(run, None));
        self.verify(false, None);
        self.back_up(None);
        let mut options = only_the_last();
        options.remove = self.unreadable_runs();
        self.prune(options, None);
        self.check_minimal();
        self.restorable_runs().into_iter().for_each(|run| self.restore(run, None));
    }

    fn restorable_runs(&self) -> Vec<RunId> {
        self.listed_runs().iter().filter(|run| run.record.is_some()).map(|run| run.id).collect()
    }

    fn unreadable_runs(&self) -> Vec<String> {
        self.listed_runs()
            .iter()
            .filter(|run| run.state == RunState::Unreadable)
            .map(|run| run.id.to_string())
            .collect()
    }

    fn choose_trigger(&mut self, task: &str) -> Option<Trigger> {
        let actions = [None, Some(Action::Pause), Some(Action::Kill), Some(Action::Interrupt)];
        let weights = [9, 7 * u64::from(self.paused.len() < PAUSED_MAX), 3, u64::from(task == "backup")];
        let action = actions[self.random.weighted(&weights)]?;
        // A restore reads as a verification does.
        let counts = self.call_counts.get(task).unwrap_or(&self.call_counts["verify"]);
        // The record decides whether a run exists.
        let weight = |class: &String| match class.split(' ').collect::<Vec<_>>()[..] {
            ["change", _, "end"] => 12,
            ["change", ..] => 3,
            _ => 1,
        };
        let weights: Vec<u64> = counts.keys().map(weight).collect();
        let (class, count) = counts.iter().nth(self.random.weighted(&weights))?;
        let skipped = self.random.below(*count);
        Some(Trigger { class: class.clone(), skipped, is_after: self.random.below(2) == 0, action })
    }

    fn choose_prune_options(&mut self) -> PruneOptions {
        let mut options = PruneOptions::default();
        options.retention.last = *self.random.pick(&[0, 1, 1, 1, 2, 3]);
        options.retention.daily = *self.random.pick(&[0, 0, 0, 1, 3]);
        options.retention.weekly = *self.random.pick(&[0, 0, 0, 0, 2]);
        options.retention.monthly = *self.random.pick(&[0, 0, 0, 0, 0, 2]);
        if self.random.below(3) > 0 {
            options.abandoned_after = Duration::ZERO;
        }
        let runs = self.listed_runs();
        match self.random.below(8) {
            0 if !runs.is_empty() => options.remove.push(self.random.pick(&runs).id.to_string()),
            1..4 => options.remove = self.unreadable_runs(),
            _ => {}
        }
        options
    }

    /// Returns the cluster's state, which must have the written values.
    pub(super) fn current_state(&mut self) -> Rc<State> {
        let state = self.state.get_or_insert_with(|| Rc::new(self.fixture.source.state()));
        let of_users = state.objects.iter().filter(|(key, _)| !is_system(key));
        let values: BTreeMap<String, u64> = of_users.map(|(key, (_, hash))| (key.clone(), *hash)).collect();
        require!(values == self.values, "the cluster has {values:?} instead of {:?}", self.values);
        Rc::clone(state)
    }

    fn change_some_keys(&mut self, is_wide: bool) {
        self.begin_step("change keys");
        for _ in 0..*self.random.pick(&[1, 1, 2, 3, 10]) {
            let key = match self.random.weighted(&[6, 1, 2, 4 * u64::from(is_wide)]) {
                0 => format!("native/{}", self.random.below(NATIVE_KEYS + 4)),
                1 => format!("{PLAIN}/{}", self.random.below(S3_KEYS)),
                2 => format!("{VERSIONED}/{}", self.random.below(S3_KEYS)),
                _ => format!("wide/{:03}", self.random.below(WIDE_KEYS)),
            };
            if self.random.below(5) == 0 { self.delete(&key) } else { self.write(key) }
        }
        if is_wide && self.random.below(5) == 0 {
            // Segments then vanish, join and split.
            let first = self.random.below(WIDE_KEYS);
            let is_delete = self.random.below(2) == 0;
            for key in (first..first + 70).map(|number| format!("wide/{number:03}")) {
                if is_delete { self.delete(&key) } else { self.write(key) }
            }
        }
        self.mark();
    }

    fn choose_value(&mut self, key: &str) -> Vec<u8> {
        // The kinds are empty, small, medium, in chunks, too large for a batch, and longer than a blob.
        let lengths = [(0, 0), (1, 200), (2_000, 40_000), (70_000, 150_000), (270_000, 600_000), (4 << 20, 5 << 20)];
        let weights = match key {
            _ if key.starts_with("wide/") => [1, 9, 0, 0, 0, 0],
            "native/19" => [0, 0, 0, 0, 1, 1],
            _ => [2, 8, 12, 3, 1, 0],
        };
        let (low, high) = lengths[self.random.weighted(&weights)];
        // Some values are written again, under the same key or another one.
        let mut random = if self.random.below(4) == 0 { Random::new(self.seed) } else { self.random.fork() };
        let length = random.between(low, high);
        random_bytes(&mut random, length)
    }

    fn write(&mut self, key: String) {
        let value = self.choose_value(&key);
        let hash = xxh3_64(&value);
        let source = &self.fixture.source;
        if is_versioned(&key) || key.starts_with(PLAIN) && self.random.below(3) > 0 {
            source.s3("PUT", &key, &value);
        } else {
            let width = if key.starts_with("wide/") { WIDE_ATTRIBUTE_BYTES } else { 1 };
            let options =
                WriteOptions::default().metadata("step", self.step.to_string()).metadata("more", "x".repeat(width));
            source.put(&key, value, options);
        }
        self.values.insert(key, hash);
        self.state = None;
    }

    fn delete(&mut self, key: &str) {
        if is_versioned(key) {
            self.fixture.source.s3("DELETE", key, b"");
        } else {
            self.fixture.source.delete(key);
        }
        self.values.remove(key);
        self.state = None;
    }

    /// Remembers the present as a time to roll back to.
    fn mark(&mut self) {
        wait_for_the_next_millisecond();
        self.marks.push((Clock.unix_ms(), self.values.clone()));
        wait_for_the_next_millisecond();
    }

    fn roll_back(&mut self) {
        let index = self.random.below(self.marks.len() as u64) as usize;
        let (time_ms, values) = self.marks[index].clone();
        self.begin_step(&format!("roll back to mark {index}"));
        let before = self.current_state();
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms)).to_string();
        let args = ["--connect", &self.fixture.source.addr, "s3", "rollback", VERSIONED, "--to", &time, "--json"];
        run(self.directory.path(), &args).expect(0);
        self.values.retain(|key, _| !is_versioned(key));
        self.values.extend(values.into_iter().filter(|(key, _)| is_versioned(key)));
        self.state = None;
        let after = self.current_state();
        for (key, old) in &before.versions {
            let new = &after.versions[key];
            require!(new.ends_with(old) && new.len() <= old.len() + 1, "a rollback has turned {old:?} into {new:?}");
        }
        self.mark();
    }
}
