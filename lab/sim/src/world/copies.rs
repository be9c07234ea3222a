//! Tells the check of two copies what each step of a server has acknowledged and discarded.

use star_core::{
    ids::{ServerId, StarId},
    message::ResponseBody,
};

use super::{World, parcel::Sent};
use crate::subject::{Glance, Subject};

impl<S: Subject> World<S> {
    /// Checks a step that has sent `sent`.
    pub(super) fn check_copies(&mut self, id: ServerId, sent: &[Sent<S::Message>]) -> Result<(), String> {
        let has_all_servers = self.disasters.count == 0 && !self.has_history_ended();
        let Self { settings, servers, clients, checks, .. } = self;
        // A disaster removes servers, and differing files change the number of replicas.
        let has_three = settings.data_servers().min(settings.replicas.unwrap_or(usize::MAX)) >= 3;
        let applies = settings.has_min_copies && has_three && !settings.files_differ && has_all_servers;
        let server = &servers[usize::from(id.0)];
        let Some((node, replicas)) =
            server.node.as_ref().filter(|_| applies).and_then(|node| Some((node, node.as_star()?.replicas())))
        else {
            return Ok(());
        };
        for (star, replica) in (0..).map(StarId).zip(replicas) {
            let copy = Glance { ready: replica.last_kept(), ..node.glance(star) };
            // Without a journal there is no disk.
            checks.two_copies.observe((star, id), server.life, &copy, settings.sync.is_none())?;
        }
        for effect in sent {
            if let Sent::Answer { token, answer } = effect
                && matches!(answer.0, ResponseBody::Written { .. })
                && let Some(attempt) =
                    clients.get_mut(token.connection as usize).and_then(|it| it.attempt(token.request))
            {
                let star = attempt.asked.star(0, settings.stars);
                checks.two_copies.acknowledge(star, id, &node.glance(star))?;
            }
        }
        Ok(())
    }
}
