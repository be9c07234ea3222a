//! Writes a value that consists of several buffers, by the cheapest way that its size and options allow.

use bytes::Bytes;
use star_client::{CasOutcome, ClientError, StarClient, WriteOptions};
use star_core::{ErrorCode, message::Condition, object::CHUNK_BYTES};

use crate::value::Part;

/// Values of at least this size are written directly into shared memory if a server runs on this machine.
const ROOM_FROM_BYTES: usize = 1 << 20;

/// Stores the concatenation of `parts`. It needs at most the servers' `value_bytes_max` of memory, whatever their size.
pub(crate) async fn write(
    client: &StarClient,
    key: &str,
    parts: Vec<Part>,
    (options, condition): (WriteOptions, Condition),
) -> Result<CasOutcome, ClientError> {
    let bytes: usize = parts.iter().map(|part| part.len()).sum();
    if options.is_plain() && bytes <= client.value_bytes_max() {
        if bytes >= ROOM_FROM_BYTES {
            match client.create(key, bytes).await {
                Ok(mut room) if room.is_in_place() => {
                    room.exclude_forks();
                    let mut at = 0;
                    for part in &parts {
                        room[at..at + part.len()].copy_from_slice(part);
                        at += part.len();
                    }
                    return room.seal_if(condition).await;
                }
                // Without space in one piece, the value may still fit in chunks.
                Err(ClientError::Refused(failure)) if failure.code == ErrorCode::NoSpace => {}
                other => drop(other?),
            }
        }
        return client.compare_and_set(key, condition, concat(&parts)).await;
    }
    if bytes <= CHUNK_BYTES || matches!(parts[..], [Part::Owned(_)]) {
        return client.put(key, concat(&parts), options, condition).await;
    }
    let mut writer = client.writer(key, options);
    for part in parts {
        // A chunk that is still being sent after this call belongs to an upload that never commits, or is stored already.
        writer.append_shared(Bytes::from_owner(part)).await?;
    }
    writer.commit(condition).await
}

fn concat(parts: &[Part]) -> Bytes {
    match parts {
        [Part::Owned(bytes)] => bytes.clone(),
        _ => parts.iter().map(|part| &**part).collect::<Vec<_>>().concat().into(),
    }
}
