//! Cancels a transfer after a signal, so that it can remove what it has written so far.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGTERM},
    flag,
};

use crate::error::{CliError, Exit};

const POLL_EVERY: Duration = Duration::from_millis(50);

/// A cancellation flag. Clones share it, and no signal raises the default one.
///
/// The signal handler itself sets the flag. Ctrl-C also ends the program that writes to stdin, so a notification through the runtime
/// could arrive after the end of the input, and a truncated object would be stored.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Returns a flag that SIGINT, SIGTERM and SIGHUP raise. A second SIGINT ends the process at once.
    pub(crate) fn on_signals() -> io::Result<Self> {
        Self::register(&[SIGINT])
    }

    /// Like [`Self::on_signals`], but a second SIGTERM also ends the process at once.
    pub(crate) fn on_signals_with_forced_exit() -> io::Result<Self> {
        Self::register(&[SIGINT, SIGTERM])
    }

    fn register(exit_signals: &[i32]) -> io::Result<Self> {
        let raised = Arc::new(AtomicBool::new(false));
        for signal in exit_signals {
            flag::register_conditional_shutdown(*signal, Exit::Interrupted as i32, Arc::clone(&raised))?;
        }
        for signal in [SIGINT, SIGTERM].into_iter().chain((!ignores_hangup()).then_some(SIGHUP)) {
            flag::register(signal, Arc::clone(&raised))?;
        }
        Ok(Self(raised))
    }

    /// Handles signals only for a long transfer. A short command must die of Ctrl-C, or a shell would continue a loop around it.
    pub(crate) fn on_signals_if(is_long: bool) -> io::Result<Self> {
        if is_long { Self::on_signals() } else { Ok(Self::default()) }
    }

    /// Returns the flag itself, for a library that polls it.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0)
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    pub(crate) fn raise(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    /// Runs `work`, and drops it when the flag is raised. Fails if the flag is raised when `work` ends.
    pub(crate) fn guard<T>(
        &self,
        work: impl Future<Output = Result<T, CliError>>,
    ) -> impl Future<Output = Result<T, CliError>> {
        // An `async fn` would hold `work` twice, which doubles the size of nested futures at each level.
        let mut work = Box::pin(work);
        async move {
            loop {
                let ended = tokio::time::timeout(POLL_EVERY, &mut work).await;
                if self.0.load(Ordering::SeqCst) {
                    return Err(
                        CliError::new("interrupted; unfinished transfers were discarded").exit(Exit::Interrupted)
                    );
                }
                if let Ok(result) = ended {
                    return result;
                }
            }
        }
    }
}

/// Returns whether the process runs under `nohup`.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (SIGHUP - 1)) != 0)
}
