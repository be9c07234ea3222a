//! Prometheus's text format.

use std::{collections::BTreeMap, fmt::Display};

use star_core::metrics::Histogram;

type Labels<'a> = &'a [(&'a str, &'a str)];

/// The samples of one scrape, grouped by metric.
#[derive(Default)]
pub(super) struct Exposition {
    /// The labels of the samples that are added next.
    pub(super) common: Vec<(&'static str, String)>,
    lines: BTreeMap<String, Vec<String>>,
}

impl Exposition {
    /// Adds a counter if the name ends in `_total`, and otherwise a gauge.
    pub(super) fn add(&mut self, name: &str, help: &str, value: impl Display) {
        self.add_with(name, help, &[], value);
    }

    pub(super) fn add_with(&mut self, name: &str, help: &str, labels: Labels<'_>, value: impl Display) {
        let line = format!("{name}{{{}}} {value}", self.labels(labels));
        self.family(name, help, if name.ends_with("_total") { "counter" } else { "gauge" }).push(line);
    }

    pub(super) fn add_histogram(&mut self, name: &str, help: &str, labels: Labels<'_>, histogram: &Histogram) {
        let labels = self.labels(labels);
        let mut total = 0;
        let lines = self.family(name, help, "histogram");
        let bounds = Histogram::BOUNDS_US.iter().map(|us| (*us as f64 / 1e6).to_string()).chain(["+Inf".to_owned()]);
        for (bound, count) in bounds.zip(histogram.counts) {
            total += count;
            lines.push(format!("{name}_bucket{{{labels},le=\"{bound}\"}} {total}"));
        }
        lines.push(format!("{name}_sum{{{labels}}} {}", histogram.sum_us as f64 / 1e6));
        lines.push(format!("{name}_count{{{labels}}} {total}"));
    }

    pub(super) fn finish(self) -> String {
        self.lines.into_values().flatten().map(|line| line + "\n").collect()
    }

    fn family(&mut self, name: &str, help: &str, kind: &str) -> &mut Vec<String> {
        self.lines.entry(name.to_owned()).or_insert_with(|| vec![format!("# HELP {name} {help}\n# TYPE {name} {kind}")])
    }

    fn labels(&self, own: Labels<'_>) -> String {
        let escape = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let all = self.common.iter().map(|(name, value)| (*name, value.as_str())).chain(own.iter().copied());
        all.map(|(name, value)| format!("{name}=\"{}\"", escape(value))).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_grouped_and_labels_are_escaped() {
        let mut out = Exposition::default();
        out.add_with("a_total", "A.", &[("x", "\"\\\n")], 1);
        out.common.push(("y", "z".to_owned()));
        out.add("b", "B.", 0.5);
        out.add("a_total", "A.", 2);
        let expected = r#"# HELP a_total A.
# TYPE a_total counter
a_total{x="\"\\\n"} 1
a_total{y="z"} 2
# HELP b B.
# TYPE b gauge
b{y="z"} 0.5
"#;
        assert_eq!(out.finish(), expected);
    }
}
