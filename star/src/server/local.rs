//! What a server does with its mapped store for other processes, beside reads and writes: room for values that they write
//! in place, watches, how full it is.

mod clock_lead;

use std::time::Duration;

use star_core::{
    Clock, ErrorCode, Key, Time,
    admission::{refuse_key, refuse_request_id, refuse_value},
    message::{Local, Request, RequestBody, ResponseBody},
    protocol::Token,
    server::{LocalOutcome, LocalService},
    store::Encoding,
};
use star_objstore::{MappedStore, RoomError, Sealed};

use self::clock_lead::LeadFile;
use super::Node;

/// How often it is looked whether producers have let go of rooms, and readers of replaced objects.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// See the module.
#[derive(Debug, Default)]
pub(super) struct StoreService {
    looked: Time,
    lead_file: Option<LeadFile>,
}

fn create_room(store: &mut MappedStore, key: &Key, encoding: Encoding, value_bytes: u64, lock: u16) -> ResponseBody {
    let checked = store.check_space_for_room(value_bytes).map_err(RoomError::from);
    let room = checked.and_then(|()| store.create_room(key, encoding, value_bytes, lock));
    room.map_or_else(|error| refuse(&error), ResponseBody::Room)
}

impl LocalService<Node> for StoreService {
    fn ask(&mut self, now: Time, node: &mut Node, token: Token, question: Local) -> LocalOutcome {
        let (key_bytes_max, value_bytes_max) = (node.config().key_bytes_max, node.config().value_bytes_max);
        let stars = node.config().stars;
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
            Local::Watch(request) => {
                return node.watch(now, token, *request).map_or(LocalOutcome::Later, LocalOutcome::Answer);
            }
        })
    }

    fn end_turn(&mut self, now: Time, node: &mut Node, answer: &mut dyn FnMut(Token, &ResponseBody)) {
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
        node.answer_watches(answer);
    }

    fn is_idle_until(&self, until: Time, node: &Node) -> bool {
        node.are_watches_idle_until(until) && !node.store().has_paced_work(until)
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
