//! What is measured: the loads of the comparison, one a row.

use star_bench::Distribution;

use super::layout::Placement;
use crate::bench::{SystemArg, is_large};

/// One load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Row {
    /// What it is, for people.
    pub(super) name: &'static str,
    pub(super) clients: usize,
    pub(super) pipeline: usize,
    pub(super) read_share: f64,
    pub(super) keys: u64,
    pub(super) distribution: Distribution,
    pub(super) value_bytes: usize,
    /// Reads go to the mapped store; for systems that have one.
    pub(super) mapped: bool,
    /// All clients connect to the same server. Otherwise they are spread over all servers that take their requests.
    pub(super) at_one_server: bool,
    /// Operations per second that are asked for, however fast they are answered; `None` for as many as are answered.
    pub(super) rate: Option<f64>,
    /// Writes are on disk before they are answered; for systems that can do that.
    pub(super) synced: bool,
}

const MIB: usize = 1 << 20;

const SET: Row = Row {
    name: "SET, 1 client",
    clients: 1,
    pipeline: 1,
    read_share: 0.0,
    keys: 10_000,
    distribution: Distribution::Uniform,
    value_bytes: 100,
    mapped: false,
    at_one_server: false,
    rate: None,
    synced: false,
};
pub(super) const SET_256: Row = Row { name: "SET, 256 in flight on 4 connections", clients: 4, pipeline: 64, ..SET };
const GET: Row = Row { name: "GET, 1 client", read_share: 1.0, ..SET };
pub(super) const SET_64: Row = Row { name: "SET, 64 clients", clients: 64, ..SET };
pub(super) const GET_64: Row = Row { name: "GET, 64 clients", clients: 64, ..GET };
const GET_256: Row = Row { name: "GET, 256 in flight on 16 connections", clients: 16, pipeline: 16, ..GET };
const AT_A_RATE: Row = Row { name: "95 % GET, 20,000 a second", read_share: 0.95, rate: Some(20_000.0), ..SET_64 };

/// The loads, in the order of the table.
pub(super) const ROWS: [Row; 25] = [
    SET,
    Row { name: "SET, 16 clients", clients: 16, ..SET },
    SET_64,
    SET_256,
    Row { name: "SET of 16 KiB, 128 clients", clients: 128, keys: 1000, value_bytes: 16 << 10, ..SET },
    Row { name: "SET of 64 KiB, 16 clients", clients: 16, keys: 200, value_bytes: 64 << 10, ..SET },
    Row { name: "SET of 1 MiB, 4 clients", clients: 4, keys: 16, value_bytes: MIB, ..SET },
    GET,
    GET_64,
    GET_256,
    Row { name: "GET at one server, 64 clients", at_one_server: true, ..GET_64 },
    Row { name: "GET at one server, 256 in flight on 16 connections", at_one_server: true, ..GET_256 },
    Row { name: "GET of 16 KiB, 128 clients", clients: 128, keys: 1000, value_bytes: 16 << 10, ..GET },
    Row { name: "GET of 64 KiB, 16 clients", clients: 16, keys: 200, value_bytes: 64 << 10, ..GET },
    Row { name: "GET of 1 MiB, 4 clients", clients: 4, keys: 16, value_bytes: MIB, ..GET },
    Row { name: "GET from the mapped store", keys: 100_000, mapped: true, ..GET },
    Row { name: "95 % GET, 64 clients", read_share: 0.95, ..SET_64 },
    Row { name: "50 % GET, 64 clients", read_share: 0.5, ..SET_64 },
    Row { name: "50 % GET, 64 clients, Zipf", read_share: 0.5, distribution: Distribution::Zipf, ..SET_64 },
    Row { name: "50 % GET, 64 clients, one key", read_share: 0.5, keys: 1, ..SET_64 },
    Row { name: "SET to disk, 64 clients", synced: true, ..SET_64 },
    Row { name: "SET, 2,000 a second", rate: Some(2_000.0), ..SET_64 },
    Row { name: "GET, 20,000 a second", rate: Some(20_000.0), ..GET_64 },
    AT_A_RATE,
    Row { name: "95 % GET at one server, 20,000 a second", at_one_server: true, ..AT_A_RATE },
];

/// Returns whether a system can sync its writes to a disk here.
pub(super) fn can_sync(system: SystemArg) -> bool {
    [SystemArg::Star, SystemArg::Raft, SystemArg::Redis, SystemArg::Valkey, SystemArg::Etcd]
        .contains(&system.without_tls())
}

impl Row {
    /// Returns whether `--rows PREFIX` selects the row.
    pub(super) fn matches(&self, prefix: &str) -> bool {
        self.name.starts_with(prefix)
    }

    /// Returns false for a row of synced writes and a system that has no disk.
    pub(super) fn applies_to(&self, system: SystemArg) -> bool {
        !self.synced || can_sync(system)
    }

    /// Returns whether it can run in virtual time, which has only closed loops over TCP, and no disks.
    pub(super) fn fits_virtual_time(&self) -> bool {
        !self.mapped && !self.synced && self.rate.is_none()
    }

    /// Returns the placements of Star's clients that make a difference for this load.
    pub(super) fn placements(&self) -> &'static [Placement] {
        if self.at_one_server || self.read_share >= 1.0 {
            &[Placement::Nearest]
        } else if self.read_share > 0.0 {
            &[Placement::Leader, Placement::Nearest, Placement::Hub]
        } else if is_large(self.value_bytes) {
            &[Placement::Leader, Placement::Nearest, Placement::Rotating]
        } else {
            &[Placement::Leader, Placement::Nearest]
        }
    }

    /// Returns a store capacity that holds this row's objects several times, so that replaced versions never fill it.
    pub(super) fn capacity_bytes(&self) -> u64 {
        (8 * self.keys * (self.value_bytes as u64 + 128)).next_multiple_of(MIB as u64).max(64 << 20)
    }

    /// Whether all its keys have values of its length already, since they were written for that row; each load leaves them so.
    pub(super) fn is_filled(&self, with: Option<Self>) -> bool {
        with.is_some_and(|with| with.keys >= self.keys && with.value_bytes == self.value_bytes)
    }

    /// Whether it differs from others of its kind by nothing but how many of its operations are writes.
    pub(super) fn is_of_write_shares(&self) -> bool {
        let like = |other: Row| Row { name: self.name, read_share: self.read_share, ..other };
        *self == like(SET_64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_at_one_server_differ_from_those_at_all_by_nothing_else() {
        let at_one: Vec<Row> = ROWS.into_iter().filter(|row| row.at_one_server).collect();
        assert_eq!(at_one.len(), 3);
        for row in at_one {
            let name = row.name.replace(" at one server", "");
            let spread = ROWS.into_iter().find(|other| other.name == name).expect("the row at all servers");
            assert_eq!(Row { name: spread.name, at_one_server: false, ..row }, spread);
        }
    }

    #[test]
    fn star_may_write_at_its_leader_in_every_row() {
        for row in ROWS.iter().filter(|row| row.read_share < 1.0 && !row.at_one_server) {
            assert_eq!(row.placements()[..2], [Placement::Leader, Placement::Nearest], "{}", row.name);
        }
        assert_eq!(GET_64.placements(), [Placement::Nearest]);
    }

    #[test]
    fn a_prefix_selects_its_rows() {
        assert!(SET_256.matches("SET, 256 in flight"));
        assert!(!SET_64.matches("SET, 256"));
    }

    #[test]
    fn keys_are_written_anew_for_values_of_another_length_or_for_more_keys() {
        let large = Row { value_bytes: MIB, keys: 16, ..SET };
        let many = Row { keys: SET.keys + 1, ..SET };
        assert!(!SET.is_filled(None) && !SET.is_filled(Some(large)) && !large.is_filled(Some(SET)));
        assert!(GET_64.is_filled(Some(SET)) && SET.is_filled(Some(many)) && !many.is_filled(Some(SET)));
    }
}
