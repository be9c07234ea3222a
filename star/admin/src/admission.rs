//! Decides which requests the admin port accepts, and who may read the status and the metrics. The health checks are open to all.

use std::net::IpAddr;

use hyper::{
    StatusCode,
    http::{request::Parts, uri::Authority},
};

use super::{
    Login, State,
    console::access,
    http::{Error, Request},
};

/// How much of the metrics a client gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    /// All of them.
    Complete,
    /// No series that names a bucket.
    WithoutNames,
}

/// Fails unless the client needs no key, or has a valid one.
pub(super) async fn check_status(state: &State, request: &Request) -> Result<(), Error> {
    let has_keys = state.options.config.key_folder().exists() || state.options.s3_key.is_some();
    match access::presented_key(request.header("x-star-key")) {
        _ if request.stranger.is_none() || state.trust.is_open() => Ok(()),
        _ if !has_keys => Err(refusal(request)),
        Some(login) => verify(state, &login).await.map(drop),
        None => Err(Error::sign_in()),
    }
}

/// Opening the port to the network, with `[admin] listen`, lets anyone read the metrics that name no bucket.
pub(super) async fn check_metrics(state: &State, request: &Request) -> Result<Detail, Error> {
    if request.stranger.is_none() || state.trust.is_open() {
        return Ok(Detail::Complete);
    }
    let basic = request.header("authorization").and_then(|value| value.strip_prefix("Basic "));
    // A reverse proxy may pass on its own login, and a cluster that is down cannot verify a key. Neither may end the monitoring.
    let may_read_all = match access::presented_key(basic) {
        Some(login) => verify(state, &login).await.ok(),
        None => None,
    };
    match may_read_all {
        Some(true) => Ok(Detail::Complete),
        Some(false) => Ok(Detail::WithoutNames),
        None if !request.is_port_local => Ok(Detail::WithoutNames),
        None => Err(refusal(request)),
    }
}

/// Returns whether the key may read all objects. Fails if it is not valid.
async fn verify(state: &State, login: &Login) -> Result<bool, Error> {
    if access::gateway_key(state) == Some(login) {
        return Ok(true);
    }
    let keyring = Box::pin(state.console.gateway.keyring(state)).await?;
    login.find_in(&keyring).map(|key| key.rights.may_read("")).ok_or_else(Error::wrong_key)
}

pub(super) fn refusal(request: &Request) -> Error {
    let client = request.stranger.as_ref().map_or_default(ToString::to_string);
    let text = format!(
        "without a key, this port admits only its own Unix user and root, over loopback, and this client {client}. \
         Use an SSH tunnel as that user, or see `star keys`. For Prometheus, set [admin] listen = \"0.0.0.0\""
    );
    Error::new(StatusCode::FORBIDDEN, text)
}

// Refuses requests that another web page makes a browser send: cross-site request forgery, and DNS rebinding.

/// The console sends this with each API request. Another origin could do so only after a preflight request, which is refused.
const API_HEADER: &str = "x-star-console";

/// Fails with status 403 if the request is refused. `hosts` is `[admin] hosts`.
pub(super) fn check_browser(request: &Parts, hosts: &[String]) -> Result<(), Error> {
    let refuse = |why: &str| Err(Error::new(StatusCode::FORBIDDEN, why));
    let header = |name| request.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let path = request.uri.path();
    let host = header("host").unwrap_or_default();
    // Prometheus and load balancers use any DNS name.
    let is_browser =
        header("accept-language").is_some() || header("user-agent").is_some_and(|it| it.starts_with("Mozilla"));
    let is_monitor = matches!(path, "/metrics" | "/livez" | "/readyz") && !is_browser;
    if !is_monitor && !host.parse().is_ok_and(|authority: Authority| is_own(authority.host(), hosts)) {
        return refuse(&format!(
            "the host name {host:?} is not allowed. Use an IP address, or add the name to [admin] hosts"
        ));
    }
    let is_link = path == "/" && header("sec-fetch-dest") == Some("document");
    let is_same_site = is_link || matches!(header("sec-fetch-site"), None | Some("none" | "same-origin"));
    let is_host = |origin: &str| origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(host));
    if !is_same_site || !header("origin").is_none_or(is_host) {
        return refuse("requests from other web pages are refused. A reverse proxy must pass on the Host header");
    }
    if path.starts_with("/api/") && header(API_HEADER).is_none() {
        return refuse("this path is only for the console. Programs use a Star client, or S3");
    }
    Ok(())
}

/// Returns whether no stranger's DNS server decides where this name points.
fn is_own(name: &str, hosts: &[String]) -> bool {
    name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || hosts.iter().map(String::as_str).chain(["localhost"]).any(|host| host.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_check_alone_refuses_a_foreign_request() {
        let api = (API_HEADER, "1");
        let cross_site = ("sec-fetch-site", "cross-site");
        let page = ("sec-fetch-dest", "document");
        for (path, host, headers, is_allowed) in [
            ("/api/objects", "127.0.0.1:9700", &[api, ("origin", "http://127.0.0.1:9700")][..], true),
            ("/api/objects", "Star.Example", &[api, ("origin", "https://star.example")], true),
            ("/api/objects", "[::1]:9700", &[api], true),
            ("/api/objects", "localhost", &[], false),
            ("/api/objects", "localhost:9700", &[api, ("origin", "http://localhost:3000")], false),
            ("/api/objects", "localhost", &[api, ("origin", "null")], false),
            ("/api/objects", "localhost", &[api, ("sec-fetch-site", "same-site")], false),
            ("/api/objects", "other.example", &[api, ("origin", "http://other.example")], false),
            ("/api/objects", "localhost.other.example", &[api], false),
            ("/", "", &[], false),
            ("/", "localhost", &[cross_site, page], true),
            ("/", "localhost", &[cross_site, ("sec-fetch-dest", "iframe")], false),
            ("/download", "localhost", &[cross_site, page], false),
            ("/metrics", "other.example", &[], true),
            ("/metrics", "other.example", &[("accept-language", "en")], false),
            ("/metrics", "other.example", &[("user-agent", "Mozilla/5.0")], false),
            ("/readyz", "localhost", &[cross_site], false),
        ] {
            let request = hyper::Request::get(path).header("host", host);
            let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
            let result = check_browser(&request.body(()).unwrap().into_parts().0, &["star.example".to_owned()]);
            assert_eq!(result.is_ok(), is_allowed, "{path} {host} {headers:?}");
        }
    }
}
