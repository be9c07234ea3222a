//! Progress on stderr: bars where a person looks on, a line for each finished stage everywhere.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use star_cli::output::{self, GOOD};
use star_core::{Clock, Time};

/// A stage under way. Clones share its bar.
#[derive(Clone, Debug)]
pub(super) struct Stage {
    bar: ProgressBar,
    begin: Time,
}

/// Something is done that was no stage.
pub(super) fn done(text: &str) {
    output::note(format!("{GOOD}✓{GOOD:#} {text}"));
}

impl Stage {
    /// Begins a stage of so many steps.
    pub(super) fn new(name: &str, steps: u64) -> Self {
        let bar = if output::stderr_is_terminal() { ProgressBar::new(steps) } else { ProgressBar::hidden() };
        let style = ProgressStyle::with_template("  {prefix:24} {bar:30} {msg}").expect("a template that is known");
        bar.set_style(style);
        bar.set_prefix(name.to_owned());
        bar.enable_steady_tick(Duration::from_millis(100));
        Self { bar, begin: Clock.now() }
    }

    pub(super) fn set(&self, step: u64) {
        self.bar.set_position(step);
    }

    pub(super) fn step(&self) {
        self.bar.inc(1);
    }

    pub(super) fn say(&self, text: String) {
        self.bar.set_message(text);
    }

    /// The stage is over.
    pub(super) fn done(self, text: &str) {
        self.bar.finish_and_clear();
        let took = output::seconds(Clock.now().since(self.begin));
        done(&format!("{text} ({took})"));
    }
}
