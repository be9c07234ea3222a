//! The result of the S3 part of a run.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use serde::Serialize;
use serde_json::json;
use star_cli::output::{self, BAD, GOOD};

use super::{
    body,
    check::{Failure, check},
    gateway::Fault,
    history::{Condition, Event, Operation},
    recorder::Record,
    workload::BUCKETS,
};

/// A bucket with fewer completed operations proves too little.
const COMPLETED_MIN: u64 = 50;

#[derive(Debug, Serialize)]
pub(in crate::chaos) struct S3Report {
    linearizable: bool,
    buckets: BTreeMap<&'static str, Counts>,
    failed_requests: BTreeMap<String, u64>,
    gateway_faults: BTreeMap<Fault, u64>,
    problems: Vec<String>,
    history_file: Option<PathBuf>,
}

#[derive(Debug, Default, Serialize)]
struct Counts {
    puts: u64,
    conditional_puts: u64,
    rejected: u64,
    deletes: u64,
    found: u64,
    not_found: u64,
    /// Completed PUTs and GETs of more than 4 MiB. The fields above include them.
    large: u64,
    unknown: u64,
}

impl Counts {
    fn add(&mut self, operation: &Operation) {
        let count = match operation.event {
            _ if operation.ret.is_none() => &mut self.unknown,
            Event::Put(_, Condition::Always) => &mut self.puts,
            Event::Put(..) => &mut self.conditional_puts,
            Event::Rejected(_) => &mut self.rejected,
            Event::Delete => &mut self.deletes,
            Event::Found(_) => &mut self.found,
            Event::NotFound => &mut self.not_found,
        };
        *count += 1;
        if let (Event::Put(id, _) | Event::Found(id), Some(_)) = (operation.event, operation.ret) {
            self.large += u64::from(body::is_large(id));
        }
    }

    fn are_enough(&self) -> bool {
        let kinds = [self.puts, self.conditional_puts, self.rejected, self.deletes, self.found];
        !kinds.contains(&0) && kinds.iter().sum::<u64>() + self.not_found >= COMPLETED_MIN
    }
}

impl S3Report {
    /// Checks the history. If the run has failed, the history is saved in the directory `logs`.
    pub(super) fn new(record: &Record, gateway_faults: BTreeMap<Fault, u64>, logs: &Path) -> io::Result<Self> {
        let mut problems: Vec<_> =
            record.history.iter().find_map(|(path, all)| violation(path, all)).into_iter().collect();
        let linearizable = problems.is_empty();
        problems.extend_from_slice(&record.problems);
        let mut buckets = BTreeMap::<_, Counts>::new();
        for bucket in BUCKETS {
            let counts = buckets.entry(bucket).or_default();
            for (_, operations) in record.history.iter().filter(|(path, _)| path.split('/').nth(1) == Some(bucket)) {
                operations.iter().for_each(|operation| counts.add(operation));
            }
            if !counts.are_enough() {
                problems
                    .push(format!("too few operations completed in the bucket {bucket}; see the logs, or run longer"));
            }
        }
        let history_file = (!problems.is_empty()).then(|| logs.join("s3-history.jsonl"));
        if let Some(file) = &history_file {
            write_history(record, file)?;
        }
        Ok(Self {
            linearizable,
            buckets,
            failed_requests: record.failed.clone(),
            gateway_faults,
            problems,
            history_file,
        })
    }

    pub(in crate::chaos) fn passed(&self) -> bool {
        self.problems.is_empty()
    }

    pub(in crate::chaos) fn print(&self) -> io::Result<()> {
        let header = ["S3 bucket", "PUT", "conditional PUT", "412", "DELETE", "GET", "404", "over 4 MiB", "unknown"];
        let mut table = output::table(&header, &[1, 2, 3, 4, 5, 6, 7, 8]);
        for (bucket, counts) in &self.buckets {
            let Counts { puts, conditional_puts, rejected, deletes, found, not_found, large, unknown } = *counts;
            let numbers = [puts, conditional_puts, rejected, deletes, found, not_found, large, unknown];
            table.add_row(std::iter::once((*bucket).to_owned()).chain(numbers.map(output::count)));
        }
        let faults = self.gateway_faults.values().sum::<u64>();
        let failed = self.failed_requests.values().sum::<u64>();
        output::line(format!("\n{table}\n{faults} faults of gateways, {} failed requests", output::count(failed)))?;
        if self.linearizable {
            output::line(format!("{GOOD}✓{GOOD:#} the S3 history is linearizable"))?;
        }
        self.problems.iter().try_for_each(|problem| output::line(format!("{BAD}✗{BAD:#} S3: {problem}")))?;
        self.history_file.iter().try_for_each(|file| output::line(format!("S3 history: {}", file.display())))
    }
}

fn violation(path: &str, operations: &[Operation]) -> Option<String> {
    let (what, index) = match check(operations).err()? {
        Failure::Violation(index) => ("is not linearizable: no order explains", index),
        Failure::TooManyStates(index) => ("is undecided: the search reached its limit at", index),
    };
    Some(format!("{path} {what} {}", json!(operations[index])))
}

fn write_history(record: &Record, file: &Path) -> io::Result<()> {
    let mut out = BufWriter::new(File::create(file)?);
    for (path, operations) in &record.history {
        operations
            .iter()
            .try_for_each(|operation| writeln!(out, "{}", json!({"path": path, "operation": operation})))?;
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_completed_operations_fails() {
        let logs = tempfile::tempdir().unwrap();
        let report = S3Report::new(&Record::default(), BTreeMap::new(), logs.path()).unwrap();
        assert!(report.linearizable && !report.passed() && report.history_file.unwrap().exists());
    }
}
