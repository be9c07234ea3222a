//! Simulates servers whose files have different values of `replicas`, and an operator who changes the cluster's value.
//!
//! The first server's file has the highest value, and never changes. Every other start draws a new one. So the cluster must have the
//! first server's value until the first command, and then that of the latest command.

use std::{sync::Arc, time::Duration};

use star_control::{
    ClusterState, Revision, ServerRecord,
    settings::{ClusterSettings, Setting, SettingsDocument, Values},
};
use star_core::{ids::ServerId, protocol::Hosted};

use super::{Settings, World, agent::Occasion, plane::server_name, trace::view_line};
use crate::{random::Random, subject::Subject};

/// The settings document, and what the checks expect of it.
#[derive(Debug)]
pub(super) struct Replicas {
    random: Random,
    document: SettingsDocument,
    /// The value in the first server's file.
    first_file: usize,
    /// The value that the cluster must have.
    expected: usize,
    /// The lowest value that it has had since the views last changed. A plan that is in flight may still use that one.
    lowest: usize,
}

/// The steps of the task that follows the settings for an agent.
#[derive(Debug)]
pub(crate) enum SettingsStep {
    /// The time for a poll has come, unless a read is in flight.
    Poll,
    /// A read reaches the control plane. The agent knew this state when it was sent.
    Arrival(Revision, Arc<ClusterState>),
    /// The read ends; with `None` if it has failed.
    Response(Option<Box<ClusterSettings>>),
}

/// One server's file, and the state of that task.
#[derive(Debug, Default)]
pub(super) struct Follower {
    pub(super) file: Values,
    is_reading: bool,
    /// The revision of the state with which the last read was sent.
    sent_at: Revision,
}

impl Replicas {
    pub(super) fn new(seed: u64, settings: &Settings) -> Option<Self> {
        let replicas = settings.replicas.filter(|_| settings.files_differ)?;
        Some(Self {
            random: Random::new(seed ^ 0x4649_4c45),
            document: SettingsDocument::default(),
            first_file: replicas,
            expected: replicas,
            lowest: replicas,
        })
    }

    pub(super) fn on_views_changed(&mut self) {
        self.lowest = self.expected;
    }
}

impl<S: Subject> World<S> {
    /// Returns how many members a star must have in the end; `None` for all servers.
    pub(super) fn expected_replicas(&self) -> Option<usize> {
        self.replicas.as_ref().map(|replicas| replicas.expected).or(self.settings.replicas)
    }

    /// Draws the file of a starting server, and starts its polls. Returns `None` if all files are equal.
    pub(super) fn start_follower(&mut self, id: ServerId) -> Option<Follower> {
        let Replicas { random, first_file, .. } = self.replicas.as_mut()?;
        let replicas = if id.0 == 0 { *first_file } else { random.between(1, *first_file as u64) as usize };
        let replace_after = Duration::from_nanos(self.settings.moves.map_or(0, |moves| moves.replace_after));
        self.occasion_in(id, 0, Occasion::Settings(SettingsStep::Poll));
        let min_copies = usize::from(!self.settings.has_min_copies);
        Some(Follower { file: Values { replicas: Some(replicas), replace_after, min_copies }, ..Follower::default() })
    }

    pub(super) fn on_settings_step(&mut self, id: ServerId, step: SettingsStep) {
        match step {
            SettingsStep::Poll => {
                self.occasion_in(id, self.settings.lease.ttl.as_nanos() as u64, Occasion::Settings(SettingsStep::Poll));
                self.maybe_run_command();
                self.read_settings(id, true);
            }
            SettingsStep::Arrival(revision, state) => {
                let is_reached = self.plane.is_reached_by(id) && !self.network.loses();
                let file = self.server(id).steward.follower.as_ref().map(|follower| follower.file);
                let Some((replicas, file)) = self.replicas.as_mut().zip(file) else { return };
                let response = is_reached.then(|| {
                    replicas.document.reconcile(&state, &server_name(id), &file);
                    replicas.document.for_agent(revision, &state)
                });
                // Some responses take so long that the agent sees several views meanwhile.
                let is_slow = !self.healing && replicas.random.chance(300_000);
                let stall =
                    if is_slow { replicas.random.below(4 * self.settings.lease.ttl.as_nanos() as u64) } else { 0 };
                let delay = stall + self.network.other_delay();
                self.occasion_in(
                    id,
                    delay,
                    Occasion::Settings(SettingsStep::Response(response.flatten().map(Box::new))),
                );
            }
            SettingsStep::Response(settings) => {
                let server = self.server(id);
                server.steward.follower.iter_mut().for_each(|follower| follower.is_reading = false);
                if let Some(settings) = settings {
                    if let Some(node) = server.node.as_mut().and_then(S::as_star_mut) {
                        node.set_replicas(settings.sufficient_replicas());
                    }
                    server.steward.agent.set_settings(Some(*settings));
                }
                self.read_settings(id, false);
            }
        }
    }

    /// Sends a read if none is in flight, and if a poll is due or the agent has seen new views.
    pub(super) fn read_settings(&mut self, id: ServerId, is_poll: bool) {
        let steward = &mut self.server(id).steward;
        let Some((follower, (revision, state))) = steward.follower.as_mut().zip(steward.agent.known()) else { return };
        if follower.is_reading || (!is_poll && follower.sent_at == revision) {
            return;
        }
        follower.is_reading = true;
        follower.sent_at = revision;
        let arrival = SettingsStep::Arrival(revision, Arc::clone(state));
        let delay = self.network.other_delay();
        self.occasion_in(id, delay, Occasion::Settings(arrival));
    }

    /// Sometimes runs `star server settings --replicas`.
    fn maybe_run_command(&mut self) {
        let Some(replicas) = self.replicas.as_mut().filter(|_| !self.healing) else { return };
        let value = replicas.random.between(2, self.settings.servers.max(2).into());
        if replicas.random.chance(150_000)
            && replicas.document.set(self.plane.state(), Setting::Replicas, value).is_ok()
        {
            replicas.expected = value as usize;
            replicas.lowest = replicas.lowest.min(replicas.expected);
            self.trace.event(self.now, &[40, value], &[], || format!("the operator sets replicas to {value}"));
        }
    }

    /// Checks that the latest change of the views has taken no healthy member from a star that needs it.
    pub(super) fn check_replicas(&self, by: ServerId, before: &ClusterState) -> Result<(), String> {
        let Some(Replicas { lowest, .. }) = self.replicas else { return Ok(()) };
        let after = self.plane.state();
        let is_healthy =
            |server: &ServerRecord| server.standing.is_active() && !server.is_witness() && !server.is_impaired();
        for (old, new) in before.stars.iter().zip(&after.stars) {
            let has_no_fault = old.members.iter().filter_map(|id| after.server(*id)).all(is_healthy);
            let loses_member = old.is_settled() && new.members == old.members && !new.leaving.is_empty();
            if has_no_fault && loses_member && new.serving().count() < lowest {
                return Err(format!(
                    "no plan lowers the number of copies: the cluster has {lowest} replicas, but server {by} installed {}",
                    view_line(new)
                ));
            }
        }
        Ok(())
    }
}
