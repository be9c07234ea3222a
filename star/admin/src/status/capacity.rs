//! How many bytes of objects a cluster can hold, and whether a further server would add to that.

use serde::Serialize;

use crate::format;

/// The most that `[cluster] stars` allows.
const STARS_MAX: u64 = 1024;

const ALL_HOLD_EVERYTHING: &str = "Another server would add none, because every server holds every object: limit the copies with \
     `star server settings --replicas 3`";
const FEW_SERVERS: &str = "Another server would add a replica, and no space";
const FEW_STARS: &str = "One more server would add none, because the stars do not divide evenly; disks would";

/// The disks of one machine, and the stars that it holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) capacity_bytes: u64,
    pub(super) free_bytes: u64,
    pub(super) stars: u64,
}

/// Sizes of objects, each counted once. Keys spread evenly over the stars, so the machine that fills up first sets the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Capacity {
    usable_bytes: u64,
    free_bytes: u64,
    /// What a further server of the largest size would add at most. Zones may allow less.
    added_by_server_bytes: u64,
    /// The space of the disks, all replicas counted, that no placement of so few stars can use.
    unused_disk_bytes: u64,
    #[serde(skip)]
    disk_bytes: u64,
    #[serde(skip)]
    stars: u64,
    #[serde(skip)]
    largest_bytes: u64,
    /// Why a further server adds nothing.
    #[serde(skip)]
    limit: Option<&'static str>,
}

impl Capacity {
    /// `replicas` is 0 if every machine holds every star. Returns `None` if no machine holds one.
    pub(super) fn of(machines: &[Machine], stars: u64, replicas: usize) -> Option<Self> {
        let least = |bytes: fn(&Machine) -> u64| {
            machines
                .iter()
                .filter_map(|machine| bytes(machine).checked_div(machine.stars))
                .min()
                .map(|bytes| bytes.saturating_mul(stars))
        };
        let mut sizes: Vec<u64> = machines.iter().map(|machine| machine.capacity_bytes).collect();
        let largest_bytes = sizes.iter().copied().max()?;
        let before = best_star_bytes(&sizes, stars, replicas);
        let disk_bytes = sizes.iter().sum();
        let unused_disk_bytes = unused_disk_bytes(&sizes, stars, replicas);
        sizes.push(largest_bytes);
        let added_by_server_bytes =
            best_star_bytes(&sizes, stars, replicas).saturating_sub(before).saturating_mul(stars);
        let limit = match replicas {
            _ if added_by_server_bytes > 0 => None,
            0 => Some(ALL_HOLD_EVERYTHING),
            _ if machines.len() < replicas => Some(FEW_SERVERS),
            _ => Some(FEW_STARS),
        };
        Some(Self {
            usable_bytes: least(|machine| machine.capacity_bytes)?,
            free_bytes: least(|machine| machine.free_bytes)?,
            added_by_server_bytes,
            unused_disk_bytes,
            disk_bytes,
            stars,
            largest_bytes,
            limit,
        })
    }

    pub(crate) fn sentence(&self) -> String {
        let [usable, free, added, largest] =
            [self.usable_bytes, self.free_bytes, self.added_by_server_bytes, self.largest_bytes].map(format::bytes);
        let growth =
            self.limit.map_or_else(|| format!("Another server with {largest} would add up to {added}"), str::to_owned);
        format!("usable space: {usable}, of which {free} is free. {growth}")
    }

    /// Says so if more stars would use a tenth of the disks or more that these cannot.
    pub(crate) fn few_stars_sentence(&self) -> Option<String> {
        (self.unused_disk_bytes > 0 && self.unused_disk_bytes >= self.disk_bytes / 10).then(|| {
            let [unused, all] = [self.unused_disk_bytes, self.disk_bytes].map(format::bytes);
            format!(
                "too few stars to use the disks: with {}, {unused} of {all} stay unused. Only a new cluster can have more: see \
                 \"Move to more stars\" in docs/operate/deploy.md",
                self.stars
            )
        })
    }
}

/// Returns how much more of the disks the largest number of stars would use. Disks that are too unequal for the replicas do not count.
fn unused_disk_bytes(sizes: &[u64], stars: u64, replicas: usize) -> u64 {
    if replicas == 0 || sizes.len() <= replicas {
        return 0;
    }
    let used_bytes = |stars: u64| best_star_bytes(sizes, stars, replicas).saturating_mul(stars * replicas as u64);
    used_bytes(STARS_MAX).saturating_sub(used_bytes(stars))
}

/// Returns how large each star can get if the stars are placed as well as possible.
fn best_star_bytes(sizes: &[u64], stars: u64, replicas: usize) -> u64 {
    let replicas = if replicas == 0 { sizes.len() } else { replicas.min(sizes.len()) };
    let mut shares: Vec<u64> = sizes.iter().flat_map(|bytes| (1..=stars).map(move |count| bytes / count)).collect();
    shares.sort_unstable();
    shares.into_iter().rev().take(stars as usize * replicas).next_back().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capacity(machines: &[(u64, u64)], stars: u64, replicas: usize) -> (u64, u64, Option<&'static str>) {
        let machine = |(capacity_bytes, stars): &(u64, u64)| Machine {
            capacity_bytes: *capacity_bytes,
            free_bytes: 0,
            stars: *stars,
        };
        let capacity = Capacity::of(&machines.iter().map(machine).collect::<Vec<_>>(), stars, replicas).unwrap();
        (capacity.usable_bytes, capacity.added_by_server_bytes, capacity.limit)
    }

    #[test]
    fn too_few_stars_are_named_with_the_space_that_more_would_use() {
        const GIB: u64 = 1 << 30;
        let sentence = |sizes: &[u64], stars, replicas| {
            let machine = |gib: &u64| Machine { capacity_bytes: gib * GIB, free_bytes: 0, stars: 1 };
            Capacity::of(&sizes.iter().map(machine).collect::<Vec<_>>(), stars, replicas).unwrap().few_stars_sentence()
        };
        let text = sentence(&[10; 16], 8, 3).unwrap();
        assert!(text.contains("with 8, 40.0 GiB of 160.0 GiB stay unused"), "{text}");
        assert_eq!(sentence(&[10; 20], 64, 3), None);
        assert_eq!(sentence(&[10; 6], 8, 3), None);
        assert_eq!(sentence(&[10; 20], 8, 0), None);
        assert_eq!(sentence(&[10, 10, 100], 8, 3), None);
        assert_eq!(sentence(&[10, 10, 100, 100], 8, 3), None);
    }

    #[test]
    fn the_machine_that_fills_first_sets_the_limit() {
        assert_eq!(capacity(&[(2400, 8), (4800, 8), (4800, 8)], 8, 0), (2400, 0, Some(ALL_HOLD_EVERYTHING)));
        assert_eq!(capacity(&[(2400, 8); 2], 8, 3), (2400, 0, Some(FEW_SERVERS)));
        assert_eq!(capacity(&[(2400, 8); 3], 8, 3), (2400, 800, None));
        assert_eq!(capacity(&[(2400, 4); 6], 8, 3), (4800, 0, Some(FEW_STARS)));
        assert_eq!(capacity(&[(2400, 4), (2400, 4), (4800, 8), (4800, 8)], 8, 3), (4800, 1600, None));
    }
}
