//! The web console: its static files, and the private API that they call.

pub(super) mod access;
mod buckets;
mod downloads;
mod gateway;
mod keys;
mod objects;
mod overview;

use std::cell::Cell;

use hyper::StatusCode;

use self::{
    access::Caller,
    downloads::Tickets,
    gateway::{Gateway, Session},
    overview::Charts,
};
use super::{
    State, admission,
    http::{self, Error, Request, Response},
};
use crate::Cache;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, type and content of each static file.
const ASSETS: [(&str, &str, &str); 31] = [
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("/api.js", SCRIPT, include_str!("assets/api.js")),
    ("/bucket-access.js", SCRIPT, include_str!("assets/bucket-access.js")),
    ("/bucket-settings.js", SCRIPT, include_str!("assets/bucket-settings.js")),
    ("/buckets.js", SCRIPT, include_str!("assets/buckets.js")),
    ("/chart.js", SCRIPT, include_str!("assets/chart.js")),
    ("/dom.js", SCRIPT, include_str!("assets/dom.js")),
    ("/drops.js", SCRIPT, include_str!("assets/drops.js")),
    ("/folders.js", SCRIPT, include_str!("assets/folders.js")),
    ("/format.js", SCRIPT, include_str!("assets/format.js")),
    ("/forms.js", SCRIPT, include_str!("assets/forms.js")),
    ("/key-form.js", SCRIPT, include_str!("assets/key-form.js")),
    ("/keys.js", SCRIPT, include_str!("assets/keys.js")),
    ("/lifecycle-rule.js", SCRIPT, include_str!("assets/lifecycle-rule.js")),
    ("/lifecycle.js", SCRIPT, include_str!("assets/lifecycle.js")),
    ("/main.js", SCRIPT, include_str!("assets/main.js")),
    ("/notifications.js", SCRIPT, include_str!("assets/notifications.js")),
    ("/object.js", SCRIPT, include_str!("assets/object.js")),
    ("/objects.js", SCRIPT, include_str!("assets/objects.js")),
    ("/overview.js", SCRIPT, include_str!("assets/overview.js")),
    ("/places.js", SCRIPT, include_str!("assets/places.js")),
    ("/preview.js", SCRIPT, include_str!("assets/preview.js")),
    ("/rollback.js", SCRIPT, include_str!("assets/rollback.js")),
    ("/s3.js", SCRIPT, include_str!("assets/s3.js")),
    ("/share.js", SCRIPT, include_str!("assets/share.js")),
    ("/unfinished-uploads.js", SCRIPT, include_str!("assets/unfinished-uploads.js")),
    ("/uploads.js", SCRIPT, include_str!("assets/uploads.js")),
    ("/usage.js", SCRIPT, include_str!("assets/usage.js")),
    ("/xml-tree.js", SCRIPT, include_str!("assets/xml-tree.js")),
];

#[derive(Default)]
pub(super) struct Console {
    overview: Cache<serde_json::Value>,
    charts: Charts,
    tickets: Tickets,
    pub(super) gateway: Gateway,
    key_versions: keys::Versions,
    /// Whether a client key has had the id of the gateway's admin key. That ends the admin key, as it does in the gateway.
    is_gateway_key_replaced: Cell<bool>,
}

pub(super) async fn route(state: &State, request: &mut Request) -> Result<Response, Error> {
    let method = request.head.method.clone();
    let uri = request.head.uri.clone();
    match (method.as_str(), uri.path()) {
        ("GET" | "HEAD", path) if let Some((_, kind, text)) = ASSETS.into_iter().find(|asset| asset.0 == path) => {
            return Ok(http::content(kind, text));
        }
        ("GET", "/download") => return downloads::send(state, request).await,
        ("GET", "/api/overview") => {
            admission::check_status(state, request).await?;
            return Ok(http::json(&*state.console.overview.get(overview::get(state)).await));
        }
        _ => {}
    }
    let caller = Caller::identify(state, request).await;
    let result = match (method.as_str(), uri.path()) {
        ("GET", "/api/folders") => buckets::folders(&Session::open(state, &caller?, request).await?).await,
        ("DELETE", "/api/folders") => objects::delete_folder(&caller?.connect(state).await?, request).await,
        ("GET", "/api/buckets") => buckets::list(&Session::open(state, &caller?, request).await?).await,
        ("GET" | "PUT" | "POST" | "DELETE", "/api/s3") => {
            return gateway::forward(&Session::open(state, &caller?, request).await?, request).await;
        }
        ("GET", "/api/usage") => return buckets::usage(Session::open(state, &caller?, request).await?, request),
        ("GET", "/api/s3/head") => {
            return gateway::head(&Session::open(state, &caller?, request).await?, request).await;
        }
        ("POST", "/api/rollback") => {
            buckets::roll_back_page(&Session::open(state, &caller?, request).await?, request).await
        }
        ("GET", "/api/webhooks") => buckets::webhooks(&Session::open(state, &caller?, request).await?, request).await,
        ("GET", "/api/links") => downloads::link_defaults(state, &caller?, request).await,
        ("POST", "/api/links") => downloads::create_link(state, &caller?, request).await,
        ("GET", "/api/objects") => objects::list(&caller?.connect(state).await?, request).await,
        ("GET", "/api/object") => objects::describe(&caller?.connect(state).await?, request).await,
        ("PUT", "/api/object") => objects::upload(&caller?.connect(state).await?, request).await,
        ("DELETE", "/api/object") => objects::delete(&caller?.connect(state).await?, request).await,
        ("POST", "/api/downloads") => downloads::issue(state, caller?, request).await,
        ("GET", "/api/keys") => keys::list(state, &caller?).await,
        ("POST", "/api/keys") => keys::add(state, &caller?, request).await,
        ("PUT", "/api/keys") => keys::edit(state, &caller?, request).await,
        ("DELETE", "/api/keys") => keys::revoke(state, &caller?, request).await,
        ("POST", "/api/secrets") => keys::add_secret(state, &caller?, request).await,
        ("DELETE", "/api/secrets") => keys::revoke_old_secret(state, &caller?, request).await,
        _ => Err(Error::new(StatusCode::NOT_FOUND, "not found. This port has /, /metrics, /livez and /readyz")),
    };
    Ok(http::json(&result?))
}
