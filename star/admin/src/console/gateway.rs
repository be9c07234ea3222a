//! The S3 gateway inside the console. It has no port, and exists only while it is used.

use std::{rc::Rc, sync::Arc, time::Duration};

use http_body_util::{Either, Full};
use hyper::{Method, body::Body};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use star_core::{
    Clock, Time,
    security::{KeyRecord, Keyring, Rights, Secret},
};
use star_s3::{
    AccessKey, Keys, S3Error, Settings,
    embedded::{RequestBody, Service},
};
use tokio::{sync::Mutex, task::spawn_local, time::sleep};

use super::{Cache, Caller, Error, Request, State, access};
use crate::Login;

/// How long an unused gateway keeps its connections.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// How long a request may look up the principals of a policy. The policy must arrive in this time.
const KEYS_VALID_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Gateway {
    connected: Rc<Mutex<Option<Connected>>>,
    /// A revoked key works until this expires, as in any gateway.
    keyring: Cache<Result<Rc<Keyring>, Error>>,
}

#[derive(Clone)]
struct Connected {
    service: Service,
    keys: Keys,
    used_at: Time,
}

/// The gateway, with a caller whose key has been verified.
pub(super) struct Session {
    pub(super) service: Service,
    pub(super) key: Arc<AccessKey>,
    pub(super) rights: Rights,
}

impl Session {
    pub(super) async fn open(state: &State, caller: &Caller, request: &Request) -> Result<Self, Error> {
        let gateway = &state.console.gateway;
        let mut keyring = gateway.keyring.get(read_keyring(state)).await.as_ref().clone()?;
        let mut admin = Rights::default();
        admin.admin = true;
        let (id, secret, rights) = match caller {
            Caller::Anonymous => ("console".to_owned(), Secret::new(""), admin.clone()),
            Caller::GatewayAdmin => {
                let login = access::gateway_key(state).ok_or_else(Error::wrong_key)?;
                (login.id.clone(), login.secret.clone(), admin.clone())
            }
            Caller::Key(login) => {
                if login.find_in(&keyring).is_none() {
                    // The servers count and log a wrong key. One that they accept has just been added.
                    caller.connect(state).await?;
                    keyring = read_keyring(state).await?;
                }
                let KeyRecord { id, secret, rights, .. } =
                    login.find_in(&keyring).ok_or_else(Error::wrong_key)?.clone();
                (id, secret, rights)
            }
        };
        let Connected { service, keys, .. } = gateway.connect(state).await?;
        let own = access::gateway_key(state).map(|Login { id, secret }| (id, secret, &admin));
        let all = keyring.keys.iter().map(|key| (&key.id, &key.secret, &key.rights)).chain(own);
        keys.replace(
            all.map(|(id, secret, rights)| AccessKey::new(id.clone(), secret.clone(), rights.clone())).collect(),
        );
        keys.confirm(Clock.now() + KEYS_VALID_FOR);
        let service = service.for_client(request.peer);
        Ok(Self { service, key: Arc::new(AccessKey::new(id, secret, rights.clone())), rights })
    }

    /// Sends a request without a body. `target` is a path and a query.
    pub(super) async fn send(
        &self,
        method: Method,
        target: &str,
    ) -> Result<hyper::Response<impl Body<Data = bytes::Bytes, Error = S3Error> + Unpin + use<>>, Error> {
        let request = s3_request(method, target, Either::Right(Full::default()))?;
        Ok(Box::pin(self.service.respond(Arc::clone(&self.key), request)).await)
    }
}

impl Gateway {
    async fn connect(&self, state: &State) -> Result<Connected, Error> {
        let mut connected = self.connected.lock().await;
        if let Some(connected) = connected.as_mut() {
            connected.used_at = Clock.now();
            return Ok(connected.clone());
        }
        let mut settings = Settings::default();
        settings.deny_store = Some(state.options.program.deny_store());
        settings.access_log.clone_from(&state.options.s3_access_log);
        let keys = Keys::default();
        let options = state.client_options(access::GIVE_UP_AFTER, state.credentials());
        let service = Box::pin(Service::connect(&state.seed_addrs(), options, keys.clone(), settings)).await;
        let service = service.map_err(|error| Error::unavailable(error.to_string()))?;
        spawn_local(drop_when_idle(Rc::clone(&self.connected)));
        Ok(connected.insert(Connected { service, keys, used_at: Clock.now() }).clone())
    }
}

/// Requests in flight keep their own reference to the service.
async fn drop_when_idle(connected: Rc<Mutex<Option<Connected>>>) {
    loop {
        sleep(IDLE_MAX / 2).await;
        if connected.lock().await.take_if(|it| Clock.now().since(it.used_at) >= IDLE_MAX).is_some() {
            return;
        }
    }
}

async fn read_keyring(state: &State) -> Result<Rc<Keyring>, Error> {
    if !state.options.config.key_folder().is_readable() {
        return Ok(Rc::default());
    }
    Ok(Rc::new(state.options.program.keyring().await?))
}

pub(super) fn s3_request(
    method: Method,
    target: &str,
    body: RequestBody,
) -> Result<hyper::Request<RequestBody>, Error> {
    hyper::Request::builder()
        .method(method)
        .uri(target)
        .body(body)
        .map_err(|error| Error::bad_request(error.to_string()))
}

/// Returns the S3 path for the parameter `bucket`, with a final slash.
pub(super) fn bucket_path(request: &Request) -> Result<String, Error> {
    let bucket = request.required("bucket")?;
    if bucket.is_empty() || bucket.contains('/') {
        return Err(Error::bad_request("a bucket's name is not empty, and has no slash"));
    }
    Ok(format!("/{}/", utf8_percent_encode(&bucket, NON_ALPHANUMERIC)))
}

/// Returns the S3 path and query for the parameters `bucket`, `key` and `query`. Browsers would change some keys in a path.
pub(super) fn target(request: &Request) -> Result<String, Error> {
    let bucket = bucket_path(request)?;
    let key = request.parameter("key");
    if key.as_deref() == Some("") {
        // The request would be about the bucket itself.
        return Err(Error::bad_request("the object's key is empty"));
    }
    let key = key.unwrap_or_default();
    let key = utf8_percent_encode(&key, NON_ALPHANUMERIC);
    let query = request.parameter("query").unwrap_or_default();
    Ok(format!("{bucket}{key}?{query}"))
}
