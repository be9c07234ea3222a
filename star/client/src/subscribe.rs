//! Notices of what changes, from as many servers as it takes to hear of all stars.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use compact_str::CompactString;
use star_core::{
    Clock, ErrorCode, Failure, Time,
    message::{Local, Notice, Position, ResponseBody},
};
use tokio::{task::JoinSet, time::timeout};

#[cfg(doc)]
use crate::StarClient;
use crate::{ClientError, directory::Server, ears::Ears, router::Router, servers::Servers};

/// How long a server keeps a question without an answer.
pub(super) const WAIT: Duration = Duration::from_secs(2);
/// Beside that, how long an answer may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Notices that are fetched at once.
const NOTICES: u32 = 1000;
/// How often it is looked whether all stars are heard of, and all servers answer.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long a new subscription waits for servers that are slow to answer, once it hears of some stars.
const BEGIN_WITHIN: Duration = Duration::from_secs(2);
/// As long as there are stars of which nothing is heard, that is said this often.
const SAY_EVERY: Duration = Duration::from_secs(5);

/// An event of a [`Subscription`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A key was written or deleted. For a delete, the version is that of the removed object.
    Changed(Notice),
    /// Some changes may not have been delivered. Read the keys again to catch up. The subscription continues.
    Missed,
}

/// A stream of change events for the keys with a prefix, from [`StarClient::subscribe`].
///
/// Every committed write or delete produces one event. The events of one key arrive in the order of its versions. They come from as few
/// servers as cover all stars (shards), preferably from one on this machine.
///
/// A slow subscriber never delays a server: it loses events and receives [`Event::Missed`]. That can also happen when a server stops or
/// a star moves to other servers. Directly after `Missed`, earlier events may be delivered again.
#[derive(Debug)]
pub struct Subscription {
    router: Arc<Router>,
    prefix: CompactString,
    ears: Ears,
    /// Questions under way, each with the number of its ear.
    asked: JoinSet<(u64, Result<Answer, ClientError>)>,
    events: VecDeque<Event>,
    /// Since when there was no answer at all.
    deaf_since: Option<Time>,
    /// When it is said next that there are stars of which nothing is heard.
    say_at: Option<Time>,
}

/// What a server tells.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) notices: Vec<Notice>,
    pub(super) missed: bool,
    pub(super) next: Position,
}

impl Subscription {
    /// Subscribes, and waits until the servers report changes.
    pub(crate) async fn begin(router: Arc<Router>, prefix: CompactString) -> Result<Self, ClientError> {
        let (ears, asked, events) = (Ears::default(), JoinSet::new(), VecDeque::new());
        let mut new = Self { router, prefix, ears, asked, events, deaf_since: None, say_at: None };
        let began = Clock.now();
        loop {
            new.listen().await?;
            let passed = Clock.now().since(began);
            if new.ears.hears_all() || (passed >= BEGIN_WITHIN && new.ears.hears_any()) {
                // What happened until now was before this subscription.
                new.events.clear();
                return Ok(new);
            }
            if passed >= new.router.options().give_up_after {
                let text = "cannot watch for changes: no reachable server serves a star yet; try again later";
                return Err(ClientError::Refused(Failure::new(ErrorCode::NotServing, text)));
            }
        }
    }

    /// Waits for the next event, without a timeout. It is cancel safe: dropping the future loses no event.
    ///
    /// # Errors
    ///
    /// Fails if requests to the servers have failed for [`Options::give_up_after`](crate::Options::give_up_after), or at once after an
    /// error that is not transient. The subscription stays usable.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            self.listen().await?;
        }
    }

    /// Asks whoever is to be asked, and takes one answer, if one comes soon.
    async fn listen(&mut self) -> Result<(), ClientError> {
        let servers = self.router.servers();
        // Before anything is known of a cluster, and when what is known seems to be old.
        if self.ears.wants_views() {
            let deadline = Clock.now() + self.router.options().give_up_after;
            servers.ask_who_serves(&servers.any(), deadline).await;
        }
        let directory = servers.directory();
        directory.look_after_silent();
        let nearest = servers.of_this_machine(None).map(|(server, _)| server.name.clone());
        let nearest = nearest.and_then(|name| directory.all().iter().position(|one| one.name == name));
        self.ears.cover(&directory, nearest.unwrap_or_else(|| servers.pick()), &mut self.events);
        for (ear, server, after, pause) in self.ears.whom_to_ask() {
            let (router, prefix) = (Arc::clone(&self.router), self.prefix.clone());
            self.asked.spawn(async move {
                tokio::time::sleep(pause).await;
                (ear, ask_for_notices(router.servers(), &server, prefix, after).await)
            });
        }
        let began = Clock.now();
        let answer = match timeout(LOOK_EVERY, self.asked.join_next()).await {
            Ok(None) => {
                tokio::time::sleep(LOOK_EVERY).await;
                None
            }
            Ok(answer) => answer,
            Err(_) => None,
        };
        self.ears.note_time(Clock.now().since(began).min(LOOK_EVERY));
        match answer {
            Some(Ok((ear, Ok(answer)))) => {
                self.deaf_since = None;
                self.ears.take(ear, answer, &mut self.events);
            }
            Some(Ok((ear, Err(error)))) => {
                self.ears.failed(ear);
                let now = Clock.now();
                let since = *self.deaf_since.get_or_insert(now);
                if !error.retry() || now.since(since) >= self.router.options().give_up_after {
                    self.deaf_since = None;
                    return Err(error);
                }
            }
            // The runtime on which it was asked has ended.
            Some(Err(_)) => self.ears.ask_all_again(),
            None => {}
        }
        self.say_what_is_not_heard();
        Ok(())
    }

    /// There may be changes in stars of which no server tells this client now.
    fn say_what_is_not_heard(&mut self) {
        let now = Clock.now();
        if self.ears.hears_all() {
            self.say_at = None;
        } else if now >= *self.say_at.get_or_insert(now + SAY_EVERY) {
            self.say_at = Some(now + SAY_EVERY);
            self.events.push_back(Event::Missed);
        }
    }
}

async fn ask_for_notices(
    servers: &Servers,
    server: &Arc<Server>,
    prefix: CompactString,
    after: Option<Position>,
) -> Result<Answer, ClientError> {
    let question =
        Local::Watch { prefix, after, limit: NOTICES, wait_ms: WAIT.as_millis() as u32, wants_service: true };
    match servers.ask_local_within(server, &question, WAIT + ANSWER_WITHIN).await? {
        ResponseBody::Notices { notices, missed, next } => Ok(Answer { notices, missed, next }),
        ResponseBody::Error(failure) => Err(ClientError::Refused(failure)),
        other => Err(ClientError::unexpected(other)),
    }
}
