//! A run equals the cluster at one instant between its start and its end, while a writer continues.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use star::WriteOptions;
use star_backup::repository::{BackupEvent, BackupOptions, RunId, format::RunRecord};
use star_core::object::is_system;
use star_history::random::Random;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    serve,
    site::{Site, VERSIONED, is_versioned},
    world::{Fixture, World, restore_run},
};

/// The hashes of each key's versions, the newest first. A delete marker has none.
type Contents = BTreeMap<String, Vec<Option<u64>>>;

/// Makes one random write, and applies it to `contents`.
fn write(site: &Site, random: &mut Random, contents: &mut Contents) {
    // The longest values have chunks.
    let length = [8, 8, 8, 300, 300, 100_000][random.below(6) as usize];
    let value = (random.below(1 << 30) as u32).to_le_bytes().repeat(length / 4);
    let hash = (random.below(5) > 0).then(|| xxh3_64(&value));
    if random.below(8) == 0 {
        let key = format!("{VERSIONED}/{}", random.below(8));
        if contents.get(&key).is_none_or(|versions| versions.len() < 20) {
            site.s3(if hash.is_some() { "PUT" } else { "DELETE" }, &key, &value);
            contents.entry(key).or_default().insert(0, hash);
        }
        return;
    }
    let key = format!("native/{}", random.below(60));
    if hash.is_some() {
        site.put(&key, value, WriteOptions::default());
        contents.insert(key, vec![hash]);
    } else {
        site.delete(&key);
        contents.remove(&key);
    }
}

fn empty_world(fixture: &Fixture) -> World<'_> {
    let world = World::new(fixture, 0);
    fixture.source.clear();
    fixture.source.create_buckets();
    world
}

fn contents_of(site: &Site) -> Contents {
    let state = site.state();
    let native = state.objects.into_iter().filter(|(key, _)| !is_system(key) && !is_versioned(key));
    let mut contents: Contents = native.map(|(key, (_, hash))| (key, vec![Some(hash)])).collect();
    for (key, versions) in state.versions {
        let current = site.try_s3("GET", &key, b"").map(|value| xxh3_64(&value));
        require!(current == versions[0].1, "the object of {key} is not its newest version");
        contents.insert(key, versions.into_iter().map(|(_, hash)| hash).collect());
    }
    contents
}

fn back_up(
    world: &World<'_>,
    options: &BackupOptions,
    on_event: &mut dyn FnMut(BackupEvent<'_>),
) -> (RunId, RunRecord) {
    let Fixture { source, runtime, .. } = world.fixture;
    world.repository.back_up(&source.client, runtime.handle(), options, on_event).unwrap()
}

fn restored(world: &World<'_>, run: RunId) -> Contents {
    let Fixture { target, runtime, .. } = world.fixture;
    target.clear();
    restore_run(&world.repository, run, &target.client, runtime.handle(), &mut |_| {}).unwrap();
    contents_of(target)
}

/// Stops the writer, also after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

fn run_seed(fixture: &Fixture, seed: u64) {
    let world = empty_world(fixture);
    let mut random = Random::new(seed);
    let mut contents = contents_of(&fixture.source);
    (0..100).for_each(|_| write(&fixture.source, &mut random, &mut contents));
    let states = Mutex::new(vec![contents.clone()]);
    let is_stopped = AtomicBool::new(false);
    let runs = thread::scope(|scope| {
        let _stop = StopOnDrop(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(SeqCst) {
                write(&fixture.source, &mut random, &mut contents);
                states.lock().unwrap().push(contents.clone());
            }
        });
        [(); 2].map(|()| {
            let first = states.lock().unwrap().len() - 1;
            let (run, record) = back_up(&world, &BackupOptions::default(), &mut |_| {});
            // The write in flight may be part of the run.
            (run, record, first..states.lock().unwrap().len() + 1)
        })
    });
    let states = states.into_inner().unwrap();
    for (run, record, during) in runs {
        assert!(record.is_complete(), "{:?}", record.gaps);
        let found = restored(&world, run);
        let is_instant = states.iter().take(during.end).skip(during.start).any(|state| *state == found);
        require!(is_instant, "run {run} is none of the states {during:?}");
        // The object of a versioned key may lack its unfinished write.
        let native = found.keys().filter(|key| !is_versioned(key)).count() as u64;
        assert!((native..=native + 8).contains(&record.totals.objects), "{:?}", record.totals);
    }
}

pub(super) fn run_seeds(servers: &[String; 2], seeds: Range<u64>) {
    let fixture = Fixture::new(servers);
    for seed in seeds {
        eprintln!("seed {seed}");
        run_seed(&fixture, seed);
    }
}

#[test]
fn a_run_that_finds_no_instant_says_why_and_the_next_one_reuses_its_data() {
    let (_clusters, servers) = serve();
    let fixture = Fixture::new(&servers);
    let world = empty_world(&fixture);
    let put = |key: &str, value: Vec<u8>| fixture.source.put(key, value, WriteOptions::default());
    put("large", vec![7; 500_000]);
    // Each round reports its progress, and this write outlasts each pause.
    let options = BackupOptions { stall_max: Duration::from_secs(10), ..BackupOptions::default() };
    let (_, failed) = back_up(&world, &options, &mut |_| put("busy", b"1".into()));
    assert!(matches!(&failed.gaps[..], [gap] if gap.contains("\"busy\" changed faster")), "{:?}", failed.gaps);

    let (run, next) = back_up(&world, &options, &mut |_| {});
    assert!(next.is_complete() && next.totals.read_bytes <= 1, "{next:?}");
    assert_eq!(restored(&world, run), contents_of(&fixture.source));
}

mod timed {
    use super::*;
    use crate::repository_model::{assert_found_by, seeds_or};

    #[test]
    fn each_run_is_one_instant() {
        let (_clusters, servers) = serve();
        run_seeds(&servers, seeds_or(0..2));
    }

    #[test]
    fn a_run_that_ignores_changes_is_found() {
        assert_found_by("repository_model::search_snapshots", run_seeds, "backup-ignores-changes");
    }
}

mod soak {
    use super::*;
    use crate::repository_model::{assert_found_by, seeds_or};

    #[test]
    fn a_run_without_its_last_round_is_found() {
        assert_found_by("repository_model::search_snapshots", run_seeds, "backup-skips-last-round");
    }

    #[test]
    fn many_more_seeds() {
        let (_clusters, servers) = serve();
        run_seeds(&servers, seeds_or(2..22));
    }

    #[test]
    fn after_too_many_changes_another_run_follows() {
        let (_clusters, servers) = serve();
        let fixture = Fixture::new(&servers);
        let world = empty_world(&fixture);
        let Fixture { source, runtime, .. } = &fixture;
        let mut runs = 0;
        let mut batches = 0..40;
        let (run, record) = back_up(&world, &BackupOptions::default(), &mut |event| {
            runs += u32::from(matches!(event, BackupEvent::Began(_)));
            for batch in batches.by_ref().take(if matches!(event, BackupEvent::Progress(_)) { 40 } else { 0 }) {
                let keys: Vec<String> = (0..1000).map(|number| format!("many/{batch}/{number:0900}")).collect();
                let objects: Vec<_> = keys.iter().map(|key| (key.as_str(), bytes::Bytes::new())).collect();
                runtime.block_on(source.client.set_many(&objects)).unwrap();
                runtime.block_on(source.client.delete_prefix("many/")).unwrap();
                source.put("last", vec![batch], WriteOptions::default());
            }
        });
        assert!(runs == 2 && record.is_complete(), "{runs} runs: {:?}", record.gaps);
        assert_eq!(restored(&world, run), contents_of(source));
    }
}
