//! What a server does with its mapped store for other processes, beside reads and writes: room for values that they write
//! in place, notices of changes, how full it is.

mod clock_lead;

use std::{sync::Arc, time::Duration};

use compact_str::CompactString;
use star_control::ClusterState;
use star_core::{
    Clock, Epoch, ErrorCode, Key, StarId, Time, Version,
    admission::{refuse_key, refuse_request_id, refuse_value},
    message::{Local, Notice, Position, Request, RequestBody, ResponseBody, SERVICE_LIST},
    protocol::Token,
    server::{LocalOutcome, LocalService},
    store::Encoding,
};
use star_objstore::{Changes, MappedStore, RoomError, Sealed};

use self::clock_lead::LeadFile;
use super::Node;

/// How often it is looked whether producers have let go of rooms, and readers of replaced objects.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The longest that a question for notices is kept waiting.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Changes are remembered for this long after the last question for them.
const REMEMBER_FOR: Duration = Duration::from_secs(60);
/// Questions for notices that wait at a time.
const WATCHERS_MAX: usize = 1024;
/// The most notices in an answer.
const NOTICES_MAX: u32 = 1000;
/// Beyond its own time a question waits this long for a lease. Without one, others may have gone on without this server, and
/// "nothing has changed" may be wrong.
const LEASE_WITHIN: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct StoreService {
    watchers: Vec<Watcher>,
    /// Until when changes are remembered; zero if they are not.
    watched_until: Time,
    looked: Time,
    service: Service,
    lead_file: Option<LeadFile>,
}

/// The stars of which the store is told every change.
#[derive(Debug, Default)]
struct Service {
    /// The views that this was read from.
    cluster: Option<Arc<ClusterState>>,
    /// For each star since when it is served without a break: when its history began, and when it last went on after a full
    /// stop. `None` if it is not served.
    stars: Vec<Option<(Epoch, Epoch)>>,
}

impl Service {
    /// Notes in the store what has changed. Called in every turn: no star is lost and served again in a single one, because this
    /// server has to catch up in between.
    fn follow(&mut self, node: &mut Node) {
        let cluster = node.cluster();
        if cluster.map(Arc::as_ptr) == self.cluster.as_ref().map(Arc::as_ptr) {
            return;
        }
        self.cluster = cluster.cloned();
        let me = node.config().me;
        let state = |view: &star_control::View| (view.founded, view.resumed.unwrap_or_default().epoch);
        let now: Vec<_> =
            node.replicas().iter().map(|replica| replica.serves(me).then(|| state(replica.view()))).collect();
        self.stars.resize(now.len(), None);
        for (star, (before, now)) in (0..).map(StarId).zip(self.stars.iter_mut().zip(now)) {
            if *before != now {
                // One that is served again, with a break, is lost first.
                if before.is_some() {
                    node.store_mut().note_service(star, false);
                }
                if now.is_some() {
                    node.store_mut().note_service(star, true);
                }
                *before = now;
            }
        }
    }

    fn is_whole(&self) -> bool {
        !self.stars.is_empty() && self.stars.iter().all(Option::is_some)
    }

    /// The list for those who ask for it.
    fn list(&self) -> impl Iterator<Item = Notice> {
        let notice = |version| Notice { key: CompactString::default(), version, value_bytes: Some(0) };
        let served = self.stars.iter().zip(0..).filter(|(star, _)| star.is_some());
        std::iter::once(notice(SERVICE_LIST)).chain(served.map(move |(_, star)| notice(Version(star))))
    }
}

/// A question for notices that waits for some.
#[derive(Debug)]
struct Watcher {
    token: Token,
    prefix: CompactString,
    /// All changes up to here were looked at.
    after: Position,
    limit: usize,
    until: Time,
    /// See [`Local::Watch`].
    wants_service: bool,
    /// Whether it begins here: it hears at once of which stars it will be told.
    is_new: bool,
}

fn create_room(store: &mut MappedStore, key: &Key, encoding: Encoding, value_bytes: u64, lock: u16) -> ResponseBody {
    let checked = store.check_space_for_room(value_bytes).map_err(RoomError::from);
    let room = checked.and_then(|()| store.create_room(key, encoding, value_bytes, lock));
    room.map_or_else(|error| refuse(&error), ResponseBody::Room)
}

impl LocalService<Node> for StoreService {
    fn ask(&mut self, now: Time, node: &mut Node, token: Token, question: Local) -> LocalOutcome {
        let (key_bytes_max, value_bytes_max) = (node.config().key_bytes_max, node.config().value_bytes_max);
        let (has_lease, stars) = (node.has_lease(now), node.config().stars);
        self.service.follow(node);
        let store = node.store_mut();
        LocalOutcome::Answer(match question {
            Local::Create { key, encoding, value_bytes, lock } => {
                let bytes = usize::try_from(value_bytes).unwrap_or(usize::MAX);
                let refusal = refuse_key(&key, key_bytes_max).or_else(|| refuse_value(bytes, value_bytes_max));
                refusal.unwrap_or_else(|| create_room(store, &key, encoding, value_bytes, lock))
            }
            Local::Seal { room, condition, request_id } => {
                match refuse_request_id(&request_id)
                    .map_or_else(|| store.seal_room(room).map_err(|error| refuse(&error)), Err)
                {
                    Ok(Sealed { key, encoding, value }) => {
                        let body = RequestBody::Set { key, encoding, condition, request_id };
                        return LocalOutcome::Request(Request { body, value });
                    }
                    Err(refusal) => refusal,
                }
            }
            Local::CreateChunk { chunk, value_bytes, lock } => {
                let bytes = usize::try_from(value_bytes).unwrap_or(usize::MAX);
                let refusal = refuse_key(&chunk.key, key_bytes_max).or_else(|| refuse_value(bytes, value_bytes_max));
                refusal.unwrap_or_else(|| {
                    let key = chunk.run.chunk_key(chunk.index, chunk.key.star(stars), stars);
                    create_room(store, &key, Encoding::Raw, value_bytes, lock)
                })
            }
            Local::SealChunk { room, chunk } => match store.seal_room(room) {
                Ok(sealed) => return LocalOutcome::Request(chunk.put(sealed.value)),
                Err(error) => refuse(&error),
            },
            Local::Abort { room } => {
                store.abort_room(room).map_or_else(|error| refuse(&error), |()| ResponseBody::Done)
            }
            Local::Metrics { .. } => ResponseBody::error(ErrorCode::Internal, "only the server loop has metrics"),
            Local::Capacity => {
                store.release_pinned();
                ResponseBody::Capacity(store.capacity())
            }
            Local::Watch { prefix, after, limit, wait_ms, wants_service } => {
                if self.watched_until == Time::ZERO {
                    store.watch(true);
                }
                self.watched_until = now + REMEMBER_FOR;
                let (is_new, after) = (after.is_none(), after.unwrap_or_else(|| store.position()));
                let limit = limit.clamp(1, NOTICES_MAX) as usize;
                let until = now + Duration::from_millis(wait_ms.into()).min(WAIT_MAX);
                let mut watcher = Watcher { token, prefix, after, limit, until, wants_service, is_new };
                match watcher.look(now, has_lease, store, &self.service) {
                    Some(answer) => answer,
                    None if self.watchers.len() < WATCHERS_MAX => {
                        self.watchers.push(watcher);
                        return LocalOutcome::Later;
                    }
                    None => {
                        let text = format!(
                            "this server has reached its limit of {WATCHERS_MAX} waiting watch requests; try another server"
                        );
                        ResponseBody::error(ErrorCode::Overloaded, text)
                    }
                }
            }
        })
    }

    fn end_turn(&mut self, now: Time, node: &mut Node, answer: &mut dyn FnMut(Token, &ResponseBody)) {
        self.service.follow(node);
        if now.since(self.looked) >= LOOK_EVERY {
            node.set_wall_clock(Clock.now(), Clock.unix_ms());
            if std::mem::replace(&mut self.looked, now) == Time::ZERO {
                // Without that time, every jump of the clock is ignored.
                node.set_earliest_time(program_time_ms().unwrap_or(0));
                self.lead_file = LeadFile::open(now, node);
            }
            if let Some(file) = &mut self.lead_file {
                file.update(now, node.clock_lead_ms(now));
            }
            let reached_ms = node.cluster_time(now).reached_ms;
            node.store_mut().set_expiry_time(reached_ms);
            if star_core::planted::is_planted("set-without-time") {
                node.plant_set_without_time();
            }
            node.store_mut().release_pinned();
        }
        let has_lease = node.has_lease(now);
        let store = node.store_mut();
        if self.watched_until == Time::ZERO {
            return;
        }
        self.watchers.retain_mut(|watcher| match watcher.look(now, has_lease, store, &self.service) {
            Some(body) => {
                answer(watcher.token, &body);
                false
            }
            None => true,
        });
        if !self.watchers.is_empty() {
            self.watched_until = now + REMEMBER_FOR;
        } else if now >= self.watched_until {
            self.watched_until = Time::ZERO;
            store.watch(false);
        }
    }

    fn is_idle_until(&self, until: Time, node: &Node) -> bool {
        self.watchers.iter().all(|watcher| watcher.until > until) && !node.store().has_paced_work(until)
    }
}

impl Watcher {
    /// The answer, if there are notices, or the time is up.
    fn look(&mut self, now: Time, has_lease: bool, store: &MappedStore, service: &Service) -> Option<ResponseBody> {
        if !has_lease {
            let text = "this server holds no lease, so it may have missed changes; try another server";
            return (now >= self.until + LEASE_WITHIN).then(|| ResponseBody::error(ErrorCode::NoLease, text));
        }
        let begins = self.is_new && self.wants_service;
        if self.after == store.position() && now < self.until && !begins {
            return None;
        }
        let Changes { mut notices, mut missed, next } = store.changes(self.after, &self.prefix, self.limit);
        self.after = next;
        if !self.wants_service {
            let all = notices.len();
            notices.retain(|notice| !notice.key.is_empty());
            missed |= notices.len() < all;
        } else if begins || missed {
            notices.splice(..0, service.list());
        }
        let is_due = missed || !notices.is_empty() || now >= self.until;
        // Who asks for no service takes silence for "nothing has changed", and of some stars nothing is known here.
        missed |= !self.wants_service && !service.is_whole();
        is_due.then_some(ResponseBody::Notices { notices, missed, next })
    }
}

/// Returns when this program's file was written. A machine that has started with an earlier time has a wrong clock.
fn program_time_ms() -> Option<u64> {
    let modified = std::fs::metadata("/proc/self/exe").ok()?.modified().ok()?;
    Some(modified.duration_since(std::time::UNIX_EPOCH).ok()?.as_millis() as u64)
}

fn refuse(error: &RoomError) -> ResponseBody {
    let code = match error {
        // Clients then send the value instead.
        RoomError::NoSpace(full) if full.wanted_bytes <= full.free_bytes => {
            return ResponseBody::error(
                ErrorCode::Overloaded,
                "the store has no further room of this size: send the value with SET",
            );
        }
        RoomError::NoSpace(_) => {
            return ResponseBody::error(
                ErrorCode::NoSpace,
                format!("{error}. Delete objects, or raise [store] capacity_bytes"),
            );
        }
        RoomError::LockInUse { .. } => ErrorCode::Overloaded,
        // Of this store, which the asker may not have opened yet.
        RoomError::NotLocked { .. } => ErrorCode::NotServing,
        RoomError::Small { .. } | RoomError::Unknown { .. } | RoomError::Sealed { .. } | RoomError::Aborted { .. } => {
            ErrorCode::BadRequest
        }
    };
    ResponseBody::error(code, error.to_string())
}
