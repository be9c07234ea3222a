//! The web console: its static files, and the private API that they call.

mod access;
mod charts;
mod downloads;
mod folders;
mod keys;
mod objects;
mod overview;

use hyper::StatusCode;

use self::{access::Caller, charts::Charts, downloads::Tickets};
use super::{
    State,
    http::{self, Error, Request, Response},
    snapshot::Cache,
};

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, type and content of each static file.
const ASSETS: [(&str, &str, &str); 11] = [
    ("/", "text/html; charset=utf-8", include_str!("assets/index.html")),
    ("/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("/style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("/api.js", SCRIPT, include_str!("assets/api.js")),
    ("/chart.js", SCRIPT, include_str!("assets/chart.js")),
    ("/dom.js", SCRIPT, include_str!("assets/dom.js")),
    ("/format.js", SCRIPT, include_str!("assets/format.js")),
    ("/keys.js", SCRIPT, include_str!("assets/keys.js")),
    ("/main.js", SCRIPT, include_str!("assets/main.js")),
    ("/objects.js", SCRIPT, include_str!("assets/objects.js")),
    ("/overview.js", SCRIPT, include_str!("assets/overview.js")),
];

#[derive(Default)]
pub(super) struct Console {
    overview: Cache<serde_json::Value>,
    charts: Charts,
    tickets: Tickets,
}

pub(super) async fn route(state: &State, request: &mut Request) -> Result<Response, Error> {
    let method = request.head.method.clone();
    let uri = request.head.uri.clone();
    let caller = Caller::of(state, request);
    let result = match (method.as_str(), uri.path()) {
        ("GET" | "HEAD", path) if let Some((_, kind, text)) = ASSETS.into_iter().find(|asset| asset.0 == path) => {
            return Ok(http::content(kind, text));
        }
        ("GET", "/download") => return downloads::send(state, request).await,
        ("GET", "/api/overview") => return Ok(http::json(&*state.console.overview.get(overview::get(state)).await)),
        ("GET", "/api/folders") => folders::get(state, &caller?).await,
        ("GET", "/api/objects") => objects::list(&caller?.connect(state).await?, request).await,
        ("GET", "/api/object") => objects::describe(&caller?.connect(state).await?, request).await,
        ("PUT", "/api/object") => objects::upload(&caller?.connect(state).await?, request).await,
        ("DELETE", "/api/object") => objects::delete(&caller?.connect(state).await?, request).await,
        ("POST", "/api/downloads") => downloads::issue(state, caller?, request).await,
        ("GET", "/api/keys") => keys::list(state, &caller?).await,
        ("POST", "/api/keys") => keys::add(state, &caller?, request).await,
        ("DELETE", "/api/keys") => keys::revoke(state, &caller?, request).await,
        _ => Err(Error::new(StatusCode::NOT_FOUND, "not found. This port has /, /metrics, /livez and /readyz")),
    };
    Ok(http::json(&result?))
}
