//! The rules of object lock.

use serde::{Deserialize, Serialize};

use crate::{
    error::{Result, ensure},
    http::text::{DAY_MS, iso_time},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mode {
    /// An admin may bypass it.
    Governance,
    Compliance,
}

impl Mode {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Governance, Self::Compliance].into_iter().find(|mode| mode.name() == text)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Governance => "GOVERNANCE",
            Self::Compliance => "COMPLIANCE",
        }
    }
}

/// Until when a version cannot be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retention {
    pub(crate) mode: Mode,
    pub(crate) until_ms: u64,
}

impl Retention {
    /// Checks that `new` may take its place. `None` removes it, as the delete of its version does.
    pub(crate) fn check_change(self, new: Option<Self>, bypasses_governance: bool, now_ms: u64) -> Result<()> {
        let is_extended = new.is_some_and(|new| new.mode == self.mode && new.until_ms >= self.until_ms);
        let is_allowed = is_extended || self.until_ms <= now_ms || bypasses_governance && self.mode == Mode::Governance;
        ensure!(
            is_allowed,
            AccessDenied,
            "the version is locked in {} mode until {}",
            self.mode.name(),
            iso_time(self.until_ms)
        );
        Ok(())
    }
}

/// The retention of a bucket's new versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DefaultRetention {
    pub(crate) mode: Mode,
    pub(crate) count: u32,
    /// Otherwise `count` is in days.
    pub(crate) is_in_years: bool,
}

impl DefaultRetention {
    /// Years include as many leap days as they can have.
    pub(crate) fn days(self) -> u64 {
        let count = u64::from(self.count);
        if self.is_in_years { count * 365 + count.div_ceil(4) } else { count }
    }

    pub(crate) fn starting_at(self, now_ms: u64) -> Retention {
        Retention { mode: self.mode, until_ms: now_ms + self.days() * DAY_MS }
    }

    /// Returns whether `new` protects versions at least as long, and in a mode that is at least as strict.
    pub(super) fn is_kept_by(self, new: Option<Self>) -> bool {
        new.is_some_and(|new| new.days() >= self.days() && (new.mode == self.mode || new.mode == Mode::Compliance))
    }
}
