//! The gateway's operations without a port, for a program that has authenticated its user by itself.

use std::{net::IpAddr, rc::Rc, sync::Arc};

use bytes::Bytes;
use hyper::body::Body;
use star_client::{Options, StarClient};

pub use crate::body::RequestBody;
use crate::{
    AccessKey, Keys, S3Error, Settings, StartError, api,
    auth::Identity,
    buckets::{self, Summary},
    http::PeerAddress,
    rollback::{Page, Rollback},
    server::{Shared, Worker},
};

/// Answers S3 requests on the current thread, which must run a tokio `LocalSet`. Rights, policies and quotas apply as in a gateway.
#[derive(Clone, Debug)]
pub struct Service {
    worker: Rc<Worker>,
    client_ip: Option<IpAddr>,
}

impl Service {
    /// Connects to the cluster at `addrs`. The credentials in `options` need all rights. Policies may name the ids of `keys`.
    pub async fn connect(
        addrs: &[String],
        options: Options,
        keys: Keys,
        mut settings: Settings,
    ) -> Result<Self, StartError> {
        settings.threads = 1;
        let worker = Worker::connect(Arc::new(Shared::new(settings, keys)?), addrs, options).await?;
        Ok(Self { worker, client_ip: None })
    }

    /// Returns the same service for the user at this address, which policies may compare. Without one, the address is unknown.
    #[must_use]
    pub fn for_client(self, address: IpAddr) -> Self {
        Self { client_ip: Some(address.to_canonical()), ..self }
    }

    /// Returns its client, which has all rights.
    pub fn client(&self) -> &StarClient {
        &self.worker.store.cluster.client
    }

    /// Describes all buckets, whatever a caller may see.
    pub async fn summaries(&self) -> Result<Vec<Summary>, S3Error> {
        buckets::summaries(&self.worker.store.cluster.client).await
    }

    /// Returns the cluster's time in milliseconds since 1970.
    pub async fn now_ms(&self) -> Result<u64, S3Error> {
        Ok(self.worker.store.cluster.time().await?.now_ms)
    }

    /// Rolls back the next keys behind `after`, with the rights of `caller`. The first page is behind the empty text.
    pub async fn roll_back(&self, caller: &Arc<AccessKey>, rollback: &Rollback, after: &str) -> Result<Page, S3Error> {
        Box::pin(api::rollback::page(&self.worker, caller, self.client_ip, rollback, after)).await
    }

    /// Waits briefly until the recorded usage of a bucket includes this service's writes. Call it before the process ends.
    pub async fn await_usage_report(&self, bucket: &str) {
        self.worker.store.quotas().await_report(bucket).await;
    }

    /// Responds to a request in path style, as if `caller` had signed it.
    pub async fn respond(
        &self,
        caller: Arc<AccessKey>,
        mut request: hyper::Request<RequestBody>,
    ) -> hyper::Response<impl Body<Data = Bytes, Error = S3Error> + Unpin + use<>> {
        if let Some(length) = request.body().size_hint().exact() {
            request.headers_mut().insert("content-length", length.into());
        }
        if let Some(address) = self.client_ip {
            request.extensions_mut().insert(PeerAddress(address));
        }
        let identity = Identity { key: Some(caller), chain: None };
        let response = api::respond(Rc::clone(&self.worker), request, Some(identity), None).await;
        hyper::Response::<crate::http::Body>::from(response)
    }
}
