//! Reads the objects of many keys in order, with memory bounded by bytes.

use star::{Object, StarClient};

use crate::error::CliError;

/// A request aims at this many bytes of values. The server bounds an answer that turns out larger.
const ANSWER_BYTES: usize = 1 << 20;
const KEYS_MAX: usize = 1024;

/// A reader that sizes each request by the previous answer.
pub(crate) struct Fetcher {
    client: StarClient,
    keys_each: usize,
}

impl Fetcher {
    pub(crate) fn new(client: &StarClient) -> Self {
        Self { client: client.clone(), keys_each: 16 }
    }

    /// Reads the first keys of a list that is not empty. An error is about the first key.
    pub(crate) async fn leading(&mut self, keys: &[&str]) -> Result<Vec<Option<Object>>, star::ClientError> {
        let found = self.client.get_leading(&keys[..keys.len().min(self.keys_each)]).await?;
        let bytes: usize = found.iter().flatten().map(|object| object.value.len()).sum();
        let fitting = ANSWER_BYTES * found.len() / bytes.max(1);
        self.keys_each = fitting.clamp(1, KEYS_MAX.min(2 * found.len()));
        Ok(found)
    }
}

/// Adds the key to the error of a read.
pub(crate) fn unreadable(key: &str, error: star::ClientError) -> CliError {
    CliError::from(error).context(format!("cannot read {key:?}"))
}

/// Whether a read has failed because no server has a sound copy.
pub(crate) fn is_damaged(error: &star::ClientError) -> bool {
    matches!(error, star::ClientError::Refused(failure) if failure.code == star_core::ErrorCode::Damaged)
}
