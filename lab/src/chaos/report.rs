//! What a run says at its end.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use serde::Serialize;
use serde_json::Value;
use star_cli::output::{self, BAD, GOOD, STRONG};

use super::{
    ChaosArgs, ControlArg,
    busy::Busy,
    gaps::{self, Measured, Phase},
    record::{Counts, Record},
    s3::S3Report,
    verdict::{Faults, Verdict},
};

/// The result of a run in any mode.
pub(super) trait Report {
    /// Whether all holds that must.
    fn passed(&self) -> bool;

    fn print(&self, json: bool) -> std::io::Result<()>;
}

/// The JSON of `star chaos --json`.
#[derive(Debug, Serialize)]
pub(super) struct ChaosReport {
    passed: bool,
    servers: u16,
    control: ControlArg,
    /// Whether the cluster required TLS and keys.
    tls: bool,
    seed: u64,
    /// How long things were to be broken; `None` where faults were counted.
    seconds: Option<u64>,
    #[serde(flatten)]
    counts: Counts,
    #[serde(flatten)]
    faults: Faults,
    /// How often all servers lost power.
    power_failures: usize,
    /// Acknowledged writes that power failures took within the bound of `sync = "soon"`.
    lost_within_bound: u64,
    /// At least this many snapshots were written.
    snapshots: usize,
    /// How often each fault was had.
    had: BTreeMap<&'static str, usize>,
    phases: BTreeMap<&'static str, PhaseReport>,
    /// What came of saturating servers.
    busy: Busy,
    history: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    s3: Option<S3Report>,
    surprises: Vec<String>,
    history_file: Option<PathBuf>,
    logs: Option<PathBuf>,
    #[serde(skip)]
    measured: BTreeMap<Phase, Measured>,
    #[serde(skip)]
    verdict: Verdict,
}

/// The gaps of one kind of phase, in milliseconds.
#[derive(Debug, Serialize)]
struct PhaseReport {
    times: usize,
    write_gap_ms: Option<Spans>,
    read_gap_ms: Option<Spans>,
    whole_after_ms: Option<Spans>,
}

#[derive(Debug, Serialize)]
struct Spans {
    median: f64,
    longest: f64,
}

impl Spans {
    fn of(spans: &[Duration]) -> Option<Self> {
        let millis = |span: Duration| (span.as_secs_f64() * 1e6).round() / 1e3;
        gaps::summary(spans).map(|(median, longest)| Self { median: millis(median), longest: millis(longest) })
    }
}

impl ChaosReport {
    pub(super) fn new(
        args: &ChaosArgs,
        seed: u64,
        record: &Record,
        snapshots: usize,
        verdict: Verdict,
        history_file: Option<PathBuf>,
        logs: Option<PathBuf>,
    ) -> Self {
        let measured = record.gaps.measured().clone();
        let name = |phase: &Phase| phase.json_name();
        let phase = |one: &Measured| PhaseReport {
            times: one.write_gaps.len(),
            write_gap_ms: Spans::of(&one.write_gaps),
            read_gap_ms: Spans::of(&one.read_gaps),
            whole_after_ms: Spans::of(&one.whole_after),
        };
        Self {
            passed: verdict.is_clean() && record.surprises.is_empty(),
            servers: args.servers,
            control: args.control,
            tls: args.tls,
            seed,
            seconds: args.failures.is_none().then_some(args.seconds),
            counts: record.counts,
            faults: verdict.faults,
            power_failures: record.power_failures.len(),
            lost_within_bound: verdict.lost_within_bound,
            snapshots,
            had: measured
                .iter()
                .filter(|(phase, _)| phase.is_fault())
                .map(|(phase, one)| (name(phase), one.write_gaps.len()))
                .collect(),
            phases: measured.iter().map(|(kind, one)| (name(kind), phase(one))).collect(),
            busy: record.busy,
            history: verdict.judgement.as_ref().map_or(Value::Null, star_history::Judgement::json),
            s3: None,
            surprises: record.surprises.clone(),
            history_file,
            logs,
            measured,
            verdict,
        }
    }

    /// Adds the result of `--s3`.
    pub(super) fn with_s3(self, s3: Option<S3Report>) -> Self {
        Self { passed: self.passed && s3.as_ref().is_none_or(S3Report::passed), s3, ..self }
    }

    fn gap_table(&self) -> comfy_table::Table {
        let header = ["fault", "times", "write gap", "longest", "read gap", "longest", "recovery", "longest"];
        let mut table = output::table(&header, &[1, 2, 3, 4, 5, 6, 7]);
        for (phase, measured) in &self.measured {
            let mut row = vec![phase.label().to_owned(), measured.write_gaps.len().to_string()];
            for spans in [&measured.write_gaps, &measured.read_gaps, &measured.whole_after] {
                let text = |span: Duration| output::micros(span.as_secs_f64() * 1e6);
                match gaps::summary(spans) {
                    Some((median, longest)) => row.extend([text(median), text(longest)]),
                    None => row.extend(["-".to_owned(), "-".to_owned()]),
                }
            }
            table.add_row(row);
        }
        table
    }
}

impl Report for ChaosReport {
    fn passed(&self) -> bool {
        self.passed
    }

    fn print(&self, json: bool) -> std::io::Result<()> {
        if json {
            return output::json_line(self);
        }
        output::line(self.gap_table().to_string())?;
        output::line(
            "Write gap: the longest time without a successful write to some shard. Read gap: the longest time without",
        )?;
        output::line(
            "a successful read of a constant object on some unaffected server. Reads may block when all leases expire.",
        )?;
        let Counts { acknowledged, unknown, reads, mapped_reads, compared, wrong } = self.counts;
        let [acknowledged, unknown, reads, mapped, compared] =
            [acknowledged, unknown, reads, mapped_reads, compared].map(output::count);
        output::line(format!(
            "\n{STRONG}{acknowledged}{STRONG:#} writes acknowledged, {unknown} of unknown outcome, {reads} reads, {mapped} \
             shared-memory reads, {compared} reads verified (seed {})",
            self.seed
        ))?;
        let Busy { times, requests, taken_out, epochs } = self.busy;
        if times > 0 {
            output::line(format!(
                "{times} overloads of a server, with {} requests in total: {taken_out} members removed from views, {epochs} \
                 view changes",
                output::count(requests)
            ))?;
        }
        let Faults { lost_writes, lost_to_power, stale_reads, duplicated_effects } = self.faults;
        output::line(format!("at least {} snapshots were written", output::count(self.snapshots as u64)))?;
        if self.power_failures > 0 {
            output::line(format!("{} power failures of all servers", output::count(self.power_failures as u64)))?;
        }
        must_be_none("reads of constant objects that returned a wrong value or none", wrong)?;
        if let Some(judgement) = &self.verdict.judgement {
            must_be_none("acknowledged writes lost", lost_writes)?;
            if self.power_failures > 0 {
                must_be_none("acknowledged writes missing after a power failure", lost_to_power)?;
            }
            must_be_none("stale reads", stale_reads)?;
            must_be_none("writes applied more than once", duplicated_effects)?;
            crate::check::print(judgement)?;
        } else {
            must_be_none(
                "writes missing that were acknowledged more than 0.1 s and one sync before a failure",
                lost_to_power,
            )?;
            output::line(format!("{} later writes are missing, as sync = \"soon\" allows", self.lost_within_bound))?;
        }
        self.s3.iter().try_for_each(S3Report::print)?;
        for surprise in &self.surprises {
            output::line(format!("{BAD}✗{BAD:#} {surprise}"))?;
        }
        for (what, path) in [("history", &self.history_file), ("logs", &self.logs)] {
            if let Some(path) = path {
                output::line(format!("{what}: {}", path.display()))?;
            }
        }
        Ok(())
    }
}

fn must_be_none(what: &str, count: u64) -> std::io::Result<()> {
    let mark = if count == 0 { format!("{GOOD}✓{GOOD:#}") } else { format!("{BAD}✗{BAD:#}") };
    output::line(format!("{mark} {count} {what}"))
}
