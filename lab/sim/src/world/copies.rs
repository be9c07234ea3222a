//! Tells the check of two copies what each step of a server has acknowledged and discarded.

use star_core::{
    ids::{ServerId, StarId},
    message::ResponseBody,
};

use super::{World, parcel::Sent};
use crate::subject::Subject;

impl<S: Subject> World<S> {
    /// Checks a step that has sent `sent`. `is_control`: its input was a view or a lease.
    pub(super) fn check_copies(
        &mut self,
        id: ServerId,
        is_control: bool,
        sent: &[Sent<S::Message>],
    ) -> Result<(), String> {
        let Self { settings, servers, clients, checks, disasters, .. } = self;
        // A disaster removes servers, and differing files change the number of replicas.
        let has_three = settings.data_servers().min(settings.replicas.unwrap_or(usize::MAX)) >= 3;
        let applies = settings.has_min_copies && has_three && !settings.files_differ && disasters.count == 0;
        let server = &servers[usize::from(id.0)];
        let Some((node, replicas)) =
            server.node.as_ref().filter(|_| applies).and_then(|node| Some((node, node.as_star()?.replicas())))
        else {
            return Ok(());
        };
        for (star, replica) in (0..).map(StarId).zip(replicas) {
            let view = replica.view();
            let catches_up = view.joining.contains(&id) || (view.learners.contains(&id) && !is_control);
            // A holder replaces only writes that no client has observed. Without a journal there is no disk.
            let may_discard = catches_up || settings.sync.is_none();
            checks.two_copies.observe((star, id), server.life, &node.glance(star), may_discard)?;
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
