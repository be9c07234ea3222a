//! Fences make delayed writes fail. A condition cannot do that for a key that is absent again, because deletes leave no tombstones.

use bytes::Bytes;
use star_core::{Key, RequestId, message::ObjectRequest, object::RunId};

use super::hold::random_id;
use crate::{ClientError, StarClient};

impl StarClient {
    /// Creates a fence for [`WriteOptions::fence`](crate::WriteOptions::fence) in writes of `key`. It ends by itself after 45 s.
    ///
    /// With admin rights this works on full servers too, from their reserve.
    pub async fn create_fence(&self, key: &str) -> Result<RunId, ClientError> {
        let fence = random_id();
        let runs = vec![fence];
        let request = ObjectRequest::Hold {
            key: Key::new(key),
            hold: fence,
            runs,
            uses_reserve: false,
            request_id: RequestId::Unnamed,
        };
        Box::pin(self.call_with_reserve(request, Bytes::new())).await.map(|_| fence)
    }

    /// Ends a fence of any client. No write that names it takes effect afterwards.
    pub async fn end_fence(&self, key: &str, fence: RunId) -> Result<(), ClientError> {
        self.write_hold(Key::new(key), fence, Vec::new()).await
    }

    pub(super) async fn write_hold(&self, key: Key, hold: RunId, runs: Vec<RunId>) -> Result<(), ClientError> {
        let request = ObjectRequest::Hold { key, hold, runs, uses_reserve: false, request_id: RequestId::Unnamed };
        self.call(request.into()).await.map(drop)
    }
}
