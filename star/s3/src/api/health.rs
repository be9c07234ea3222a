//! Health checks for load balancers. They are not signed, so they hide no bucket of the same name.

use std::time::Duration;

use crate::{
    error::{Code, Result},
    http::{Request, Response},
    server::Worker,
};

const READY_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Probe {
    Live,
    Ready,
}

impl Probe {
    /// Also knows the paths that existing Compose files and test containers use.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let probe = match request.uri.path() {
            "/livez" | "/minio/health/live" => Self::Live,
            "/readyz" | "/minio/health/ready" | "/minio/health/cluster" => Self::Ready,
            _ => return None,
        };
        (request.method.is_safe() && request.query.is_empty() && request.header("authorization").is_none())
            .then_some(probe)
    }

    pub(super) async fn respond(self, worker: &Worker) -> Result<Response> {
        if self == Self::Ready {
            worker.shared.keys.check_usable()?;
            if let Some(fault) = worker.shared.certificate_fault() {
                return Err(Code::SlowDown.because(format!("the gateway is not ready: {fault}")));
            }
        }
        // A listing needs every star.
        if self == Self::Ready
            && !matches!(
                tokio::time::timeout(READY_WITHIN, worker.store.cluster.client.list("/", None, 1)).await,
                Ok(Ok(_))
            )
        {
            return Err(Code::SlowDown.because("the cluster does not serve all keys. `star status` shows why"));
        }
        Ok(Response::default())
    }
}
