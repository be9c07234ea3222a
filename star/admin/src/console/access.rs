//! Who calls the console. Requests outside buckets go to the servers with the caller's own key, so the servers check its rights.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use hyper::StatusCode;
use star_client::StarClient;
use star_core::security::{Credentials, KeyError, KeyFile, KeyRecord, Rights, Secret};

use super::{Error, Request, State};
use crate::{Login, admission};

pub(super) const GIVE_UP_AFTER: Duration = Duration::from_secs(10);

pub(super) enum Caller {
    /// A trusted user of this machine, where the cluster has no keys.
    Anonymous,
    /// A client key. It has not been verified.
    Key(Login),
    /// The holder of the gateway's admin key.
    GatewayAdmin,
}

impl Caller {
    pub(super) async fn identify(state: &State, request: &Request) -> Result<Self, Error> {
        if let Some(own) = gateway_key(state)
            && presented_key(request.header("x-star-key")).is_some_and(|login| login == *own)
            && let Ok(keyring) = Box::pin(state.console.gateway.keyring(state)).await
            && (keyring.keys.iter().any(|key| key.id == own.id) || keyring.revoked.contains(&own.secret))
        {
            state.console.is_gateway_key_replaced.set(true);
        }
        Self::of(state, request)
    }

    fn of(state: &State, request: &Request) -> Result<Self, Error> {
        let has_folder = state.options.config.key_folder().exists();
        if !has_folder && state.options.s3_key.is_none() {
            if request.stranger.is_some() {
                return Err(admission::refusal(request));
            }
            // An admin port that is opened for Prometheus must not bypass the firewall of an open cluster's ports.
            let why = "a cluster without keys shows its objects only on its own machine. Use an SSH tunnel, or see `star keys`";
            return request.peer.is_loopback().then_some(Self::Anonymous).ok_or(Error::new(StatusCode::FORBIDDEN, why));
        }
        match presented_key(request.header("x-star-key")) {
            None => Err(Error::sign_in()),
            key if key.as_ref() == gateway_key(state) => Ok(Self::GatewayAdmin),
            Some(login) if has_folder => Ok(Self::Key(login)),
            Some(_) => Err(Error::wrong_key()),
        }
    }

    pub(super) async fn connect(&self, state: &State) -> Result<StarClient, Error> {
        let credentials = match self {
            Self::Anonymous => Credentials::none(),
            Self::Key(login) => {
                Credentials::key(key_file(state, login).map_err(|error| Error::unavailable(error.to_string()))?)
            }
            Self::GatewayAdmin => state.credentials(),
        };
        let options = state.client_options(GIVE_UP_AFTER, credentials);
        Ok(Box::pin(StarClient::connect(&state.seed_addrs(), options)).await?)
    }
}

/// Returns the admin key of the process's gateway, while that is valid.
pub(crate) fn gateway_key(state: &State) -> Option<&Login> {
    let options = &state.options;
    let has_ended = state.console.is_gateway_key_replaced.get()
        || options.is_s3_key_provisional && options.config.key_folder().exists();
    options.s3_key.as_ref().filter(|_| !has_ended)
}

/// Decodes `ID:SECRET` in base64. The console does not send it in `Authorization`, which a reverse proxy may use for its own login.
pub(crate) fn presented_key(header: Option<&str>) -> Option<Login> {
    let text = String::from_utf8(STANDARD.decode(header?).ok()?).ok()?;
    text.split_once(':').map(|(id, secret)| Login { id: id.to_owned(), secret: Secret::new(secret) })
}

fn key_file(state: &State, login: &Login) -> Result<KeyFile, KeyError> {
    let mut key = KeyRecord::generate("console", Rights::default())?;
    key.id.clone_from(&login.id);
    key.secret = login.secret.clone();
    state.options.config.key_folder().read()?.key_file(&key, Vec::new())
}
