//! What can go wrong with a model, and what to do about it.

use std::{io, path::Path};

use star_client::ClientError;

/// Why something was not done with a model.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    /// The cluster did not do it.
    #[error(transparent)]
    Store(#[from] ClientError),
    /// Nobody has pushed a model of this name, or somebody has removed it.
    #[error("there is no model {0:?} in the store")]
    NotPushed(String),
    /// Another push of the model, or its removal, began later. The store holds what that one made of it.
    #[error("a later push or removal of model {0:?} superseded this push: nothing was changed")]
    Overtaken(String),
    /// A part of a file is missing in the store or is not as it was pushed.
    #[error("file {file} of model {model:?} is damaged in the store")]
    Damaged {
        /// The model.
        model: String,
        /// The file's path in the model.
        file: String,
    },
    /// A file, a setting or an input does not fit.
    #[error("{what}")]
    Wrong {
        /// What does not fit.
        what: String,
        /// What to do about it.
        cure: String,
    },
    /// No inference server answers.
    #[error("no inference server answers at {addr}: {why}")]
    NoServer {
        /// Where it was looked for.
        addr: String,
        /// What came instead of an answer.
        why: String,
    },
    /// The inference server said no.
    #[error("the inference server at {addr} refuses to {what}: {why}")]
    Refused {
        /// Its address.
        addr: String,
        /// What it was asked to do, with the name of the model.
        what: String,
        /// Its own words.
        why: String,
    },
}

impl ModelError {
    pub(crate) fn wrong(what: impl Into<String>, cure: impl Into<String>) -> Self {
        Self::Wrong { what: what.into(), cure: cure.into() }
    }

    pub(crate) fn unreadable(path: &Path, error: &io::Error) -> Self {
        Self::wrong(format!("cannot read {}: {error}", path.display()), "give a model directory or an .onnx file")
    }

    /// What to do next, where that is known.
    pub fn cure(&self) -> Option<String> {
        Some(match self {
            Self::Store(_) => return None,
            Self::NotPushed(name) => format!("store it with `star model push {name} PATH`"),
            Self::Overtaken(name) => format!("push {name} again if your copy is the newer one"),
            Self::Damaged { model, .. } => format!("push it again: `star model push {model} PATH`"),
            Self::Wrong { cure, .. } => cure.clone(),
            Self::NoServer { .. } => {
                "start one with `make triton`, or pass the HTTP address of another with --triton HOST:PORT".to_owned()
            }
            Self::Refused { why, .. } => return cure_of(why),
        })
    }
}

/// What helps against what Triton says.
fn cure_of(why: &str) -> Option<String> {
    let between = |begin: &str, end: char| why.split_once(begin).and_then(|(_, rest)| rest.split(end).next());
    if let Some(module) = between("No module named '", '\'') {
        let package = module.split('.').next().unwrap_or(module);
        if package == "starstore" {
            let cure =
                "run `make triton`; for another Triton, install the wheel from `make python` with that Triton's pip";
            return Some(cure.to_owned());
        }
        return Some(format!("install it for the Python that this Triton uses: `bin/pip install {package}` there"));
    }
    if let Some(backend) = between("unable to find backend library for backend '", '\'') {
        let onnx = "This Triton has no such backend. Push the .onnx file itself instead of its directory: \
                    it then runs with the python backend";
        return Some(match backend {
            "onnxruntime" => onnx.to_owned(),
            _ => format!("install the backend {backend:?} in the --backend-directory of this Triton, or use another"),
        });
    }
    // From `starstore`, which says itself what is wrong with an input.
    if ["StarError: input", "StarError: there is no object", "FormatError: "].iter().any(|text| why.contains(text)) {
        return None;
    }
    let known = [
        ("explicit model load", "start Triton with --model-control-mode=explicit"),
        ("max-input-size", "start Triton with a larger --http-max-input-size"),
        ("exceeds the maximum allowed", "start Triton with a larger --http-max-input-size"),
        (
            "failed to poll from model repository",
            "see Triton's own log for the cause; usually config.pbtxt has a setting that this Triton does not support",
        ),
        ("restricted", "this Triton restricts loading models; check its --http-restricted-api option"),
        ("model.py", "the message names a line of model.py: correct it and push the model again"),
    ];
    known.iter().find(|(words, _)| why.contains(words)).map(|(_, cure)| (*cure).to_owned())
}
