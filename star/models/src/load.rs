//! The request that loads a model. The files go inside it, so Triton needs no directory with models.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::{ModelError, Models, Pushed};

/// The parameters of the configuration that say what is loaded. Triton does not reload changed files while the configuration
/// stays as it is, so they make it another one.
const VERSION: &str = "star_version";
pub(crate) const PUSH: &str = "star_push";
/// The parameter that tells a model where the store is. Its Python file may read arrays there.
const SERVERS: &str = "star_servers";

/// What makes a Triton load a model. Cheap to clone, for several of them.
#[derive(Clone, Debug)]
pub struct LoadRequest {
    /// The model.
    pub pushed: Pushed,
    pub(crate) body: Bytes,
}

impl LoadRequest {
    /// The request's body, in JSON.
    pub fn body(&self) -> &Bytes {
        &self.body
    }
}

pub(crate) async fn body(models: &Models, pushed: &Pushed) -> Result<String, ModelError> {
    let mut config = pushed.model.config.clone();
    let parameters = config.entry("parameters").or_insert_with(|| json!({}));
    if let Some(parameters) = parameters.as_object_mut() {
        parameters.insert(VERSION.to_owned(), json!({"string_value": pushed.version.to_string()}));
        parameters.insert(PUSH.to_owned(), json!({"string_value": pushed.model.push}));
        // A model may name others itself.
        let servers = || json!({"string_value": models.client.addresses().join(",")});
        parameters.entry(SERVERS).or_insert_with(servers);
    }
    let mut body = String::new();
    body += "{\"parameters\":{\"config\":";
    body += &json!(Value::Object(config).to_string()).to_string();
    for (number, file) in pushed.model.files.iter().enumerate() {
        body += ",";
        body += &json!(format!("file:{}", file.path)).to_string();
        body += ":\"";
        STANDARD.encode_string(models.read(pushed, number).await?, &mut body);
        body += "\"";
    }
    body += "}}";
    Ok(body)
}
