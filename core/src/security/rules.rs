//! Which right each request needs. The matches name every variant, so a new request does not compile until it has a rule.

use compact_str::CompactString;

use super::{Action, KeyRecord, Rights, certificates::hex};
use crate::{
    admission::refuse_request_id,
    ids::RequestId,
    message::{Condition, Local, ObjectRequest, RequestBody},
    object::{Attributes, is_system},
    planted::is_planted,
};

/// An action that a key does not allow. The message completes the words "may not".
#[derive(Debug, thiserror::Error)]
pub(super) enum Forbidden {
    #[error("read {0:?}")]
    Read(String),
    #[error("read anything under {0:?}")]
    ReadUnder(String),
    #[error("write {0:?}")]
    Write(String),
    #[error("change the records of the S3 gateway, which needs an admin key")]
    WriteSystemKey,
    #[error("write to shared memory, which needs the right to write everything")]
    WriteSharedMemory,
    #[error("restore a backup, which needs an admin key")]
    Restore,
    #[error("inject faults, which needs an admin key")]
    InjectFault,
    #[error("act as a server")]
    ActAsServer,
}

type Decision = Result<(), Forbidden>;

/// Checks an action of a client with this key, and narrows it where it asks for more than the key may see.
pub(super) fn apply(key: &KeyRecord, action: Action<'_>) -> Decision {
    let rights = &key.rights;
    match action {
        Action::Any | Action::Local(Local::Capacity | Local::Metrics { .. }) => Ok(()),
        Action::Request(request) => check_request(key, &mut request.body),
        Action::Local(Local::Watch { prefix, .. }) => {
            // The response is filtered too.
            if let [only] = &readable(rights, prefix)?[..] {
                prefix.clone_from(only);
            }
            Ok(())
        }
        Action::Local(Local::Create { key, .. }) if is_system(key.as_str()) && !rights.admin => {
            Err(Forbidden::WriteSystemKey)
        }
        // A room is named by a number that can be guessed, and its producer can write the whole mapped file anyway.
        Action::Local(
            Local::Create { .. } | Local::Abort { .. } | Local::CreateChunk { .. } | Local::SealChunk { .. },
        ) => ensure(rights.may_write(""), || Forbidden::WriteSharedMemory),
        Action::Local(Local::Seal { condition, request_id, .. }) => check_write(key, "", *condition, request_id),
        Action::Fault => ensure(rights.admin, || Forbidden::InjectFault),
        Action::ServerFrame => Err(Forbidden::ActAsServer),
    }
}

fn check_request(record: &KeyRecord, body: &mut RequestBody) -> Decision {
    let rights = &record.rights;
    match body {
        RequestBody::Status => Ok(()),
        // Clients probe a slow server with this, and get the error for an invalid key.
        RequestBody::Get { key } if key.as_str().is_empty() => Ok(()),
        RequestBody::Get { key } => check_read(rights, key.as_str()),
        RequestBody::GetMany { keys } => keys.iter().try_for_each(|key| check_read(rights, key.as_str())),
        RequestBody::Set { key, condition, request_id, .. } | RequestBody::Delete { key, condition, request_id } => {
            check_write(record, key.as_str(), *condition, request_id)
        }
        RequestBody::SetMany { entries, request_id } => {
            scope(record, request_id);
            entries.iter().try_for_each(|entry| {
                check_write(record, entry.key.as_str(), Condition::Always, &mut RequestId::Unnamed)
            })
        }
        RequestBody::List { prefix, .. } if rights.may_read(prefix) => Ok(()),
        RequestBody::List { prefix, after, limit, stars } => {
            let within = readable(rights, prefix)?;
            let prefix = prefix.clone();
            let after = after.take();
            let limit = *limit;
            let stars = std::mem::take(stars);
            *body = RequestBody::Object(Box::new(ObjectRequest::ListWithin {
                within,
                prefix,
                after,
                delimiter: None,
                limit,
                stars,
            }));
            Ok(())
        }
        RequestBody::Object(request) => check_object_request(record, request),
    }
}

fn check_object_request(record: &KeyRecord, request: &mut ObjectRequest) -> Decision {
    let rights = &record.rights;
    if request.uses_reserve() && !rights.admin {
        *request = request.clone().using_reserve(false);
    }
    match request {
        ObjectRequest::Put { key, options, condition, request_id, .. }
        | ObjectRequest::PutFromReserve { key, options, condition, request_id, .. } => {
            // A refusal would break clients that pass on the attributes that they have read.
            if !rights.admin && !is_planted("forge-attribute") {
                options.attributes.metadata.remove(Attributes::S3_ENTRY);
            }
            check_write(record, key.as_str(), *condition, request_id)
        }
        ObjectRequest::PutChunk { key, request_id, .. } => {
            check_write(record, key.as_str(), Condition::Always, request_id)
        }
        // A slow reader takes a hold. Only who could read an object knows the random ids of its runs.
        ObjectRequest::Hold { key, request_id, .. } | ObjectRequest::HoldFromReserve { key, request_id, .. } => {
            scope(record, request_id);
            check_read(rights, key.as_str())
        }
        ObjectRequest::Read { key, .. }
        | ObjectRequest::ReadChunk { key, .. }
        | ObjectRequest::CheckSpace { key, .. } => check_read(rights, key.as_str()),
        ObjectRequest::Scan { prefix, .. } if rights.may_read(prefix) => Ok(()),
        ObjectRequest::Scan { prefix, after, delimiter, limit, stars } => {
            let within = readable(rights, prefix)?;
            let prefix = prefix.clone();
            let delimiter = Some(delimiter.clone());
            let after = after.take();
            let limit = *limit;
            let stars = std::mem::take(stars);
            *request = ObjectRequest::ListWithin { within, prefix, after, delimiter, limit, stars };
            Ok(())
        }
        ObjectRequest::ListWithin { prefix, .. } => check_read(rights, prefix),
        ObjectRequest::DeletePrefix { prefix, .. } => {
            check_write(record, prefix, Condition::Always, &mut RequestId::Unnamed)
        }
    }
}

#[inline]
fn check_read(rights: &Rights, key: &str) -> Decision {
    ensure(rights.may_read(key), || Forbidden::Read(truncated(key)))
}

#[inline]
fn check_write(record: &KeyRecord, key: &str, condition: Condition, request_id: &mut RequestId) -> Decision {
    ensure(record.rights.may_write(key), || Forbidden::Write(truncated(key)))?;
    ensure(record.rights.admin || !is_system(key), || Forbidden::WriteSystemKey)?;
    scope(record, request_id);
    // It changes the versions of all objects of its star.
    let is_restore = matches!(condition, Condition::Restore { .. });
    ensure(record.rights.admin || !is_restore, || Forbidden::Restore)
}

fn readable(rights: &Rights, prefix: &str) -> Result<Vec<CompactString>, Forbidden> {
    let parts = rights.readable_under(prefix);
    ensure(!parts.is_empty(), || Forbidden::ReadUnder(truncated(prefix)))?;
    Ok(parts.into_iter().map(CompactString::from).collect())
}

/// Makes a text id specific to the key. Writes with equal ids count as one, so another client's would otherwise suppress this one.
#[inline]
fn scope(record: &KeyRecord, request_id: &mut RequestId) {
    // An invalid id stays, and is refused later.
    if let RequestId::Text(text) = &*request_id
        && refuse_request_id(request_id).is_none()
    {
        let digest = ring::digest::digest(&ring::digest::SHA256, format!("{}:{text}", record.id).as_bytes());
        *request_id = RequestId::Text(hex(&digest.as_ref()[..16]).into());
    }
}

#[inline]
fn ensure(holds: bool, what: impl FnOnce() -> Forbidden) -> Decision {
    if holds { Ok(()) } else { Err(what()) }
}

/// Shortens a key for a message, because its length is not checked yet.
fn truncated(key: &str) -> String {
    key[..key.floor_char_boundary(256)].to_owned()
}
