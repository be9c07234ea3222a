//! Bugs that tests plant in real processes, to show that a check finds them. Optimized builds contain none of them.

use std::sync::LazyLock;

/// Returns whether the variable `STAR_PLANTED_BUG` names this bug. Always `false` without debug assertions.
#[inline]
pub fn is_planted(bug: &str) -> bool {
    static PLANTED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("STAR_PLANTED_BUG").ok());
    cfg!(debug_assertions) && PLANTED.as_deref() == Some(bug)
}
