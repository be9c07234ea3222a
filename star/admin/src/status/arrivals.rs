//! How far servers are that copy stars, in numbers of objects.

use std::collections::BTreeSet;

use serde::Serialize;

use super::{ServerLine, StarLine};
use crate::format;

/// A server on its way into stars: it copies their objects from others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Arrival {
    /// The server.
    pub server: String,
    /// The stars that it does not serve yet.
    pub stars: Vec<u16>,
    /// How many objects it has of these and of those that it serves.
    pub objects: u64,
    /// How many it will have, as far as others know: exact where one of them serves the same stars, else reckoned from what
    /// they have on average.
    pub of: Option<u64>,
    /// How many of them its scan of all keys has passed. An estimate, because a finished star counts as one of average size. `None` if no
    /// scan is in progress.
    pub checked: Option<u64>,
    /// How many committed writes it has yet to fetch.
    pub writes_behind: u64,
}

/// Who is on the way into which stars.
pub(super) fn arriving(lines: &[ServerLine], stars: &[StarLine]) -> Vec<Arrival> {
    let sources = sources(lines, stars);
    lines.iter().filter_map(|line| arrival(line, &sources, stars)).collect()
}

fn arrival(line: &ServerLine, sources: &[Source], stars: &[StarLine]) -> Option<Arrival> {
    let own = line.own.as_ref()?;
    let (serves, enters) = parts(stars, &line.name);
    if enters.is_empty() {
        return None;
    }
    let all: BTreeSet<u16> = serves.union(&enters).copied().collect();
    let of = wanted(&all, sources);
    let of_left_stars = of.unwrap_or(0) * own.storage.moved.len() as u64 / all.len() as u64;
    // The store's count survives restarts, and counts an object once however often it is copied. It may include outdated objects.
    let objects = own.store.objects.saturating_sub(of_left_stars).min(of.unwrap_or(u64::MAX));
    let entered = || own.stars.iter().filter(|star| enters.contains(&star.id.0));
    let scanned: Vec<u64> = entered().filter_map(|star| star.objects_scanned).collect();
    let finished = of.unwrap_or(0) * (all.len() - scanned.len()) as u64 / all.len() as u64;
    let checked = (!scanned.is_empty()).then(|| objects.min(finished + scanned.iter().sum::<u64>()));
    let writes_behind = entered().map(|star| star.writes_behind).sum();
    Some(Arrival {
        server: line.name.clone(),
        stars: enters.into_iter().collect(),
        objects,
        of,
        checked,
        writes_behind,
    })
}

/// The stars that a server serves, and those that it is on the way into.
fn parts(stars: &[StarLine], name: &str) -> (BTreeSet<u16>, BTreeSet<u16>) {
    let has = |names: &[String]| names.iter().any(|one| one == name);
    let enters = |star: &&StarLine| has(&star.joining) || has(&star.learners);
    let serves = |star: &&StarLine| has(&star.members) && !enters(star);
    let id = |star: &StarLine| star.id;
    (stars.iter().filter(serves).map(id).collect(), stars.iter().filter(enters).map(id).collect())
}

/// The store of a server that is on the way into no star.
struct Source {
    serves: BTreeSet<u16>,
    /// The number of stars of which it has objects, including those that it has left.
    star_count: usize,
    objects: u64,
}

fn sources(lines: &[ServerLine], stars: &[StarLine]) -> Vec<Source> {
    let source = |line: &ServerLine| {
        let (serves, enters) = parts(stars, &line.name);
        let own = line.own.as_ref().filter(|_| enters.is_empty() && !serves.is_empty())?;
        Some(Source { star_count: serves.len() + own.storage.moved.len(), serves, objects: own.store.objects })
    };
    lines.iter().filter_map(source).collect()
}

/// Returns how many objects there are in these stars, as far as the sources know.
fn wanted(these: &BTreeSet<u16>, sources: &[Source]) -> Option<u64> {
    if let Some(same) = sources.iter().find(|source| source.serves == *these && source.star_count == these.len()) {
        return Some(same.objects);
    }
    let objects: u64 = sources.iter().map(|source| source.objects).sum();
    let places: u64 = sources.iter().map(|source| source.star_count as u64).sum();
    let estimate = (objects * these.len() as u64).checked_div(places)?;
    // Stars differ in size, but these have no more objects than a server that has them all.
    let complete = sources.iter().filter(|source| source.serves.is_superset(these));
    Some(complete.map(|source| source.objects).fold(estimate, u64::min))
}

impl std::fmt::Display for Arrival {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let stars: Vec<String> = self.stars.iter().map(u16::to_string).collect();
        write!(f, "{} is joining stars {}: ", self.server, stars.join(" "))?;
        match self.of {
            Some(of) => write!(f, "has {} of {} objects", format::count(self.objects), format::count(of))?,
            None => write!(f, "has {}", format::objects(self.objects))?,
        }
        if let Some(checked) = self.checked.filter(|checked| *checked < self.objects) {
            write!(f, ", {} checked", format::count(checked))?;
        }
        match self.writes_behind {
            0 => Ok(()),
            writes => write!(f, ", {} behind", format::counted(writes, "write")),
        }
    }
}

#[cfg(test)]
mod tests {
    use star_core::{
        ids::StarId,
        status::{ServerStatus, StarStatus},
        storage::MovedStar,
        store::Usage,
    };

    use super::*;
    use crate::status::UP;

    /// Returns a server with this many objects in its store.
    fn server(name: &str, objects: u64) -> ServerLine {
        let own = ServerStatus {
            name: name.to_owned(),
            lease_ms: 500,
            store: Usage { objects, ..Usage::default() },
            ..ServerStatus::default()
        };
        ServerLine { own: Some(own), ..ServerLine::new(name.to_owned(), String::new(), UP) }
    }

    fn star(id: u16, members: &str, joining: &str, learners: &str) -> StarLine {
        let names = |names: &str| names.chars().map(String::from).collect();
        let (members, joining, learners) = (names(members), names(joining), names(learners));
        StarLine { id, epoch: 1, leader: None, members, joining, leaving: Vec::new(), learners }
    }

    fn said(lines: &[ServerLine], stars: &[StarLine]) -> Vec<String> {
        arriving(lines, stars).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_new_server_is_compared_with_one_that_serves_the_same() {
        let lines = [server("a", 40_000), server("b", 40_000), server("f", 12_000)];
        let stars = [star(0, "ab", "", "f"), star(1, "abf", "f", ""), star(2, "ab", "", "f")];
        assert_eq!(said(&lines, &stars), ["f is joining stars 0 1 2: has 12,000 of 40,000 objects"]);
        let here = [star(0, "abf", "", ""), star(1, "abf", "", ""), star(2, "ab", "", "f")];
        assert_eq!(said(&lines, &here), ["f is joining stars 2: has 12,000 of 40,000 objects"]);
        assert_eq!(said(&lines, &[star(0, "abf", "", "")]), Vec::<String>::new());
        assert_eq!(said(&lines[2..], &stars), ["f is joining stars 0 1 2: has 12,000 objects"], "nobody knows");
    }

    #[test]
    fn outdated_objects_and_missing_writes_are_shown_beside_the_count() {
        let stars = [star(0, "a", "", "f"), star(1, "a", "", "f")];
        let progress = |objects, scanned: [Option<u64>; 2], writes_behind| {
            let mut learner = server("f", objects);
            let own = |(objects_scanned, id)| StarStatus {
                id: StarId(id),
                objects_scanned,
                writes_behind,
                ..StarStatus::default()
            };
            learner.own.as_mut().expect("a status").stars = scanned.into_iter().zip(0..).map(own).collect();
            said(&[server("a", 1000), learner], &stars)[0].replace("f is joining stars 0 1: ", "")
        };
        assert_eq!(progress(350, [Some(300), Some(50)], 0), "has 350 of 1,000 objects");
        assert_eq!(progress(900, [Some(0), Some(0)], 0), "has 900 of 1,000 objects, 0 checked", "after a restart");
        assert_eq!(progress(900, [Some(300), Some(50)], 0), "has 900 of 1,000 objects, 350 checked");
        assert_eq!(progress(900, [None, Some(50)], 10), "has 900 of 1,000 objects, 550 checked, 20 writes behind");
        assert_eq!(progress(1100, [None, None], 600), "has 1,000 of 1,000 objects, 1,200 writes behind");
    }

    #[test]
    fn the_objects_of_stars_that_a_server_has_left_do_not_count() {
        let left = |mut line: ServerLine, stars: &[u16]| {
            let moved = stars.iter().map(|star| MovedStar::new(StarId(*star), String::new())).collect();
            line.own.as_mut().expect("a status").storage.moved = moved;
            line
        };
        // Each star has 100 objects, and a has dropped none yet.
        let stars = [star(0, "f", "", ""), star(1, "f", "", ""), star(2, "a", "", "f"), star(3, "a", "", "")];
        let found = arriving(&[left(server("a", 400), &[0, 1]), server("f", 250)], &stars);
        assert_eq!((found[0].objects, found[0].of), (250, Some(300)));

        let stars = [star(0, "a", "", "f"), star(1, "a", "", "")];
        let found = arriving(&[server("a", 200), left(server("f", 130), &[1])], &stars);
        assert_eq!((found[0].objects, found[0].of), (30, Some(100)));
    }

    #[test]
    fn an_estimate_does_not_exceed_a_server_that_has_all_those_stars() {
        let stars = [star(0, "a", "", "f"), star(1, "a", "", ""), star(2, "b", "", "")];
        let lines = [server("a", 10), server("b", 890), server("f", 0)];
        assert_eq!(said(&lines, &stars), ["f is joining stars 0: has 0 of 10 objects"]);
    }

    #[test]
    fn where_nobody_serves_the_same_stars_the_number_is_reckoned() {
        let lines = [server("a", 300), server("b", 200), server("f", 70)];
        let stars = [star(0, "a", "", "f"), star(1, "ab", "", ""), star(2, "ab", "", "f"), star(3, "b", "", "")];
        assert_eq!(arriving(&lines, &stars)[0].of, Some(166), "500 objects in six places, and two for f");
    }
}
