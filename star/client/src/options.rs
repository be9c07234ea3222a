//! The settings of a client.

use std::time::Duration;

use star_core::{ErrorCode, network::ClientOptions, security::Credentials};

#[cfg(doc)]
use crate::{BlockingClient, StarClient};
use crate::{Cache, ClientError};

/// No server takes more: one and a half times the most that `[limits] value_bytes_max` can be.
const FRAME_BYTES_MAX: u64 = 3 << 30;

/// The settings of a [`StarClient`] or [`BlockingClient`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The pool size, timeouts and frame size limit of the connections to each server.
    pub network: ClientOptions,
    /// How long an operation is retried, on one server after another, before it returns its last error. The default is 10 s.
    ///
    /// Time spent transferring a value of 1 MiB or more does not count.
    pub give_up_after: Duration,
    /// Whether reads use shared memory or TCP.
    pub transport: Transport,
    /// Whether to use only the addresses given to `connect`. By default the client discovers and uses all servers of the cluster.
    pub only_given: bool,
    /// The size in bytes below which [`StarClient::get_ref`] copies an object instead of pinning it in shared memory. The default is 0.
    ///
    /// A client can pin 896 different objects at a time, and gets copies beyond that. Use 4096 if it holds many small objects for a long time.
    pub in_place_from_bytes: usize,
    /// The cache for whole objects of over 64 KiB that no mapped store serves. The default is none.
    pub cache: Option<Cache>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            // The servers say what is too large for them.
            network: ClientOptions { frame_bytes_max: FRAME_BYTES_MAX, ..ClientOptions::default() },
            give_up_after: Duration::from_secs(10),
            transport: Transport::Auto,
            only_given: false,
            in_place_from_bytes: 0,
            cache: None,
        }
    }
}

impl Options {
    /// Returns options for a client that uses only the given addresses, and only TCP. Use them to query one particular server.
    #[must_use]
    pub fn one_server() -> Self {
        Self { transport: Transport::Tcp, only_given: true, ..Self::default() }
    }

    /// Returns these options with the key file that `star keys add` wrote.
    #[must_use]
    pub fn with_key_file(mut self, path: impl AsRef<std::path::Path>) -> Self {
        self.network.credentials = Credentials::key_file(path);
        self
    }

    /// Applies `STAR_KEY_FILE`, and returns the addresses to connect to.
    pub(crate) fn resolve_key(&mut self, given: &[String]) -> Result<Vec<String>, ClientError> {
        let credentials = &mut self.network.credentials;
        *credentials = std::mem::take(credentials).or_from_environment();
        let listed = credentials
            .addresses()
            .map_err(|error| ClientError::refused(ErrorCode::Unauthenticated, error.to_string()))?;
        Ok(if given.is_empty() { listed } else { given.to_vec() })
    }
}

/// How a client reads objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    /// Reads from the mapped store of a server on this machine where possible, and otherwise over TCP.
    #[default]
    Auto,
    /// Always uses TCP.
    Tcp,
    /// Like `Auto`, but `connect` fails if it cannot open a mapped store. Reads that the store cannot serve still use TCP.
    Shm,
}
