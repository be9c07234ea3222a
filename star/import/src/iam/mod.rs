//! Translates the users and service accounts of `MinIO` into client keys, for `star keys import-minio`.
//!
//! A key never gets more rights than its account had. Where Star cannot express a statement, an `Allow` shrinks and a `Deny` grows.

mod accounts;
mod actions;
mod conditions;
mod export;
mod merge;
mod policy;
mod resources;
mod statement;
mod variables;

use std::collections::BTreeSet;

use star_core::security::KeyRecord;

pub use self::{
    export::{Export, ExportError},
    merge::{Outcome, disable_ended, merge},
};

/// A user or a service account, with its translation.
#[derive(Clone, Debug)]
pub struct Account {
    /// Its access key.
    pub id: String,
    /// `None` if it cannot become a key. [`merge()`] makes the name unique.
    pub key: Option<KeyRecord>,
    /// Whether `MinIO` permanently refuses it, although it is in the export.
    pub is_refused: bool,
    /// How the key differs from the account.
    pub remarks: Remarks,
}

/// The differences between a key and its account. None contains a secret.
#[derive(Clone, Debug, Default)]
pub struct Remarks {
    /// What Star cannot express.
    pub problems: BTreeSet<String>,
    /// What the operator should know, although nothing needs to be corrected.
    pub warnings: BTreeSet<String>,
}
