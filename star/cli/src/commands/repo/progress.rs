//! Shows the progress of a command that may take hours: as a spinner on a terminal, and otherwise as lines for a log.

use std::{cell::Cell, time::Duration};

use indicatif::ProgressBar;
use star_core::{Clock, Time};

use crate::{output, value};

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Dropping it removes the spinner.
pub(crate) struct Progress {
    pub(crate) bar: ProgressBar,
    is_logged: bool,
    shown_at: Cell<Time>,
}

impl Progress {
    pub(crate) fn new(first_text: &'static str) -> Self {
        Self {
            bar: value::waiting(first_text),
            is_logged: !output::stderr_is_terminal(),
            shown_at: Cell::new(Clock.now()),
        }
    }

    /// Shows the text if an update is due.
    pub(crate) fn update(&self, text: impl FnOnce() -> String) {
        let now = Clock.now();
        let interval = if self.is_logged { LOG_INTERVAL } else { REDRAW_INTERVAL };
        if now.since(self.shown_at.get()) < interval {
            return;
        }
        self.shown_at.set(now);
        if self.is_logged {
            output::note(text());
        } else {
            self.bar.set_message(text());
        }
    }

    /// Prints a line above the spinner.
    pub(crate) fn note(&self, text: &str) {
        self.bar.suspend(|| output::note(output::printable(text)));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
