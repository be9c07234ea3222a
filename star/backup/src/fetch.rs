//! Reads the objects of a long list of keys from the cluster, in order. Each request is sized for about 1 MiB of values, to bound memory.

use star_client::{ClientError, ErrorCode, NetworkError, Object, StarClient};

/// The target size of the values in one response. The server caps a response that turns out larger.
const RESPONSE_BYTES: usize = 1 << 20;
const KEYS_MAX: usize = 1024;

/// A reader that sizes each request by the previous response.
pub(crate) struct Fetcher {
    client: StarClient,
    keys_per_request: usize,
}

impl Fetcher {
    pub(crate) fn new(client: &StarClient) -> Self {
        Self { client: client.clone(), keys_per_request: 16 }
    }

    /// Reads one or more keys from the start of a non-empty list. An error applies to the first key.
    pub(crate) async fn get_leading(&mut self, keys: &[&str]) -> Result<Vec<Option<Object>>, ClientError> {
        let found = self.client.get_leading(&keys[..keys.len().min(self.keys_per_request)]).await?;
        let bytes: usize = found.iter().flatten().map(|object| object.value.len()).sum();
        let fitting = RESPONSE_BYTES * found.len() / bytes.max(1);
        // A short result does not reduce the next request: a mapped store stops at the first object that it cannot serve.
        self.keys_per_request = fitting.clamp(1, KEYS_MAX.min(self.keys_per_request.max(2 * found.len())));
        Ok(found)
    }
}

/// Returns whether a read failed because the object does not fit into one response.
pub(crate) fn needs_stream(error: &ClientError) -> bool {
    error.has_code(ErrorCode::TooLarge) || matches!(error, ClientError::Network(NetworkError::AnswerTooLarge { .. }))
}

/// Returns whether a read failed because no server has an intact copy.
pub(crate) fn is_damaged(error: &ClientError) -> bool {
    error.has_code(ErrorCode::Damaged)
}
