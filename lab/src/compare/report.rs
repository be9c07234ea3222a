//! What a comparison came to, for a terminal and as files.

use std::{fmt::Write as _, path::Path};

use star_cli::error::CliError;

use super::{
    cells::Cells,
    plot,
    rows::Row,
    table::{self, Figure},
};
use crate::bench::SystemArg;

/// What was measured, and the figures.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) rows: Vec<Row>,
    pub(super) systems: Vec<SystemArg>,
    /// Numbers of servers, in order.
    pub(super) servers: Vec<u16>,
    /// The flags that choose rounds and rows or change how servers run, each behind a space.
    pub(super) flags: String,
    /// The versions of the programs.
    pub(super) versions: String,
    pub(super) cells: Cells,
    /// Whether all rounds were measured to their end.
    pub(super) is_finished: bool,
    pub(super) has_delay: bool,
    /// What was modelled, if the servers ran in virtual time.
    pub(super) model: Option<String>,
    /// The systems that failed, each with its cause.
    pub(super) failures: Vec<String>,
}

const INTERVAL: &str = "with its 95 % interval";

/// What it says above a table.
fn title(figure: Figure) -> String {
    match figure {
        Figure::Speed => "operations per second and median latency; at a fixed rate p50, p99, p99.9".to_owned(),
        Figure::Cost => {
            "cost per operation: CPU time of all servers and of the busiest, messages, bytes sent".to_owned()
        }
        Figure::Counts => "messages between servers and system calls per operation".to_owned(),
        Figure::Delay => {
            "cost of the delay: its share of the load generator's core, and the mean packet's lateness".to_owned()
        }
        Figure::Speedup(first) => format!("throughput of {} divided by the other's, {INTERVAL}", first.name()),
        Figure::Beside(first) => {
            format!("CPU time of {} divided by the other's, at a fixed rate p99, {INTERVAL}", first.name())
        }
        Figure::Busiest(first) => {
            format!("CPU time of the busiest server of {} divided by the other's, {INTERVAL}", first.name())
        }
    }
}

impl Comparison {
    /// All tables, for a terminal.
    pub(super) fn text(&self) -> String {
        self.tables(|title, servers, systems, figure| {
            format!("{title}\n{}", table::text(servers, &self.rows, systems, &self.cells, figure))
        })
    }

    fn tables(&self, show: impl Fn(&str, u16, &[SystemArg], Figure) -> String) -> String {
        let mut tables = vec![(Figure::Speed, &self.systems[..]), (Figure::Cost, &self.systems[..])];
        tables.extend(self.model.is_none().then_some((Figure::Counts, &self.systems[..])));
        tables.extend(self.has_delay.then_some((Figure::Delay, &self.systems[..])));
        if let [first, _, ..] = self.systems[..] {
            tables.push((Figure::Speedup(first), &self.systems[1..]));
            tables.push((Figure::Beside(first), &self.systems[1..]));
            tables.push((Figure::Busiest(first), &self.systems[1..]));
        }
        let mut shown = Vec::from_iter(self.model.clone());
        for &servers in &self.servers {
            for &(figure, systems) in &tables {
                shown.push(show(&format!("{}: {}", of(servers), title(figure)), servers, systems, figure));
            }
        }
        shown.join("\n\n")
    }

    /// Writes `table.md`, `figures.json`, and a plot of each kind that the figures are enough for.
    pub(super) fn write(&self, directory: &Path) -> Result<(), CliError> {
        let put = |name: &str, text: String| {
            let path = directory.join(name);
            std::fs::write(&path, text)
                .map_err(|error| CliError::from(error).context(format!("cannot write {}", path.display())))
        };
        make(directory)?;
        put("table.md", self.document())?;
        put("figures.json", serde_json::to_string_pretty(&self.cells).map_err(std::io::Error::from)?)?;
        for (name, svg) in plot::all(self) {
            put(&name, svg)?;
        }
        Ok(())
    }

    fn document(&self) -> String {
        let systems: Vec<&str> = self.systems.iter().map(|system| system.name()).collect();
        let servers: Vec<String> = self.servers.iter().map(u16::to_string).collect();
        let mut text = format!(
            "`star compare --systems {} --servers {}{}` on {}; medians{}.\n\nVersions: {}.\n\n",
            systems.join(","),
            servers.join(","),
            self.flags,
            machine(),
            if self.is_finished { "" } else { " of an incomplete run" },
            self.versions,
        );
        for failure in &self.failures {
            let _ = writeln!(text, "```text\n{failure}\n```\n");
        }
        text.push_str(&self.tables(|title, servers, systems, figure| {
            format!("## {title}\n\n{}", table::markdown(servers, &self.rows, systems, &self.cells, figure).trim_end())
        }));
        let _ = writeln!(text);
        text
    }
}

/// Makes the directory, or says why that cannot be.
pub(super) fn make(directory: &Path) -> Result<(), CliError> {
    std::fs::create_dir_all(directory)
        .map_err(|error| CliError::from(error).context(format!("cannot create {}", directory.display())))
}

/// So many servers, for people.
pub(super) fn of(servers: u16) -> String {
    format!("{servers} server{}", if servers == 1 { "" } else { "s" })
}

/// The machine in a few words.
fn machine() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ").map(|(_, name)| name));
    // Not those that this thread may use: the load has one of them.
    let cores = info.lines().filter(|line| line.starts_with("processor")).count().max(1);
    format!("{cores} cores of {}", model.unwrap_or("an unknown CPU model"))
}
