//! Loading and unloading: the files go inside the load request, so Triton needs no directory with models.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::{
    ModelError, Models, Pushed, Triton,
    triton::{ANSWER_WITHIN, LOAD_WITHIN},
};

/// The parameters of the configuration that say what is loaded. Triton does not reload changed files while the configuration
/// stays as it is, so they make it another one.
const VERSION: &str = "star_version";
const PUSH: &str = "star_push";
/// The parameter that tells a model where the store is. Its Python file may read arrays there.
const SERVERS: &str = "star_servers";

/// What makes a Triton load a model. Cheap to clone, for several of them.
#[derive(Clone, Debug)]
pub struct LoadRequest {
    /// The model.
    pub pushed: Pushed,
    body: Bytes,
}

impl LoadRequest {
    /// The request's body, in JSON.
    pub fn body(&self) -> &Bytes {
        &self.body
    }
}

impl Models {
    /// Reads a model for Triton.
    pub async fn load_request(&self, name: &str) -> Result<LoadRequest, ModelError> {
        loop {
            let pushed = self.find(name).await?;
            match self.body(&pushed).await {
                Ok(body) => return Ok(LoadRequest { pushed, body: body.into() }),
                // Its parts go away when a new model is in place: read that one.
                Err(ModelError::Damaged { .. }) if self.find(name).await?.model.push != pushed.model.push => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn body(&self, pushed: &Pushed) -> Result<String, ModelError> {
        let mut config = pushed.model.config.clone();
        let parameters = config.entry("parameters").or_insert_with(|| json!({}));
        if let Some(parameters) = parameters.as_object_mut() {
            parameters.insert(VERSION.to_owned(), json!({"string_value": pushed.version.to_string()}));
            parameters.insert(PUSH.to_owned(), json!({"string_value": pushed.model.push}));
            // A model may name others itself.
            let servers = || json!({"string_value": self.client.addresses().join(",")});
            parameters.entry(SERVERS).or_insert_with(servers);
        }
        let mut body = String::new();
        body += "{\"parameters\":{\"config\":";
        body += &json!(Value::Object(config).to_string()).to_string();
        for (number, file) in pushed.model.files.iter().enumerate() {
            body += ",";
            body += &json!(format!("file:{}", file.path)).to_string();
            body += ":\"";
            STANDARD.encode_string(self.read(pushed, number).await?, &mut body);
            body += "\"";
        }
        body += "}}";
        Ok(body)
    }
}

impl Triton {
    /// Loads a model, in place of the one of this name that is loaded now. Requests are answered all the time: by the old
    /// model, then by the new one. If the new one is refused, the old one stays.
    pub async fn load(&self, request: &LoadRequest) -> Result<(), ModelError> {
        let name = &request.pushed.name;
        let path = format!("/v2/repository/models/{name}/load");
        let answer = self.ask(&path, Some(request.body.clone()), None, LOAD_WITHIN).await?;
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

    pub(crate) fn done(&self, answer: &crate::triton::Answer, what: impl Fn() -> String) -> Result<(), ModelError> {
        if (200..300).contains(&answer.status) {
            return Ok(());
        }
        Err(ModelError::Refused { addr: self.addr().to_owned(), what: what(), why: answer.error() })
    }
}
