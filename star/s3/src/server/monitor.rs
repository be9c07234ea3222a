//! Checks a running gateway from another thread, for its heartbeats and its admin port.

use std::{sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use tokio::{runtime::Handle, time::timeout};

use super::{Shared, tls::Certificate};

const RESPOND_WITHIN: Duration = Duration::from_secs(1);

/// See [`super::Gateway::monitor`].
#[derive(Clone, Debug)]
pub struct Monitor {
    pub(super) shared: Arc<Shared>,
    pub(super) runtimes: Vec<Handle>,
}

impl Monitor {
    /// Returns when the certificate or an intermediate expires, in seconds since 1970.
    pub fn certificate_expires_s(&self) -> Option<u64> {
        self.shared.certificate.as_ref().and_then(Certificate::expires_s)
    }

    /// Returns why clients reject the certificate now.
    pub fn certificate_fault(&self) -> Option<String> {
        self.shared.certificate_fault()
    }

    /// Returns why the gateway would fail requests even in a healthy cluster, apart from its certificate.
    pub async fn fault(&self) -> Option<&'static str> {
        let tasks = self.runtimes.iter().map(|runtime| runtime.spawn(async {}));
        if !matches!(timeout(RESPOND_WITHIN, try_join_all(tasks)).await, Ok(Ok(_))) {
            return Some("one of its threads does not respond");
        }
        self.shared.keys.check_usable().is_err().then_some("it cannot confirm the client keys at the control plane")
    }
}
