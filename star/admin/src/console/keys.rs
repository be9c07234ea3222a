//! Lists, adds and revokes client keys for the holder of an admin key, with the code of `star keys`.

use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use star_core::security::{KeyRecord, Keyring, Rights};

use super::{Caller, Error, Request, State};

#[derive(Deserialize)]
struct NewKey {
    name: String,
    rights: Rights,
}

/// Returns `null` if this process has no key folder.
pub(super) async fn list(state: &State, caller: &Caller) -> Result<Value, Error> {
    if !state.options.config.key_folder().exists() {
        return Ok(Value::Null);
    }
    let mut keyring = authorize(state, caller).await?;
    keyring.keys.sort_by(|one, other| one.name.cmp(&other.name));
    let public =
        |key: &KeyRecord| json!({"name": key.name, "id": key.id, "rights": key.rights, "created_ms": key.created_ms});
    Ok(
        json!({"keys": keyring.keys.iter().map(public).collect::<Value>(), "is_required": keyring.is_required == Some(true)}),
    )
}

/// Returns the new key's file.
pub(super) async fn add(state: &State, caller: &Caller, request: &mut Request) -> Result<Value, Error> {
    // The body comes first, because the caller's key may be revoked while it arrives.
    let NewKey { name, rights } = request.json().await?;
    authorize(state, caller).await?;
    if rights == Rights::default() {
        return Err(Error::bad_request("a key without rights is of no use. Give it at least one prefix"));
    }
    let key = KeyRecord::generate(&name, rights).map_err(|error| Error::bad_request(error.to_string()))?;
    Ok(json!(state.options.program.add_key(&key).await?))
}

pub(super) async fn revoke(state: &State, caller: &Caller, request: &Request) -> Result<Value, Error> {
    authorize(state, caller).await?;
    state.options.program.revoke_key(&request.required("id")?).await?;
    Ok(Value::Null)
}

async fn authorize(state: &State, caller: &Caller) -> Result<Keyring, Error> {
    // The servers count and log a wrong key.
    caller.connect(state).await?;
    let keyring = state.options.program.keyring().await?;
    let is_admin = match caller {
        Caller::Anonymous => false,
        Caller::Key(login) => login.find_in(&keyring).ok_or_else(Error::wrong_key)?.rights.admin,
        Caller::GatewayAdmin => true,
    };
    let why = "only an admin key may see and change the keys. `star keys add NAME --admin` creates one";
    is_admin.then_some(keyring).ok_or(Error::new(StatusCode::FORBIDDEN, why))
}
