//! Tests real servers against a matrix of damage to their files. They must serve the latest value of every object, or refuse exactly what
//! has no intact copy. `DESIGN/testing.md` lists the dimensions.
#![allow(clippy::disallowed_methods, reason = "a test of real processes waits and reads the clock")]

mod cell;
mod cluster;
mod damage;
mod full_store;
mod holes;
mod older_copies;
mod template;
mod verdict;

use std::{
    collections::BTreeMap,
    env,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Mutex,
    thread,
    time::Instant,
};

use cell::{Cell, File, mix, random};
use older_copies::OlderCell;
use template::Template;

fn number_from(variable: &str, default: u64) -> u64 {
    env::var(variable).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Runs cells on several threads. Cells that begin with the same stopped cluster share its preparation.
fn run(cells: &[Cell], seed: u64) {
    let mut groups: BTreeMap<_, Vec<Cell>> = BTreeMap::new();
    cells.iter().for_each(|cell| groups.entry(cell.template()).or_default().push(*cell));
    let queue = Mutex::new(groups.values().flat_map(|group| group.chunks(24)));
    let results = Mutex::new(Vec::new());
    let work = || {
        while let Some(group) = { queue.lock().unwrap().next() } {
            let template = Template::prepare(group[0]);
            for cell in group {
                let begin = Instant::now();
                let outcome = catch_unwind(AssertUnwindSafe(|| verdict::run(&template, *cell, seed)));
                let outcome = outcome.unwrap_or_else(|_| Err("the test panicked".to_owned()));
                let mut results = results.lock().unwrap();
                let text =
                    outcome.clone().unwrap_or_else(|why| format!("FAILED: {why}\n{}", template.place.log_tails()));
                println!("[{}/{}] {cell} ({:.1?}): {text}", results.len() + 1, cells.len(), begin.elapsed());
                results.push((*cell, outcome));
            }
        }
    };
    thread::scope(|scope| (0..number_from("DAMAGE_JOBS", 3)).for_each(|_| drop(scope.spawn(work))));
    let repeat = |(cell, outcome): (Cell, Result<String, String>)| {
        Some(format!(
            "make damage CELLS={cell} SEED={seed}{}  # {}",
            if cluster::has_cold_keys(cell) { " COLD_KEYS=1" } else { "" },
            outcome.err()?
        ))
    };
    let failed: Vec<String> = results.into_inner().unwrap().into_iter().filter_map(repeat).collect();
    assert!(failed.is_empty(), "{} of {} cells failed:\n{}", failed.len(), cells.len(), failed.join("\n"));
}

/// Runs cells with older directories on several threads.
fn run_older_cells(cells: &[OlderCell]) {
    let queue = Mutex::new(cells.iter());
    let failed = Mutex::new(Vec::new());
    let work = || {
        while let Some(cell) = { queue.lock().unwrap().next() } {
            let begin = Instant::now();
            let outcome = catch_unwind(|| cell.run(None)).unwrap_or_else(|_| Err("the test panicked".to_owned()));
            let text = outcome.as_ref().map_or_else(|why| format!("FAILED: {why}"), |()| "passed".to_owned());
            println!("{cell} ({:.1?}): {text}", begin.elapsed());
            failed.lock().unwrap().extend(outcome.is_err().then(|| format!("make damage CELLS={cell}")));
        }
    };
    thread::scope(|scope| (0..number_from("DAMAGE_JOBS", 3)).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{} of {} cells failed:\n{}", failed.len(), cells.len(), failed.join("\n"));
}

#[test]
fn one_cell_for_each_kind_of_file() {
    run_sample(1);
}

/// Runs so many cells for each kind of file, from three of the prepared clusters.
fn run_sample(cells_per_file: usize) {
    let seed = number_from("DAMAGE_SEED", 1);
    let mut cells = Cell::all();
    cells.retain(|cell| !cell.has_large_files());
    cells.sort_by_key(|cell| cell.random(seed));
    let templates = [1, 3, 5].map(|servers| cells.iter().find(|cell| cell.servers == servers).unwrap().template());
    let pick = |(index, file): (usize, &File)| {
        let template = templates[(index + mix(seed) as usize % 3 + index / File::ALL.len()) % 3];
        *cells.iter().find(|cell| cell.file == *file && cell.template() == template).unwrap()
    };
    run(&File::ALL.repeat(cells_per_file).iter().enumerate().map(pick).collect::<Vec<_>>(), seed);
}

/// Runs the cells whose names have all the parts in `DAMAGE_CELLS`, and of these one in `DAMAGE_ONE_IN`.
#[test]
#[ignore = "takes most of an hour: make damage, or make soak"]
fn every_cell_of_the_matrix() {
    let seed = number_from("DAMAGE_SEED", 1);
    let filter = env::var("DAMAGE_CELLS").unwrap_or_default();
    let one_in = number_from("DAMAGE_ONE_IN", 1);
    let is_selected = |name: String| {
        filter.split_terminator('/').all(|wanted| name.split('/').any(|part| part == wanted))
            && random(&name, seed).is_multiple_of(one_in)
    };
    let cells: Vec<_> = Cell::all().into_iter().filter(|cell| is_selected(cell.to_string())).collect();
    let older: Vec<_> = OlderCell::all().into_iter().filter(|cell| is_selected(cell.to_string())).collect();
    assert!(!cells.is_empty() || !older.is_empty(), "no cell matches");
    run(&cells, seed);
    run_older_cells(&older);
}

mod soak {
    use super::*;

    #[test]
    fn a_seeded_sample_of_the_matrix() {
        run_sample(2);
    }

    /// Runs a small and a large hole in every server's snapshot.
    #[test]
    fn holes_at_different_places_on_all_servers() {
        let names = ["hole-8k", "hole-1m"].map(|hole| format!("3/always/killed/snapshot/{hole}/all-different"));
        let cells: Vec<Cell> = Cell::all().into_iter().filter(|cell| names.contains(&cell.to_string())).collect();
        assert_eq!(cells.len(), names.len());
        run(&cells, number_from("DAMAGE_SEED", 1));
    }
}
