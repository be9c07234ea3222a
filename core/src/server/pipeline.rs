//! Lets a JSON client's consecutive writes be in flight together, so that they share their messages and syncs.
//!
//! No protocol promises an order for concurrent writes. So a group has only writes whose outcomes cannot depend on each other, and the
//! connection's next request waits for all of them. JSON responses have no ids, so they are put in the order of the requests.

use std::collections::VecDeque;

use crate::{
    collections::Set,
    key::Key,
    message::{ObjectRequest, Request, RequestBody, ResponseBody, json},
    replication::requests::charged_bytes,
};

/// The most that a group is charged against the buffer limit, so that a pipeline does not overload the server.
pub(super) const GROUP_BYTES_MAX: usize = 1 << 20;

/// Writes that may be in flight together: either sets or deletes, and all of different keys.
#[derive(Debug, Default)]
pub(super) struct WriteGroup {
    keys: Set<Key>,
    /// A set may need the space that a delete frees, and a delete may remove the original of a copy.
    has_deletes: Option<bool>,
    charged_bytes: u64,
}

impl WriteGroup {
    /// Adds a request. After `false`, it has not joined, and no later one may.
    pub(super) fn admit(&mut self, request: &Request) -> bool {
        let is_delete = matches!(request.body, RequestBody::Delete { .. });
        let mut add = |key: &Key| {
            self.charged_bytes += charged_bytes(key.len() as u32);
            self.keys.insert(key.clone())
        };
        let is_independent = match &request.body {
            RequestBody::Set { key, .. } | RequestBody::Delete { key, .. } => add(key),
            RequestBody::SetMany { entries, .. } => entries.iter().all(|entry| add(&entry.key)),
            RequestBody::Object(request) => matches!(&**request, ObjectRequest::Put { key, .. } if add(key)),
            _ => false,
        };
        self.charged_bytes += request.value.len() as u64;
        is_independent
            && *self.has_deletes.get_or_insert(is_delete) == is_delete
            && self.charged_bytes <= GROUP_BYTES_MAX as u64
    }
}

/// The responses of a group that wait for earlier ones. A request's id is its position in the group.
#[derive(Debug, Default)]
pub(super) struct OrderedResponses {
    first_id: u64,
    waiting: VecDeque<Option<ResponseBody>>,
}

impl OrderedResponses {
    pub(super) fn new(requests: usize) -> Self {
        Self { first_id: 0, waiting: vec![None; requests].into() }
    }

    /// Returns the id of the first request without a response, while a group is in flight.
    #[inline]
    pub(super) fn next_id(&self) -> Option<u64> {
        (!self.waiting.is_empty()).then_some(self.first_id)
    }

    /// Takes a response, and appends those to `out` that no longer wait.
    pub(super) fn add(&mut self, id: u64, body: &ResponseBody, out: &mut Vec<u8>) {
        if let Some(slot) = id.checked_sub(self.first_id).and_then(|index| self.waiting.get_mut(index as usize)) {
            *slot = Some(body.clone());
        }
        while let Some(Some(body)) = self.waiting.front() {
            json::response(body, &[], out);
            self.waiting.pop_front();
            self.first_id += 1;
        }
        if self.waiting.is_empty() {
            *self = Self::default();
        }
    }
}
