//! The result of `star chaos --status`.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Serialize;
use star_cli::{
    error::CliError,
    output::{self, BAD, GOOD},
};

use super::verdict::{
    FAILOVER_WITHIN, FaultResult, Finding, FindingKind, Observations, RECOVER_WITHIN, REPORT_WITHIN, Symptom, Verdict,
};
use crate::chaos::{ChaosArgs, ControlArg, report::Report};

/// The JSON of `star chaos --status --json`.
#[derive(Debug, Serialize)]
pub(in crate::chaos) struct StatusReport {
    passed: bool,
    servers: u16,
    control: ControlArg,
    tls: bool,
    seed: u64,
    /// The runs of `star status --check`.
    checks: usize,
    /// The client's writes that have succeeded.
    acknowledged: usize,
    /// The upper quartile of their latencies before the first fault.
    healthy_write_us: u64,
    /// Whether writes had to recover during some fault.
    had_to_recover: bool,
    faults: Vec<FaultResult>,
    findings: Vec<Finding>,
    logs: Option<PathBuf>,
}

impl StatusReport {
    pub(super) fn new(
        args: &ChaosArgs,
        seed: u64,
        observed: &Observations,
        error: Option<CliError>,
        logs: &Path,
    ) -> Self {
        let Verdict { mut findings, faults } = Verdict::of(observed);
        findings.extend(error.map(|error| Finding { kind: FindingKind::Error, text: error.message() }));
        let passed = findings.is_empty();
        Self {
            passed,
            servers: args.servers,
            control: args.control,
            tls: args.tls,
            seed,
            checks: observed.checks.len(),
            acknowledged: observed.writes.len(),
            healthy_write_us: observed.healthy_latency().as_micros() as u64,
            had_to_recover: observed.episodes.iter().any(|episode| episode.must_recover),
            faults,
            findings,
            logs: (!passed).then(|| logs.to_owned()),
        }
    }

    fn table(&self) -> comfy_table::Table {
        let titles = [
            "fault",
            "at",
            "the client saw",
            "packets hit",
            "writes failed for",
            "reported after",
            "well after repair",
        ];
        let mut table = output::table(&titles, &[3, 4, 5, 6]);
        let seconds =
            |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), |ms| output::seconds(Duration::from_millis(ms)));
        let label = |symptom: &Symptom| match symptom {
            Symptom::FailedWrite => "failed writes",
            Symptom::FailedRequest => "failed requests",
            Symptom::SlowWrites => "slow writes",
            Symptom::MissingCopy => "missing copies",
        };
        for one in &self.faults {
            table.add_row([
                one.fault.to_string(),
                one.target.clone(),
                one.symptoms.keys().map(label).collect::<Vec<_>>().join(", "),
                one.packets.map_or_else(|| "-".to_owned(), output::count),
                seconds(one.writes_failed_for_ms),
                seconds(one.reported_after_ms),
                seconds(one.well_after_ms),
            ]);
        }
        table
    }
}

impl Report for StatusReport {
    fn passed(&self) -> bool {
        self.passed
    }

    fn print(&self, json: bool) -> io::Result<()> {
        if json {
            return output::json_line(self);
        }
        output::line(self.table().to_string())?;
        for one in &self.faults {
            one.status.iter().try_for_each(|status| output::line(format!("{}: {status}", one.fault)))?;
        }
        let [checks, writes] = [self.checks, self.acknowledged].map(|count| output::count(count as u64));
        output::line(format!("\n{checks} statuses checked, {writes} writes acknowledged (seed {})", self.seed))?;
        if self.passed {
            output::line(format!(
                "{GOOD}✓{GOOD:#} the status reported all trouble within {} s, and none {} s after a repair",
                REPORT_WITHIN.as_secs(),
                RECOVER_WITHIN.as_secs()
            ))?;
            if self.had_to_recover {
                let seconds = FAILOVER_WITHIN.as_secs();
                output::line(format!("{GOOD}✓{GOOD:#} writes recovered within {seconds} s wherever they had to"))?;
            }
        }
        self.findings.iter().try_for_each(|finding| output::line(format!("{BAD}✗{BAD:#} {}", finding.text)))?;
        self.logs.iter().try_for_each(|path| output::line(format!("logs: {}", path.display())))
    }
}
