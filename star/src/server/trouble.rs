//! Tracks the agent's warnings for the server's status.

use star_control::ControlEvent;

/// The warnings that are in force. The agent reports each only when it changes, so one must not overwrite the other.
#[derive(Debug, Default)]
pub(super) struct Trouble {
    /// Why the control plane cannot be used.
    plane: Option<String>,
    /// Which stars wait for servers that are down.
    stars: Option<String>,
}

impl Trouble {
    /// Applies an event, and returns the warning to show. Without the control plane, the one about stars may be out of date.
    pub(super) fn update(&mut self, event: &ControlEvent) -> Option<String> {
        match event {
            ControlEvent::Waiting(why) | ControlEvent::Unreachable(why) => self.plane = Some(why.clone()),
            ControlEvent::Answers => self.plane = None,
            ControlEvent::Awaited(why) => self.stars.clone_from(why),
            ControlEvent::Cluster(_)
            | ControlEvent::Lease { .. }
            | ControlEvent::LeaseLost
            | ControlEvent::Left { .. } => {}
        }
        self.plane.as_ref().or(self.stars.as_ref()).cloned()
    }
}
