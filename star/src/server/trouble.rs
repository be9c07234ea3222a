//! Tracks the agent's warnings for the server's status.

use star_control::ControlEvent;
use star_core::status::{Warning, WarningKind};

/// The warnings that are in force. The agent reports each only when it changes, so one must not overwrite the other.
#[derive(Debug, Default)]
pub(super) struct Trouble {
    /// Why the control plane cannot be used.
    plane: Option<Warning>,
    /// Which stars wait for servers that are down.
    stars: Option<Warning>,
}

impl Trouble {
    /// Applies an event, and returns the warning to show. Without the control plane, the one about stars may be out of date.
    pub(super) fn update(&mut self, event: &ControlEvent) -> Option<Warning> {
        match event {
            ControlEvent::Waiting(why) => self.plane = Some(WarningKind::Other.with(why)),
            ControlEvent::Unreachable(warning) => self.plane = Some(warning.clone()),
            ControlEvent::Answers => self.plane = None,
            ControlEvent::Awaited(why) => self.stars = why.as_ref().map(|why| WarningKind::Other.with(why)),
            ControlEvent::Cluster(_)
            | ControlEvent::Lease { .. }
            | ControlEvent::LeaseLost
            | ControlEvent::Left { .. } => {}
        }
        self.plane.as_ref().or(self.stars.as_ref()).cloned()
    }
}
