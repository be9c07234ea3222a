//! An inference server: Triton, or another that speaks the `/v2` protocol over HTTP.

use std::{thread, time::Duration};

use bytes::Bytes;
use serde_json::Value;
use star_core::bounded::json;
use tokio::sync::oneshot;

use crate::{
    LoadRequest, ModelError,
    infer::{Input, Wanted, all, key_input, outputs, request, tensor, wanted},
    store::PUSH,
    tensor::Tensor,
};

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// For a poll, which is repeated. Other requests need more time, because Triton may queue any of them behind a load.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// For an inference.
const INFER_WITHIN: Duration = Duration::from_mins(10);
/// For a load. Large models take minutes.
const LOAD_WITHIN: Duration = Duration::from_mins(30);
/// Says how long the JSON part of a body is, before tensors in binary form.
const JSON_LENGTH: &str = "inference-header-content-length";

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
    async fn get(&self, path: &str, within: Duration) -> Result<Answer, ModelError> {
        self.ask(path, None, None, within).await
    }

    /// Asks with POST if there is a body. `json_bytes` is the length of its JSON part if tensors follow.
    async fn ask(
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

    /// Loads a model, in place of the one of this name that is loaded now. Requests are answered all the time: by the old
    /// model, then by the new one. If the new one is refused, the old one stays.
    pub async fn load(&self, request: &LoadRequest) -> Result<(), ModelError> {
        let name = &request.pushed.name;
        let path = format!("/v2/repository/models/{name}/load");
        let answer = self.ask(&path, Some(request.body().clone()), None, LOAD_WITHIN).await?;
        self.done(&answer, || format!("load model {name:?}"))
    }

    /// Unloads a model. It is no error if it is not loaded.
    pub async fn unload(&self, name: &str) -> Result<(), ModelError> {
        crate::record::check_name(name)?;
        let path = format!("/v2/repository/models/{name}/unload");
        let answer = self.ask(&path, Some(Bytes::from_static(b"{}")), None, LOAD_WITHIN).await?;
        self.done(&answer, || format!("unload model {name:?}"))
    }

    /// The push that a loaded model is from: `None` if the model is not loaded, an empty one if it is from elsewhere.
    pub async fn loaded(&self, name: &str) -> Result<Option<String>, ModelError> {
        let answer = self.get(&format!("/v2/models/{name}/config"), ANSWER_WITHIN).await?;
        match answer.status {
            400 | 404 => Ok(None),
            _ => {
                self.done(&answer, || format!("show the configuration of model {name:?}"))?;
                let config = answer.json();
                Ok(Some(config["parameters"][PUSH]["string_value"].as_str().unwrap_or_default().to_owned()))
            }
        }
    }

    fn done(&self, answer: &Answer, what: impl Fn() -> String) -> Result<(), ModelError> {
        if (200..300).contains(&answer.status) {
            return Ok(());
        }
        Err(ModelError::Refused { addr: self.addr().to_owned(), what: what(), why: answer.error() })
    }

    /// Whether a model can read this input from the store by itself.
    pub async fn takes_key(&self, model: &str, input: &str) -> Result<bool, ModelError> {
        Ok(key_input(input, &self.inputs_of(model).await?).is_some())
    }

    async fn inputs_of(&self, model: &str) -> Result<Vec<Wanted>, ModelError> {
        crate::record::check_name(model)?;
        let about = self.get(&format!("/v2/models/{model}"), INFER_WITHIN).await?;
        if matches!(about.status, 400 | 404) {
            let cure = format!("load it with `star model load {model}`");
            return Err(ModelError::wrong(format!("model {model:?} is not loaded at {}", self.addr()), cure));
        }
        self.done(&about, || format!("describe model {model:?}"))?;
        Ok(wanted(&about))
    }

    /// Asks a model, and returns its outputs.
    pub async fn infer(&self, model: &str, inputs: &[(String, Input)]) -> Result<Vec<Tensor>, ModelError> {
        let wanted = self.inputs_of(model).await?;
        let tensors = inputs.iter().map(|(name, input)| tensor(model, name, input, &wanted));
        let tensors: Vec<Tensor> = tensors.collect::<Result<_, _>>()?;
        let server = self.get("/v2", INFER_WITHIN).await?.json();
        let extensions = server["extensions"].as_array().into_iter().flatten();
        let takes_binary = extensions.into_iter().any(|name| name == "binary_tensor_data");
        if let Some(tensor) = tensors.iter().find(|tensor| !takes_binary && !tensor.fits_json()) {
            let what = format!("input {:?} is not valid UTF-8, and {} accepts only text", tensor.name, self.addr());
            return Err(ModelError::wrong(what, "encode it as Base64 if the model can decode that"));
        }
        let (body, json_bytes) = request(&tensors, takes_binary);
        let answer =
            self.ask(&format!("/v2/models/{model}/infer"), Some(body.into()), json_bytes, INFER_WITHIN).await?;
        self.done(&answer, || format!("run model {model:?}, which takes {}", all(&wanted)))?;
        outputs(&answer).map_err(|why| ModelError::Refused {
            addr: self.addr().to_owned(),
            what: format!("return the outputs of model {model:?} in a supported format"),
            why,
        })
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
