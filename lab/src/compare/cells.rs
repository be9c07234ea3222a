//! The figures of a comparison.

use serde::{Serialize, Serializer};
use star_bench::{Part, Report};

use super::{Row, counts::Counts, layout::Layout, statistics::Ratio};
use crate::bench::SystemArg;

/// All figures of one row on one system, a report a round.
#[derive(Debug, Serialize)]
pub(super) struct Cell {
    pub(super) row: String,
    pub(super) system: &'static str,
    /// CRAQ's layout, or Star's placement beside CRAQ.
    #[serde(flatten)]
    pub(super) layout: Option<Layout>,
    pub(super) servers: u16,
    pub(super) reports: Vec<Report>,
    /// The counts of each round, in the order of the reports.
    pub(super) counts: Vec<Counts>,
    /// Whether its rounds ended early, because other layouts were better in every figure.
    #[serde(skip)]
    is_beaten: bool,
}

/// A figure by which systems are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Metric {
    /// Only in a closed loop.
    Throughput,
    /// Only at a fixed rate that the system has kept up with.
    P99,
    Cpu,
    BusiestCpu,
}

impl Metric {
    /// Those whose ratios decide when a row ends. A percentile would rarely become precise.
    const DECISIVE: [Self; 3] = [Self::Throughput, Self::Cpu, Self::BusiestCpu];

    fn of(self, report: &Report) -> Option<f64> {
        match self {
            Self::Throughput => report.open_loop.is_none().then_some(report.read.ops_per_s + report.write.ops_per_s),
            Self::P99 => {
                let kept_up = report.open_loop?.kept_up(report.read.ops + report.write.ops);
                kept_up.then(|| more_frequent(report).p99_us)
            }
            Self::Cpu => report.cpu_us_per_op,
            Self::BusiestCpu => report.busiest_cpu_us_per_op,
        }
    }
}

/// The figures of all rows, systems and numbers of servers.
#[derive(Debug, Default)]
pub(super) struct Cells(Vec<Cell>);

/// A cell in JSON. Star has one for each row and size, so its further placements are nested in the first.
#[derive(Serialize)]
struct Entry<'a> {
    #[serde(flatten)]
    cell: &'a Cell,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    other_placements: Vec<&'a Cell>,
}

impl Serialize for Cells {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut entries: Vec<Entry<'_>> = Vec::new();
        for cell in &self.0 {
            match entries.iter_mut().find(|entry| cell.is_other_placement_of(entry.cell)) {
                Some(entry) => entry.other_placements.push(cell),
                None => entries.push(Entry { cell, other_placements: Vec::new() }),
            }
        }
        entries.serialize(serializer)
    }
}

impl Cells {
    /// Adds one round's report of a row and a system. Each layout has a cell of its own, which this returns.
    pub(super) fn add(
        &mut self,
        servers: u16,
        row: &Row,
        system: SystemArg,
        layout: Option<Layout>,
        report: Report,
    ) -> &mut Cell {
        let known = self.0.iter().position(|cell| cell.is_of(servers, row, system) && cell.layout == layout);
        let index = known.unwrap_or_else(|| {
            self.0.push(Cell {
                row: row.name.to_owned(),
                system: system.name(),
                layout,
                servers,
                reports: Vec::new(),
                counts: Vec::new(),
                is_beaten: false,
            });
            self.0.len() - 1
        });
        self.0[index].reports.push(report);
        &mut self.0[index]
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
        self.best(servers, row, system, if row.rate.is_some() { Metric::P99 } else { Metric::Throughput })
    }

    /// Returns the cell of a row and a system. Of several layouts, it returns the one that is best by this metric.
    pub(super) fn best(&self, servers: u16, row: &Row, system: SystemArg, metric: Metric) -> Option<&Cell> {
        self.layouts(servers, row, system).max_by(|one, other| one.score(metric).total_cmp(&other.score(metric)))
    }

    fn layouts(&self, servers: u16, row: &Row, system: SystemArg) -> impl Iterator<Item = &Cell> {
        self.0.iter().filter(move |cell| !cell.is_beaten && cell.is_of(servers, row, system))
    }

    /// Returns whether all ratios between two systems are precise.
    pub(super) fn is_precise(&self, servers: u16, row: &Row, first: SystemArg, other: SystemArg) -> bool {
        let ratio =
            |metric| self.best(servers, row, first, metric)?.ratio(self.best(servers, row, other, metric)?, metric);
        Metric::DECISIVE.into_iter().filter_map(ratio).all(Ratio::is_precise)
    }

    /// Excludes a layout from a closed-loop row if, by each metric, some other layout is significantly better. Returns whether it has.
    pub(super) fn exclude_if_beaten(
        &mut self,
        servers: u16,
        row: &Row,
        system: SystemArg,
        layout: Option<Layout>,
    ) -> bool {
        let Some(index) = self.0.iter().position(|cell| cell.is_of(servers, row, system) && cell.layout == layout)
        else {
            return false;
        };
        let own = &self.0[index];
        let is_beaten = |metric| self.layouts(servers, row, system).any(|other| other.beats(own, metric));
        self.0[index].is_beaten = Metric::DECISIVE.into_iter().all(is_beaten);
        self.0[index].is_beaten
    }
}

impl Cell {
    fn is_of(&self, servers: u16, row: &Row, system: SystemArg) -> bool {
        (self.servers, self.system) == (servers, system.name()) && self.row == row.name
    }

    fn is_other_placement_of(&self, first: &Self) -> bool {
        let is_same_row = self.servers == first.servers && self.system == first.system && self.row == first.row;
        is_same_row && matches!(self.layout, Some(Layout::Star(_)))
    }

    /// Ranks the layouts of one row. Higher is better.
    fn score(&self, metric: Metric) -> f64 {
        let mean = Ratio::of(self.reports.iter().filter_map(|report| metric.of(report))).map(|figures| figures.mean);
        mean.map_or(f64::NEG_INFINITY, |mean| if metric == Metric::Throughput { mean } else { -mean })
    }

    fn beats(&self, other: &Self, metric: Metric) -> bool {
        let advantage =
            if metric == Metric::Throughput { self.ratio(other, metric) } else { other.ratio(self, metric) };
        advantage.is_some_and(Ratio::exceeds_one)
    }

    /// The median over the rounds.
    pub(super) fn median(&self, figure: impl Fn(&Report) -> f64) -> f64 {
        median(self.reports.iter().map(figure).collect()).unwrap_or_default()
    }

    /// Returns the median over the rounds that have this count.
    pub(super) fn count(&self, count: impl Fn(&Counts) -> Option<f64>) -> Option<f64> {
        median(self.counts.iter().filter_map(count).collect())
    }

    /// Divides this system's figure by another's, round by round: a machine's speed changes between rounds.
    pub(super) fn ratio(&self, other: &Self, metric: Metric) -> Option<Ratio> {
        let rounds = self.reports.iter().zip(&other.reports);
        Ratio::of(rounds.filter_map(|(own, its)| Some(metric.of(own)? / metric.of(its)?)))
    }

    /// The median of something that is not always counted.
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

fn median(mut figures: Vec<f64>) -> Option<f64> {
    figures.sort_by(f64::total_cmp);
    let last = figures.len().checked_sub(1)?;
    Some(f64::midpoint(figures[last / 2], figures[last.div_ceil(2)]))
}

/// Reads or writes, whichever there were more of.
fn more_frequent(report: &Report) -> &Part {
    if report.read.ops > report.write.ops { &report.read } else { &report.write }
}
