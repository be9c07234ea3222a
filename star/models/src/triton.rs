//! An inference server: Triton, or another that speaks the `/v2` protocol over HTTP.

use std::{thread, time::Duration};

use bytes::Bytes;
use serde_json::Value;
use star_core::bounded::json;
use tokio::sync::oneshot;

use crate::ModelError;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// For a poll, which is repeated. Other requests need more time, because Triton may queue any of them behind a load.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// For an inference.
pub(crate) const INFER_WITHIN: Duration = Duration::from_mins(10);
/// For a load. Large models take minutes.
pub(crate) const LOAD_WITHIN: Duration = Duration::from_mins(30);
/// Says how long the JSON part of a body is, before tensors in binary form.
pub(crate) const JSON_LENGTH: &str = "inference-header-content-length";

/// The limits of a response: to an inference, and to any other request.
const OUTPUTS_BYTES_MAX: u64 = 4 << 30;
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;

/// An inference server at an address. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Triton {
    addr: String,
    agent: ureq::Agent,
}

#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// The length of its JSON part, if tensors follow.
    pub(crate) json_bytes: Option<usize>,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    /// Returns the body as JSON, or `null` if it is invalid or has too many values.
    pub(crate) fn json(&self) -> Value {
        json::parse(&self.body, json::DOCUMENT_VALUES_MAX).unwrap_or_default()
    }

    /// The server's words about what is wrong.
    pub(crate) fn error(&self) -> String {
        let json: Value = self.json();
        let text =
            json["error"].as_str().map_or_else(|| String::from_utf8_lossy(&self.body).into_owned(), str::to_owned);
        match text.trim().trim_end_matches(';').trim_end() {
            "" => format!("HTTP status {}", self.status),
            text => text.to_owned(),
        }
    }
}

impl Triton {
    /// The server at this `host:port`, its port for HTTP. Does not connect yet.
    pub fn new(addr: &str) -> Self {
        let addr = addr.strip_prefix("http://").unwrap_or(addr).trim_end_matches('/').to_owned();
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_connect(Some(CONNECT_WITHIN))
            // A proxy of the environment is for the world outside.
            .proxy(None)
            // A server that was restarted does not know old connections.
            .max_idle_connections(0)
            .build();
        Self { addr, agent: config.into() }
    }

    /// Where it is.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Asks with GET.
    pub(crate) async fn get(&self, path: &str, within: Duration) -> Result<Answer, ModelError> {
        self.ask(path, None, None, within).await
    }

    /// Asks with POST if there is a body. `json_bytes` is the length of its JSON part if tensors follow.
    pub(crate) async fn ask(
        &self,
        path: &str,
        body: Option<Bytes>,
        json_bytes: Option<usize>,
        within: Duration,
    ) -> Result<Answer, ModelError> {
        let url = format!("http://{}{path}", self.addr);
        let (agent, (tell, told)) = (self.agent.clone(), oneshot::channel());
        // A thread of its own, and not one of the runtime: whoever gives up need not wait for it.
        thread::spawn(move || tell.send(exchange(&agent, &url, body.as_deref(), json_bytes, within)));
        let answer = told.await.unwrap_or_else(|_| Err(ureq::Error::ConnectionFailed));
        answer.map_err(|error| ModelError::NoServer { addr: self.addr.clone(), why: error.to_string() })
    }
}

fn exchange(
    agent: &ureq::Agent,
    url: &str,
    body: Option<&[u8]>,
    json_bytes: Option<usize>,
    within: Duration,
) -> Result<Answer, ureq::Error> {
    let mut response = match body {
        None => agent.get(url).config().timeout_global(Some(within)).build().call()?,
        Some(body) => {
            let mut request = agent.post(url).config().timeout_global(Some(within)).build();
            request = match json_bytes {
                Some(bytes) => {
                    request.header(JSON_LENGTH, bytes.to_string()).header("content-type", "application/octet-stream")
                }
                None => request.header("content-type", "application/json"),
            };
            request.send(body)?
        }
    };
    let json_bytes = response.headers().get(JSON_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let bytes_max = if url.ends_with("/infer") { OUTPUTS_BYTES_MAX } else { DOCUMENT_BYTES_MAX };
    let body = response.body_mut().with_config().limit(bytes_max).read_to_vec()?;
    Ok(Answer { status: response.status().as_u16(), json_bytes, body })
}
