//! The figures of a comparison.

use serde::Serialize;
use star_bench::{Part, Report};

use super::Row;
use crate::{bench::SystemArg, peers::CraqLayout};

/// All figures of one row on one system, a report a round.
#[derive(Debug, Serialize)]
pub(super) struct Cell {
    pub(super) row: String,
    pub(super) system: &'static str,
    /// The layout of CRAQ's chains; absent for other systems.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) layout: Option<&'static str>,
    pub(super) servers: u16,
    pub(super) reports: Vec<Report>,
}

/// The figures of all rows, systems and numbers of servers.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(super) struct Cells(Vec<Cell>);

impl Cells {
    /// Adds one round's report of a row and a system. Each layout of CRAQ has a cell of its own.
    pub(super) fn add(
        &mut self,
        servers: u16,
        row: &Row,
        system: SystemArg,
        layout: Option<CraqLayout>,
        report: Report,
    ) {
        let layout = layout.map(CraqLayout::name);
        match self.0.iter_mut().find(|cell| cell.is_of(servers, row, system) && cell.layout == layout) {
            Some(cell) => cell.reports.push(report),
            None => self.0.push(Cell {
                row: row.json_name(),
                system: system.name(),
                layout,
                servers,
                reports: vec![report],
            }),
        }
    }

    /// Whether there is any figure of a system.
    pub(super) fn has(&self, system: SystemArg) -> bool {
        self.0.iter().any(|cell| cell.system == system.name())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the cell of a row and a system. Of several layouts, it returns the one with the best result in that row.
    pub(super) fn find(&self, servers: u16, row: &Row, system: SystemArg) -> Option<&Cell> {
        let cells = self.0.iter().filter(|cell| cell.is_of(servers, row, system));
        cells.max_by(|one, other| one.score().total_cmp(&other.score()))
    }
}

impl Cell {
    fn is_of(&self, servers: u16, row: &Row, system: SystemArg) -> bool {
        (self.servers, self.system) == (servers, system.name()) && self.row == row.json_name()
    }

    /// Ranks the layouts of one row: by throughput, or at a fixed rate by the 99th percentile. Higher is better.
    fn score(&self) -> f64 {
        match self.kept_up() {
            None => self.per_second(),
            Some(true) => -self.latency_us(|part| part.p99_us),
            Some(false) => f64::NEG_INFINITY,
        }
    }

    /// The median over the rounds.
    pub(super) fn median(&self, figure: impl Fn(&Report) -> f64) -> f64 {
        quartiles(self.reports.iter().map(figure).collect()).map_or(0.0, |[_, median, _]| median)
    }

    /// Quartiles of this system's figure divided by another's, round by round: a machine's speed changes between rounds.
    pub(super) fn ratios(&self, other: &Self, figure: impl Fn(&Report) -> Option<f64>) -> Option<[f64; 3]> {
        let ratios = self.reports.iter().zip(&other.reports).filter_map(|(own, its)| Some(figure(own)? / figure(its)?));
        quartiles(ratios.filter(|ratio| ratio.is_finite()).collect())
    }

    /// The same of something that is not always counted.
    pub(super) fn median_of_counted(&self, figure: impl Fn(&Report) -> Option<f64>) -> Option<f64> {
        let counted = self.reports.iter().all(|report| figure(report).is_some());
        (counted && !self.reports.is_empty()).then(|| self.median(|report| figure(report).unwrap_or_default()))
    }

    /// Operations per second, reads and writes together.
    pub(super) fn per_second(&self) -> f64 {
        self.median(|report| report.read.ops_per_s + report.write.ops_per_s)
    }

    /// A latency of the more frequent kind, in microseconds.
    pub(super) fn latency_us(&self, of: impl Fn(&Part) -> f64) -> f64 {
        self.median(|report| of(more_frequent(report)))
    }

    /// Whether it did as many a second as were due, in most rounds; `None` where as many were due as were answered.
    pub(super) fn kept_up(&self) -> Option<bool> {
        let kept = |report: &Report| {
            let open_loop = report.open_loop.as_ref()?;
            Some(f64::from(u8::from(open_loop.kept_up(report.read.ops + report.write.ops))))
        };
        Some(self.median_of_counted(kept)? > 0.0)
    }

    pub(super) fn errors(&self) -> u64 {
        self.reports.iter().map(|report| report.errors).sum()
    }

    /// The codes of the errors, each once.
    pub(super) fn error_codes(&self) -> Vec<&str> {
        let mut codes: Vec<&str> =
            self.reports.iter().flat_map(|report| report.error_codes.keys().map(String::as_str)).collect();
        codes.sort_unstable();
        codes.dedup();
        codes
    }
}

/// Reads or writes, whichever there were more of.
pub(super) fn more_frequent(report: &Report) -> &Part {
    if report.read.ops > report.write.ops { &report.read } else { &report.write }
}

/// The lower quartile, the median and the upper quartile; `None` without figures.
fn quartiles(mut figures: Vec<f64>) -> Option<[f64; 3]> {
    figures.sort_by(f64::total_cmp);
    let last = figures.len().checked_sub(1)?;
    Some([1, 2, 3].map(|quarter| f64::midpoint(figures[last * quarter / 4], figures[(last * quarter).div_ceil(4)])))
}
