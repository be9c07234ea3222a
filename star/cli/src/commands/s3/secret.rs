//! `star s3 secret`: prints a generated admin key's secret, which the start keeps out of logs.

use std::{fs, path::PathBuf};

use clap::Args;
use serde_json::json;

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
    let path = args.data.clone().map_or_else(default_data, Ok)?.join(GENERATED_KEY);
    let bytes = fs::read(&path).map_err(|error| {
        CliError::new(format!("cannot read {}: {error}", path.display()))
            .hint("run this as the gateway's user, and with its --data. A key from the environment is not stored")
    })?;
    // The parser's error is dropped, because it may quote the secret.
    let key: AdminKey = serde_json::from_slice(&bytes).map_err(|_| {
        CliError::new(format!("{} is damaged", path.display())).hint("`star s3 --single --repair` writes a new key")
    })?;
    let secret = key.secret.expose();
    output::result(global, &json!({"access_key": key.id, "secret_key": secret}), secret)
}
