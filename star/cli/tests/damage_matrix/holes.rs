//! Test helper of the damage matrix: writes zeros over a part of a file at every server, at different objects or at the same ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::FileExt,
};

use crate::damage_matrix::{
    cell::{Cell, Extent, File, When},
    damage::{Damage, Loss, Target, number_of, targets},
    template::Template,
};

const BLOCK: usize = 4096;

/// Holes at different objects stay this far apart, and in different batches: a hole costs the whole batches that it touches.
const DISTANCE: usize = 32 << 10;

/// Returns the writes whose values begin within these bytes.
fn writes_between(target: &Target, start: usize, end: usize) -> impl Iterator<Item = u32> {
    let first = target.writes.partition_point(|(at, _)| *at < start);
    target.writes[first..].iter().take_while(move |(at, _)| *at < end).map(|(_, write)| *write)
}

/// Returns the offsets at which the batches of a file begin.
fn batch_starts(target: &Target) -> Vec<usize> {
    memchr::memmem::find_iter(&fs::read(&target.path).unwrap_or_default(), b"STARJRN1").collect()
}

/// Returns the writes of the batches that these bytes touch, or those within the bytes if the file has no batches.
fn writes_in_batches(target: &Target, starts: &[usize], start: usize, end: usize) -> impl Iterator<Item = u32> {
    let first = starts.iter().rfind(|at| **at <= start).copied().unwrap_or(start);
    let last = starts.iter().find(|at| **at >= end).copied().unwrap_or(end);
    writes_between(target, first, last)
}

pub(crate) fn inflict(template: &Template, cell: Cell, seed: u64, hole_bytes: usize) -> Damage {
    let is_current = |write: &u32| template.objects[&template.writes[*write as usize]].write == *write;
    let mut damage = Damage::default();
    let mut lost = BTreeSet::new();
    let mut lost_with_batches = BTreeSet::new();
    let mut lost_everywhere: Option<BTreeSet<u32>> = None;
    for server in 0..usize::from(cell.servers) {
        let targets = targets(template, cell.file, server);
        let starts: BTreeMap<_, _> = targets.iter().map(|target| (&target.path, batch_starts(target))).collect();
        let mut places: Vec<(&Target, usize)> = Vec::new();
        for target in &targets {
            let final_start = target.writes.last().map_or(0, |(at, _)| at.saturating_sub(hole_bytes));
            places.extend((2 * BLOCK..final_start).step_by(BLOCK.max(hole_bytes / 16)).map(|start| (target, start)));
        }
        let affected = |target: &Target, start: usize| -> BTreeSet<u32> {
            let near = writes_between(target, start.saturating_sub(DISTANCE), start + hole_bytes + DISTANCE);
            near.chain(writes_in_batches(target, &starts[&target.path], start, start + hole_bytes)).collect()
        };
        if cell.extent == Extent::AllDifferent
            && server + 1 == usize::from(cell.servers)
            && let Some(lost_everywhere) = &lost_everywhere
        {
            // The verdict expects every key to be served, so the last hole must spare the last copy of each write.
            places.retain(|(target, start)| affected(target, *start).is_disjoint(lost_everywhere));
        }
        // A running server may just have freed its older logs.
        assert!(
            !places.is_empty() || (cell.file, cell.when) == (File::OlderLog, When::Running),
            "server {server} has no place for a hole"
        );
        let first = (cell.random(seed) as usize >> 8) % places.len().max(1);
        places.rotate_left(first);
        let best = places.iter().min_by_key(|(target, start)| {
            let inside = || writes_between(target, *start, start + hole_bytes);
            let near = writes_between(target, start.saturating_sub(DISTANCE), start + hole_bytes + DISTANCE);
            let in_batches = writes_in_batches(target, &starts[&target.path], *start, start + hole_bytes);
            let misfits = match cell.extent {
                Extent::AllSame if server > 0 => inside().filter(|write| !lost.contains(write)).count(),
                _ => {
                    near.filter(|write| lost.contains(write)).count()
                        + in_batches.filter(|write| lost_with_batches.contains(write)).count()
                }
            };
            (!inside().any(|write| is_current(&write)), misfits)
        });
        let here = best.map_or_default(|(target, start)| affected(target, *start));
        lost_everywhere = Some(lost_everywhere.map(|before| &before & &here).unwrap_or(here));
        let Some((target, start)) = best else { continue };
        if let Ok(file) = fs::File::options().write(true).open(&target.path) {
            file.write_all_at(&vec![0; hole_bytes], *start as u64).expect("a hole");
        }
        let writes: BTreeSet<u32> = writes_between(target, *start, start + hole_bytes).collect();
        lost.extend(writes.iter().copied());
        lost_with_batches.extend(writes_in_batches(target, &starts[&target.path], *start, start + hole_bytes));
        damage.losses.insert(server, Loss { writes, star: number_of(&target.path, "star-"), end_from: None });
    }
    damage
}
