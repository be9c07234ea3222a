//! The folders that a listing omits while they are empty: S3 buckets, and the prefixes that the caller may write.

use serde_json::{Value, json};

use super::{Caller, Error, State};

pub(super) async fn get(state: &State, caller: &Caller) -> Result<Value, Error> {
    let client = caller.connect(state).await?;
    let mut writable = Vec::new();
    if let Caller::Key(login) = caller {
        let keyring = state.options.program.keyring().await?;
        writable.extend(keyring.keys.into_iter().filter(|key| key.id == login.id).flat_map(|key| key.rights.write));
    }
    // A key with limited rights may not list the buckets.
    let buckets = Box::pin(star_s3::bucket_names(&client)).await.unwrap_or_default();
    Ok(json!({"buckets": buckets, "writable": writable}))
}
