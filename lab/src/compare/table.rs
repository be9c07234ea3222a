//! The comparison as tables: a row a load, a column a system.

use std::fmt::Write as _;

use comfy_table::Table;
use star_bench::Report;
use star_cli::output;

use super::{
    Row,
    cells::{Cell, Cells, more_frequent},
};
use crate::bench::SystemArg;

/// What a table shows of a cell.
#[derive(Clone, Copy)]
pub(super) enum Figure {
    Speed,
    Cost,
    /// This system's figures divided by the cell's.
    Beside(SystemArg),
    /// This system's throughput divided by the cell's.
    Speedup(SystemArg),
}

/// What was not measured.
const NONE: &str = "-";

/// For a terminal.
pub(super) fn text(servers: u16, rows: &[Row], systems: &[SystemArg], cells: &Cells, figure: Figure) -> Table {
    let mut header = vec![""];
    header.extend(systems.iter().map(|system| system.name()));
    let numbers: Vec<usize> = (1..header.len()).collect();
    let mut table = output::table(&header, &numbers);
    for row in rows {
        table.add_row(line(servers, row, systems, cells, figure));
    }
    table
}

/// For a document.
pub(super) fn markdown(servers: u16, rows: &[Row], systems: &[SystemArg], cells: &Cells, figure: Figure) -> String {
    let names: Vec<&str> = systems.iter().map(|system| system.name()).collect();
    let mut text = format!("| | {} |\n|---|{}\n", names.join(" | "), "---:|".repeat(names.len()));
    for row in rows {
        let _ = writeln!(text, "| {} |", line(servers, row, systems, cells, figure).join(" | "));
    }
    text
}

fn line(servers: u16, row: &Row, systems: &[SystemArg], cells: &Cells, figure: Figure) -> Vec<String> {
    let cell = |system: &SystemArg| {
        let cell = cells.find(servers, row, *system)?;
        match figure {
            Figure::Speed => Some(speed(cell)),
            Figure::Cost => Some(cost(cell)),
            Figure::Beside(first) => ratio(cells.find(servers, row, first)?, cell),
            Figure::Speedup(first) => speedup(cells.find(servers, row, first)?, cell),
        }
    };
    let figures = systems.iter().map(|system| cell(system).unwrap_or_else(|| NONE.to_owned()));
    std::iter::once(row.name.to_owned()).chain(figures).collect()
}

/// Operations per second and their median latency; where so many a second were due, how late they were.
fn speed(cell: &Cell) -> String {
    let rate = output::count(cell.per_second().round() as u64);
    let [p50, p99, p999] = [
        cell.latency_us(|part| part.p50_us),
        cell.latency_us(|part| part.p99_us),
        cell.latency_us(|part| part.p999_us),
    ]
    .map(output::micros);
    let mut text = match cell.kept_up() {
        None => format!("{rate}/s, {p50}"),
        Some(true) => format!("{p50}, {p99}, {p999}"),
        Some(false) => format!("only {rate}/s"),
    };
    if let Some(layout) = cell.layout {
        let _ = write!(text, ", {layout}");
    }
    if cell.errors() > 0 {
        let _ = write!(text, ", {} ({})", output::errors(cell.errors()), cell.error_codes().join(", "));
    }
    text
}

/// What an operation takes other than time: processor time of the servers, messages, bytes.
fn cost(cell: &Cell) -> String {
    let cpu = cell.median_of_counted(|report| report.cpu_us_per_op).map(output::micros);
    let messages = cell.median_of_counted(|report| report.messages_per_op).map(|count| format!("{count:.2} messages"));
    let bytes = cell.median_of_counted(|report| report.bytes_per_op).map(|count| format!("{count:.0} B"));
    let all: Vec<String> = [cpu, messages, bytes].into_iter().flatten().collect();
    if all.is_empty() { NONE.to_owned() } else { all.join(", ") }
}

/// The ratio of CPU times, or at a fixed rate that of the 99th percentiles. What did not keep up has none.
fn ratio(first: &Cell, other: &Cell) -> Option<String> {
    let quartiles = match first.kept_up().zip(other.kept_up()) {
        None => first.ratios(other, |report| report.cpu_us_per_op)?,
        Some((true, true)) => first.ratios(other, |report| Some(more_frequent(report).p99_us))?,
        Some(_) => return None,
    };
    Some(with_range(quartiles))
}

/// Formats the ratio of throughputs. Rows at a fixed rate have none.
fn speedup(first: &Cell, other: &Cell) -> Option<String> {
    let throughput =
        |report: &Report| report.open_loop.is_none().then_some(report.read.ops_per_s + report.write.ops_per_s);
    first.ratios(other, throughput).map(with_range)
}

fn with_range([low, median, high]: [f64; 3]) -> String {
    format!("{median:.2} ({low:.2} to {high:.2})")
}

#[cfg(test)]
mod tests {
    use star_bench::Part;

    use super::*;
    use crate::{compare::rows::ROWS, peers::CraqLayout};

    fn report(ops_per_s: f64) -> Report {
        let write = Part { ops: 10, ops_per_s, p50_us: 12.0, ..Part::default() };
        Report { write, cpu_us_per_op: Some(7.0), messages_per_op: Some(ops_per_s / 1000.0), ..Report::default() }
    }

    #[test]
    fn ratios_are_taken_round_by_round() {
        let mut cells = Cells::default();
        // The run was ended in its sixth round.
        for (system, times) in [
            (SystemArg::Star, &[1.0, 8.0, 9.0, 3.0, 20.0, 99.0][..]),
            (SystemArg::Redis, &[2.0, 10.0, 3.0, 5.0, 100.0]),
        ] {
            for time in times {
                cells.add(3, &ROWS[0], system, None, Report { cpu_us_per_op: Some(*time), ..report(1.0) });
            }
        }
        let line = line(3, &ROWS[0], &[SystemArg::Redis, SystemArg::Etcd], &cells, Figure::Beside(SystemArg::Star));
        assert_eq!(line[1..], ["0.60 (0.50 to 0.80)", "-"]);
    }

    #[test]
    fn craq_is_shown_in_its_best_layout() {
        let mut cells = Cells::default();
        cells.add(3, &ROWS[0], SystemArg::Star, None, report(600.0));
        for (layout, ops_per_s) in [(CraqLayout::Single, 100.0), (CraqLayout::Mesh, 400.0), (CraqLayout::Ring, 200.0)] {
            cells.add(3, &ROWS[0], SystemArg::Craq, Some(layout), report(ops_per_s));
        }
        let shown = |figure| line(3, &ROWS[0], &[SystemArg::Craq], &cells, figure).remove(1);
        assert_eq!(shown(Figure::Speed), "400/s, 12 µs, mesh");
        assert_eq!(shown(Figure::Speedup(SystemArg::Star)), "1.50 (1.50 to 1.50)");
    }

    #[test]
    fn errors_of_all_rounds_are_counted_and_named() {
        let mut cells = Cells::default();
        for code in ["UNFINISHED", "NO_LEASE", "UNFINISHED"] {
            let error_codes = [(code.to_owned(), 2)].into();
            cells.add(3, &ROWS[0], SystemArg::Star, None, Report { errors: 2, error_codes, ..report(1.0) });
        }
        let line = line(3, &ROWS[0], &[SystemArg::Star], &cells, Figure::Speed);
        assert_eq!(line[1], "1/s, 12 µs, 6 errors (NO_LEASE, UNFINISHED)");
    }

    #[test]
    fn cells_hold_medians_and_what_was_not_measured_a_dash() {
        let mut cells = Cells::default();
        for ops_per_s in [9000.0, 1000.0, 2000.4] {
            cells.add(3, &ROWS[0], SystemArg::Star, None, report(ops_per_s));
        }
        let last = |servers, figure| {
            let text = markdown(servers, &ROWS[..1], &[SystemArg::Star, SystemArg::Redis], &cells, figure);
            text.lines().last().map(str::to_owned)
        };
        assert_eq!(last(3, Figure::Speed).as_deref(), Some("| SET, 1 client | 2,000/s, 12 µs | - |"));
        assert_eq!(last(3, Figure::Cost).as_deref(), Some("| SET, 1 client | 7.0 µs, 2.00 messages | - |"));
        assert_eq!(last(5, Figure::Speed).as_deref(), Some("| SET, 1 client | - | - |"));
    }
}
