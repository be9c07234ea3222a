//! The file of `star apply`, which describes buckets, their settings, keys and webhooks.
//!
//! [`Site::parse`] reads it, and [`State::read`] reads the cluster. Both hold each setting in one normal form, so [`Plan::new`] can
//! compare them, and [`State::print`] can write a file without a difference.

mod documents;
pub mod fuzzing;
mod parse_bucket;
mod parse_key;
mod plan;
mod plan_bucket;
mod plan_keys;
mod policy;
mod reader;
mod state;
mod webhooks;

use std::{collections::BTreeMap, io};

use toml::de::{DeTable, DeValue};

use self::{parse_bucket::WantedBucket, parse_key::WantedKey, reader::Node, webhooks::WantedWebhook};
pub use self::{
    plan::{Action, Change, Denies, GeneratedKey, Plan, Run},
    state::State,
};

/// The name of the key that `star s3 --single` adds for itself. It is neither printed nor pruned.
pub const SINGLE_KEY: &str = "s3-single";

/// The size limit of the file, and of each file that it names.
pub const FILE_BYTES_MAX: usize = 16 << 20;

/// Enough for 10,000 buckets with rules.
const TOKENS_MAX: usize = 1_000_000;

/// Why a file is invalid, or cannot be applied to a cluster. It never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct FileError {
    /// The line of the cause, from 1.
    pub line: usize,
    /// The cause.
    pub message: String,
}

impl FileError {
    fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line, message: message.into() }
    }
}

type Result<T, E = FileError> = std::result::Result<T, E>;

/// The source of the secrets and policies that a file refers to.
pub trait Inputs {
    /// Reads a file, or fails if it has more than [`FILE_BYTES_MAX`].
    fn file(&self, path: &str) -> io::Result<Vec<u8>>;

    /// Returns an environment variable.
    fn variable(&self, name: &str) -> Option<Vec<u8>>;
}

/// A valid file, with its secrets and policies.
#[derive(Debug)]
pub struct Site {
    buckets: BTreeMap<String, WantedBucket>,
    keys: Vec<WantedKey>,
    webhooks: BTreeMap<String, WantedWebhook>,
}

impl Site {
    /// Parses a file, and checks all that does not depend on a cluster.
    pub fn parse(bytes: &[u8], inputs: &dyn Inputs) -> Result<Self, FileError> {
        let text = star_core::text::decode(bytes).map_err(|error| FileError::new(error.line, error.to_string()))?;
        star_core::bounded::toml::check(&text, TOKENS_MAX)
            .map_err(|why| FileError::new(1, format!("{why}. Split it")))?;
        let line_ends: Vec<_> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let table = DeTable::parse(&text).map_err(|error| {
            let offset = error.span().map_or(text.len(), |span| span.start);
            // The error's own display quotes the line, which may have a secret by mistake.
            FileError::new(reader::line_at(&line_ends, offset), format!("this is not valid TOML: {}", error.message()))
        })?;
        let root = DeValue::Table(table.into_inner());
        let root = Node::root(&root, &line_ends).table(&["buckets", "keys", "webhooks"])?;
        let entries = |name| root.get(name).map_or(Ok(Vec::new()), Node::entries);
        let mut site = Self { buckets: BTreeMap::new(), keys: Vec::new(), webhooks: BTreeMap::new() };
        for node in entries("buckets")? {
            site.buckets.insert(node.name.to_owned(), WantedBucket::parse(node, inputs)?);
        }
        for node in entries("webhooks")? {
            site.webhooks.insert(node.name.to_owned(), WantedWebhook::parse(node, inputs)?);
        }
        let mut names_by_id = BTreeMap::new();
        for node in entries("keys")? {
            let key = WantedKey::parse(node, inputs)?;
            if let Some(other) = names_by_id.insert(key.record.id.clone(), node.name) {
                return Err(node.error(format!("the key {other} has the same id")));
            }
            site.keys.push(key);
        }
        Ok(site)
    }

    /// Returns whether it describes a key.
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns whether it describes this bucket.
    pub fn has_bucket(&self, name: &str) -> bool {
        self.buckets.contains_key(name)
    }

    /// Returns whether it describes nothing.
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty() && self.keys.is_empty() && self.webhooks.is_empty()
    }
}
