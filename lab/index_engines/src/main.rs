//! Runs one step of the comparison of index engines, and prints lines of `name value`. `compare.py` calls it.

mod engines;
mod workload;

use std::{env, fs, path::Path};

use engines::Engine;
use rustix::time::{ClockId, clock_gettime};
use workload::{KEY_PREFIX, POSITION_KEY, State, key, mix, value};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "usage: index-engines load|read|verify ENGINE DIRECTORY OBJECTS_PER_CHECKPOINT OBJECTS";
const READS: u64 = 50_000;
const PAGES: u64 = 300;
const PAGE_KEYS: usize = 1000;

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [step, name, directory, per_checkpoint, objects] = arguments.as_slice() else { return Err(USAGE.into()) };
    let began = seconds(ClockId::Monotonic);
    let engine = engines::open(name, Path::new(directory))?;
    let checkpoints = match engine.get(POSITION_KEY)? {
        Some(bytes) => u64::from_le_bytes(bytes.as_slice().try_into()?),
        None => 0,
    };
    println!("open_seconds {}\ncheckpoints {checkpoints}", seconds(ClockId::Monotonic) - began);
    let state = State { checkpoints, objects_per_checkpoint: per_checkpoint.parse()? };
    match step.as_str() {
        "load" => load(&*engine, state, objects.parse()?),
        "read" => read(&*engine, state),
        "verify" => verify(&*engine, state),
        _ => Err(USAGE.into()),
    }
}

fn seconds(clock: ClockId) -> f64 {
    let time = clock_gettime(clock);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns the number after `name` in a file of `/proc/self`.
fn own_number(file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(Path::new("/proc/self").join(file))?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)).ok_or("the kernel does not report that")?;
    Ok(line.split_whitespace().next().unwrap_or_default().parse()?)
}

fn load(engine: &dyn Engine, mut state: State, objects: u64) -> Result<()> {
    let mut heap_kib = 0;
    while state.written() < objects {
        engine.checkpoint(&state.advance())?;
        heap_kib = heap_kib.max(own_number("status", "RssAnon:")?);
        println!("durable {}", state.checkpoints);
    }
    println!("heap_kib {heap_kib}\nwritten_bytes {}", own_number("io", "write_bytes:")?);
    println!("cpu_seconds {}", seconds(ClockId::ProcessCPUTime));
    // As in a crash, the engine gets no chance to close its files.
    std::process::exit(0)
}

/// Prints the CPU time and the bytes from disk for each call of `operation`.
fn measure(name: &str, count: u64, mut operation: impl FnMut(u64) -> Result<()>) -> Result<()> {
    let began = seconds(ClockId::ThreadCPUTime);
    let read_before = own_number("io", "read_bytes:")?;
    (0..count).try_for_each(&mut operation)?;
    println!("{name}_us {}", (seconds(ClockId::ThreadCPUTime) - began) * 1e6 / count as f64);
    println!("{name}_bytes {}", (own_number("io", "read_bytes:")? - read_before) / count);
    Ok(())
}

fn read(engine: &dyn Engine, state: State) -> Result<()> {
    let check = |object| {
        let key = key(object);
        let is_right = engine.get(&key)? == state.has(object).then(|| value(&key));
        if is_right { Ok(()) } else { Err(format!("object {object} is wrong").into()) }
    };
    measure("get", READS, |number| check(mix(number) % state.written()))?;
    measure("miss", READS, |number| check(state.written() + number))?;
    measure("page", PAGES, |number| engine.scan(&key(mix(number)), PAGE_KEYS, &mut |_, _| {}))?;
    println!("heap_kib {}", own_number("status", "RssAnon:")?);
    Ok(())
}

/// Counts the results that differ from the state of the stored position without an error. Those with one are counted apart.
fn verify(engine: &dyn Engine, state: State) -> Result<()> {
    let mut wrong = 0;
    let mut errors = 0;
    let mut existing = 0;
    for object in 0..state.written() + state.objects_per_checkpoint {
        let key = key(object);
        existing += u64::from(state.has(object));
        match engine.get(&key) {
            Ok(found) => wrong += u64::from(found != state.has(object).then(|| value(&key))),
            Err(_) => errors += 1,
        }
    }
    let mut listed = 0;
    let mut visit = |key: &[u8], found: &[u8]| {
        listed += 1;
        wrong += u64::from(found != value(key));
    };
    match engine.scan(KEY_PREFIX.as_bytes(), usize::MAX, &mut visit) {
        Ok(()) => wrong += existing.abs_diff(listed),
        Err(_) => errors += u64::from(state.checkpoints > 0),
    }
    println!("wrong {wrong}\nerrors {errors}");
    Ok(())
}
