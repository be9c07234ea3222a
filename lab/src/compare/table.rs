//! The comparison as tables: a row a load, a column a system.

use std::fmt::Write as _;

use comfy_table::Table;
use star_cli::output;

use super::{
    Row,
    cells::{Cell, Cells, Metric},
    layout::Layout,
};
use crate::bench::SystemArg;

/// What a table shows of a cell.
#[derive(Clone, Copy)]
pub(super) enum Figure {
    Speed,
    Cost,
    Counts,
    /// The cost and the accuracy of the links' delay.
    Delay,
    /// This system's figures divided by the cell's.
    Beside(SystemArg),
    /// This system's throughput divided by the cell's.
    Speedup(SystemArg),
    /// The CPU time of this system's busiest server divided by the cell's.
    Busiest(SystemArg),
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
        let ratio = |first, metric| {
            let other = cells.best(servers, row, *system, metric)?;
            let own = cells.best(servers, row, first, metric)?;
            Some(format!("{}{}", own.ratio(other, metric)?, notes(&[own, other])))
        };
        match figure {
            Figure::Speed => cells.find(servers, row, *system).map(speed),
            Figure::Cost => cells.find(servers, row, *system).map(cost),
            Figure::Counts => cells.find(servers, row, *system).map(counts),
            Figure::Delay => cells.find(servers, row, *system).and_then(delay),
            Figure::Beside(first) => ratio(first, if row.rate.is_some() { Metric::P99 } else { Metric::Cpu }),
            Figure::Speedup(first) => ratio(first, Metric::Throughput),
            Figure::Busiest(first) => ratio(first, Metric::BusiestCpu),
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
    text.push_str(&notes(&[cell]));
    if cell.errors() > 0 {
        let _ = write!(text, ", {} ({})", output::errors(cell.errors()), cell.error_codes().join(", "));
    }
    text
}

/// What an operation takes other than time: processor time of the servers, messages, bytes.
fn cost(cell: &Cell) -> String {
    let cpu = cell.median_of_counted(|report| report.cpu_us_per_op).map(output::micros);
    let busiest = cell.median_of_counted(|report| report.busiest_cpu_us_per_op).map(output::micros);
    let messages = cell.median_of_counted(|report| report.messages_per_op).map(|count| format!("{count:.2} messages"));
    let bytes = cell.median_of_counted(|report| report.bytes_per_op).map(|count| format!("{count:.0} B"));
    let all: Vec<String> = [cpu, busiest, messages, bytes].into_iter().flatten().collect();
    if all.is_empty() { NONE.to_owned() } else { all.join(", ") + &notes(&[cell]) }
}

fn counts(cell: &Cell) -> String {
    let shown = |count: Option<f64>| count.map_or_else(|| NONE.to_owned(), three_digits);
    let messages = shown(cell.count(|counts| counts.server_messages_per_op));
    let calls = shown(cell.count(|counts| counts.system_calls_per_op));
    format!("{messages} messages, {calls} calls{}", notes(&[cell]))
}

fn three_digits(count: f64) -> String {
    let decimals = [100.0, 10.0, 1.0].into_iter().filter(|limit| count < *limit).count();
    format!("{count:.decimals$}")
}

fn delay(cell: &Cell) -> Option<String> {
    let percent = 100.0 * cell.count(|counts| counts.delay_cpu_share)?;
    let late = cell.count(|counts| counts.delay_late_us).map(|us| format!(", {} late", output::micros(us)));
    Some(format!("{percent:.1} %{}{}", late.unwrap_or_default(), notes(&[cell])))
}

/// Names the layouts of one cell or of both sides of a ratio, and what CRAQ lacks in a row of reads over TCP.
fn notes(cells: &[&Cell]) -> String {
    let names: Vec<&str> = cells.iter().filter_map(|cell| cell.layout).map(Layout::name).collect();
    if names.is_empty() {
        return String::new();
    }
    let craq = cells.iter().filter(|cell| matches!(cell.layout, Some(Layout::Craq(_))));
    let reads_over_tcp =
        craq.flat_map(|cell| &cell.reports).any(|report| report.read.ops > 0 && report.mapped_reads == 0);
    format!(", {}{}", names.join(" / "), if reads_over_tcp { ", no reader threads" } else { "" })
}

#[cfg(test)]
mod tests {
    use star_bench::{Part, Report};

    use super::*;
    use crate::{
        compare::{counts::Counts, layout::Placement, rows::ROWS},
        peers::CraqLayout,
    };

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
        assert_eq!(line[1..], ["0.68 (0.20 to 2.29; wider than ±10 %)", "-"]);
    }

    #[test]
    fn craq_is_shown_in_its_best_layout() {
        let mut cells = Cells::default();
        cells.add(3, &ROWS[0], SystemArg::Star, None, report(600.0));
        for (layout, ops_per_s) in [(CraqLayout::Single, 100.0), (CraqLayout::Mesh, 400.0), (CraqLayout::Ring, 200.0)] {
            cells.add(3, &ROWS[0], SystemArg::Craq, Some(Layout::Craq(layout)), report(ops_per_s));
        }
        let shown = |figure| line(3, &ROWS[0], &[SystemArg::Craq], &cells, figure).remove(1);
        assert_eq!(shown(Figure::Speed), "400/s, 12 µs, mesh");
        assert!(shown(Figure::Cost).ends_with(", mesh"));
        assert_eq!(shown(Figure::Speedup(SystemArg::Star)), "1.50 (one round), mesh");
    }

    #[test]
    fn star_counts_with_its_better_placement_and_keeps_one_cell_in_json() {
        let mut cells = Cells::default();
        cells.add(3, &ROWS[2], SystemArg::Star, Some(Layout::Star(Placement::Nearest)), report(400.0));
        cells.add(3, &ROWS[2], SystemArg::Star, Some(Layout::Star(Placement::Leader)), report(600.0));
        cells.add(3, &ROWS[2], SystemArg::Craq, Some(Layout::Craq(CraqLayout::Tail)), report(300.0));
        let shown = |system, figure| line(3, &ROWS[2], &[system], &cells, figure).remove(1);
        assert_eq!(shown(SystemArg::Star, Figure::Speed), "600/s, 12 µs, leader");
        assert_eq!(shown(SystemArg::Craq, Figure::Speedup(SystemArg::Star)), "2.00 (one round), leader / tail");
        let json = serde_json::to_value(&cells).expect("JSON");
        assert_eq!(json.as_array().map(Vec::len), Some(2));
        assert_eq!(json[0].get("layout"), None);
        assert_eq!(json[0]["reports"][0]["write"]["ops_per_s"], 400.0);
        assert_eq!(json[0]["other_placements"][0]["placement"], "leader");
        assert_eq!(json[1]["layout"], "tail");
    }

    #[test]
    fn each_ratio_takes_the_layout_that_is_best_in_its_own_figure() {
        let mut cells = Cells::default();
        let costs =
            |all, busiest| Report { cpu_us_per_op: Some(all), busiest_cpu_us_per_op: Some(busiest), ..report(1.0) };
        let layouts = [(CraqLayout::Single, 10.0, 8.0), (CraqLayout::Mesh, 20.0, 4.0), (CraqLayout::Ring, 15.0, 6.0)];
        for _ in 0..2 {
            cells.add(3, &ROWS[0], SystemArg::Star, None, costs(9.0, 2.0));
            for (layout, all, busiest) in layouts {
                let write = Part { ops_per_s: 1e6 / all, ..Part::default() };
                cells.add(
                    3,
                    &ROWS[0],
                    SystemArg::Craq,
                    Some(Layout::Craq(layout)),
                    Report { write, ..costs(all, busiest) },
                );
            }
        }
        let excluded = layouts
            .map(|(layout, ..)| cells.exclude_if_beaten(3, &ROWS[0], SystemArg::Craq, Some(Layout::Craq(layout))));
        assert_eq!(excluded, [false, false, true]);
        let shown = |figure| line(3, &ROWS[0], &[SystemArg::Craq], &cells, figure).remove(1);
        assert_eq!(shown(Figure::Beside(SystemArg::Star)), "0.90 (0.90 to 0.90), single");
        assert_eq!(shown(Figure::Busiest(SystemArg::Star)), "0.50 (0.50 to 0.50), mesh");
        assert!(cells.is_precise(3, &ROWS[0], SystemArg::Star, SystemArg::Craq));
    }

    #[test]
    fn counts_are_medians_of_the_rounds_that_have_them() {
        let mut cells = Cells::default();
        for (messages, calls) in [(0.5, Some(17.26)), (0.026, None), (0.02, None)] {
            let counts = Counts { server_messages_per_op: Some(messages), ..Counts::default() };
            cells
                .add(3, &ROWS[0], SystemArg::Craq, Some(Layout::Craq(CraqLayout::Nearest)), report(1.0))
                .counts
                .push(counts);
            let counts = Counts { system_calls_per_op: calls, ..counts };
            cells.add(3, &ROWS[0], SystemArg::Star, None, report(1.0)).counts.push(counts);
        }
        let line = line(3, &ROWS[0], &[SystemArg::Star, SystemArg::Craq], &cells, Figure::Counts);
        assert_eq!(line[1..], ["0.026 messages, 17.3 calls", "0.026 messages, - calls, nearest"]);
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
