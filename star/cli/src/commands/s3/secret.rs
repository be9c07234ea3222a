//! Reads a gateway's generated admin key, for `star s3 secret` and for its revocation.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use serde_json::json;
use star_core::security::{KeyFolder, KeyRecord, Rights};

use super::{AdminKey, args::default_data, single::GENERATED_KEY};
use crate::{
    args::GlobalArgs,
    error::{CliError, CliResult},
    output,
};

#[derive(Debug, Args)]
pub(super) struct SecretArgs {
    /// The gateway's data directory [default: that of `star s3 --single`]
    #[arg(long, env = "STAR_S3_DATA", value_name = "DIR")]
    data: Option<PathBuf>,
}

pub(super) fn run(global: &GlobalArgs, args: &SecretArgs) -> CliResult {
    let key = read(&args.data.clone().map_or_else(default_data, Ok)?.join(GENERATED_KEY))?;
    let secret = key.secret.expose();
    output::result(global, &json!({"access_key": key.id, "secret_key": secret}), secret)
}

/// Returns the generated key and its file, if `folder` is that of `star s3 --single` and it has one.
pub(crate) fn generated_key(folder: &KeyFolder) -> Result<Option<(KeyRecord, PathBuf)>, CliError> {
    let path = folder.path().with_file_name(GENERATED_KEY);
    if !path.exists() {
        return Ok(None);
    }
    let AdminKey { id, secret, .. } = read(&path)?;
    let mut record = KeyRecord::generate("gateway", Rights::default())?;
    record.id = id;
    record.secret = secret;
    Ok(Some((record, path)))
}

fn read(path: &Path) -> Result<AdminKey, CliError> {
    let bytes = fs::read(path).map_err(|error| {
        CliError::new(format!("cannot read {}: {error}", path.display()))
            .hint("run this as the gateway's user, and with its --data. A key from the environment is not stored")
    })?;
    // The parser's error is dropped, because it may quote the secret.
    serde_json::from_slice(&bytes).map_err(|_| {
        CliError::new(format!("{} is damaged", path.display())).hint("`star s3 --single --repair` writes a new key")
    })
}
