//! A minimal S3 client that never retries.

use std::time::Duration;

use star_core::security::KeyRecord;

#[derive(Clone)]
pub(in crate::chaos) struct Http {
    agent: ureq::Agent,
    key: KeyRecord,
    /// The `host:port` of each gateway.
    pub(in crate::chaos) hosts: Vec<String>,
}

pub(in crate::chaos) struct Response {
    pub(in crate::chaos) status: u16,
    pub(super) etag: String,
    pub(super) body: Vec<u8>,
}

impl Http {
    pub(super) fn new(hosts: Vec<String>, key: KeyRecord, timeout: Duration) -> Self {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).max_redirects(0);
        Self { agent: config.timeout_global(Some(timeout)).build().into(), key, hosts }
    }

    pub(in crate::chaos) fn send(
        &self,
        gateway: usize,
        method: &str,
        path: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> Result<Response, ureq::Error> {
        let host = &self.hosts[gateway];
        let signed = star_s3::presign(method, host, path, &self.key.id, self.key.secret.expose());
        let mut request = ureq::http::Request::builder().method(method).uri(format!("http://{host}{signed}"));
        if let Some((name, value)) = header {
            request = request.header(name, value);
        }
        let mut response =
            if method == "PUT" { self.agent.run(request.body(body)?) } else { self.agent.run(request.body(())?) }?;
        let etag = response.headers().get("etag").and_then(|etag| etag.to_str().ok()).unwrap_or_default().to_owned();
        Ok(Response { status: response.status().as_u16(), etag, body: response.body_mut().read_to_vec()? })
    }
}

impl Response {
    /// Returns the beginning of the body.
    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body[..self.body.len().min(300)]).into_owned()
    }
}
