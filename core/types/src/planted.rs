//! The switch for all code that exists only for tests: planted bugs, crash points and pause points.

use std::{env, sync::LazyLock};

/// Whether this build has the cargo feature `planted-bugs`. Without it, the compiler removes all code that depends on this.
pub const IS_ENABLED: bool = cfg!(feature = "planted-bugs");

/// Whether a test can control this build from outside its process.
///
/// An optimized build of the whole workspace has the feature, because the simulator needs it. Its programs must still ignore tests.
pub const OBEYS_TESTS: bool = IS_ENABLED && cfg!(debug_assertions);

/// Returns a variable that only tests set. Always `None` unless [`OBEYS_TESTS`].
#[inline]
pub fn test_variable(name: &str) -> Option<String> {
    if OBEYS_TESTS { env::var(name).ok() } else { None }
}

/// Returns whether the variable `STAR_PLANTED_BUG` names this bug. Always `false` unless [`OBEYS_TESTS`].
#[inline]
pub fn is_planted(bug: &str) -> bool {
    static PLANTED: LazyLock<Option<String>> = LazyLock::new(|| test_variable("STAR_PLANTED_BUG"));
    OBEYS_TESTS && PLANTED.as_deref() == Some(bug)
}
