//! Tests that a key index has every acknowledged key, and no deleted one, after a crash at any of its file operations.
//!
//! An index uses the real file system. So a child process runs a journal under strace, and its calls are replayed on a model of a disk.

mod disk;
mod trace;
mod workload;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Command,
};

use star_core::StarId;

use self::{
    disk::{Crash, Disk, Image},
    trace::Operation,
    workload::{JOURNAL, Objects, ROOT_VARIABLE, STEPS},
};
use super::crashes::require;
use crate::{DamageKind, Journal, JournalOptions, KeyRange};

/// Runs the workload in a child process, and returns its file operations.
fn record(bug: &str) -> Vec<Operation> {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().canonicalize().unwrap().join("root");
    let trace = directory.path().join("trace");
    fs::create_dir_all(root.join(JOURNAL)).unwrap();
    let mut strace = Command::new("strace");
    strace.args(trace::FLAGS).arg("-o").arg(&trace).arg(std::env::current_exe().unwrap());
    strace.args(["--ignored", "index_crashes::workload::run"]).env(ROOT_VARIABLE, &root).env("STAR_PLANTED_BUG", bug);
    let output = strace.output().expect("strace is installed");
    assert!(output.status.success(), "{output:?}");
    let operations = trace::parse(&fs::read_to_string(trace).unwrap(), &root.join(JOURNAL));
    let mut disk = Disk::new();
    operations.iter().for_each(|operation| disk.apply(operation));
    assert!(disk.after(Crash::Kill) == disk::read(&root.join(JOURNAL)), "the model has missed a call");
    operations
}

/// Opens the files after a crash, and returns the step of their snapshot; 0 without one.
fn open(image: &Image, may_lack_manifest: bool) -> Result<usize, String> {
    let in_memory = tempfile::tempdir_in("/dev/shm");
    let directory = in_memory.or_else(|_| tempfile::tempdir()).unwrap();
    disk::write(image, directory.path());
    let journal = Journal::open(JournalOptions::new(directory.path().to_owned())).map_err(|error| error.to_string())?;
    // The model has no log. A star's first flush may be complete before its snapshot file exists.
    let is_expected = |kind, path: &Path| {
        kind == DamageKind::Log || kind == DamageKind::Corrected && (may_lack_manifest || !path.exists())
    };
    if let Some(damage) = journal.damage().iter().find(|damage| !is_expected(damage.kind, &damage.path)) {
        return Err(damage.to_string());
    }
    let Some(state) = journal.states().next() else { return Ok(0) };
    let step = usize::from(state[0]);
    let mut found = Objects::new();
    for entry in journal.objects_outside_indexes().flat_map(|(_, objects)| objects) {
        let entry = entry.map_err(|error| error.to_string())?;
        found.insert(entry.key.as_str().to_owned(), entry.version.0);
    }
    for (index, _) in journal.indexes() {
        let add = |key: star_core::Key, record: crate::Record| {
            found.insert(key.as_str().to_owned(), record.version().0);
        };
        let gaps = index.salvage(&KeyRange::new("", None), add);
        require(gaps == Ok(Vec::new()) && index.verify_tables() == Ok(Vec::new()), "a table is damaged")?;
        require(index.star() == StarId(0) && index.totals().objects == found.len() as u64, "the totals are wrong")?;
    }
    require(found == workload::objects_after(step), &format!("the objects are not those of step {step}"))?;
    Ok(step)
}

/// Crashes after each operation in several ways. Returns the number of different outcomes, or the first failed check.
fn crash_everywhere<'o>(operations: impl Iterator<Item = &'o Operation>, opened: &mut Opened) -> Result<usize, String> {
    let mut disk = Disk::new();
    let mut acknowledged = 0;
    for (number, operation) in operations.enumerate() {
        disk.apply(operation);
        if let Operation::Acknowledge(step) = operation {
            acknowledged = *step;
        }
        let seed = (number as u64) << 32;
        let crashes = [Crash::Kill, Crash::Nothing, Crash::Names, Crash::LastName, Crash::Bytes, Crash::Random(seed)];
        let mut images: Vec<_> = crashes.into_iter().map(|crash| (crash, disk.after(crash), false)).collect();
        // The copy of the manifest must be usable at every moment too.
        let mut without_manifest = disk.after(Crash::Names);
        without_manifest.retain(|path, _| !path.ends_with("current"));
        images.push((Crash::Names, without_manifest, true));
        for (crash, image, may_lack_manifest) in images {
            let step = opened.entry(disk::digest(&image)).or_insert_with(|| open(&image, may_lack_manifest)).clone();
            let checked = step.and_then(|step| require(step >= acknowledged, "an acknowledged flush is lost"));
            let extra = if may_lack_manifest { " without `current`" } else { "" };
            checked.map_err(|why| format!("{crash:?}{extra} after operation {number}, {operation}: {why}"))?;
        }
    }
    Ok(opened.len())
}

/// The results of [`open`], by the digests of the images.
type Opened = BTreeMap<u128, Result<usize, String>>;

/// Returns the role of a synced file or directory: its path without numbers.
fn synced_role(operation: &Operation) -> Option<String> {
    let Operation::Sync { path, .. } = operation else { return None };
    let path = path.to_string_lossy().replace(|one: char| one.is_ascii_digit(), "");
    // The library writes `current` under a random name.
    Some(path.split_once(".tmp").map_or(path.clone(), |(directory, _)| format!("{directory}current")))
}

#[test]
fn under_strace_a_crash_at_any_call_loses_no_key_and_needs_each_kind_of_sync() {
    let operations = record("");
    assert!(operations.contains(&Operation::Acknowledge(STEPS.len())));
    let mut opened = Opened::new();
    let outcomes = crash_everywhere(operations.iter(), &mut opened).unwrap_or_else(|why| panic!("{why}"));
    println!("{} operations, {outcomes} outcomes", operations.len());

    let mut counts = BTreeMap::<String, usize>::new();
    operations.iter().filter_map(synced_role).for_each(|role| *counts.entry(role).or_default() += 1);
    // The rare ones belong to the creation of a tree. Its first flush replaces those files.
    let roles: BTreeSet<String> = counts.into_iter().filter(|it| it.1 >= STEPS.len() - 2).map(|it| it.0).collect();
    let in_index =
        ["", "/current.new", "/manifest.new", "/tables", "/tables/", "/v"].map(|role| format!("index--{role}"));
    assert!(in_index.iter().map(String::as_str).chain(["", "star-.new"]).all(|role| roles.contains(role)), "{roles:?}");
    for role in roles {
        let others = operations.iter().filter(|operation| synced_role(operation).as_ref() != Some(&role));
        let failure = crash_everywhere(others, &mut opened).err();
        println!("{role:?}: {}", failure.unwrap_or_else(|| panic!("no crash notices that {role:?} is not synced")));
    }
}

mod soak {
    use super::*;

    #[test]
    #[cfg(debug_assertions)]
    fn under_strace_the_crash_test_finds_early_removals_and_early_snapshots() {
        for bug in ["index-removed-before-snapshot", "index-copied-tables-removed", "index-repair-overwrites-snapshot"]
        {
            let failure = crash_everywhere(record(bug).iter(), &mut Opened::new()).err();
            println!("{bug}: {}", failure.unwrap_or_else(|| panic!("no crash notices {bug}")));
        }
    }
}
