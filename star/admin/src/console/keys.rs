//! Lists, adds, changes and revokes client keys for the holder of an admin key, with the code of `star keys`.

use std::hash::{BuildHasher, RandomState};

use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use star_core::{
    Clock,
    security::{KeyRecord, Keyring, LastUses, Rights, Secret},
};
use star_s3::key_policy;

use super::{Caller, Error, Request, State};

/// Computes a key's version, which a change must name. The hash has a random key, so a version allows no guessing of secrets.
#[derive(Default)]
pub(super) struct Versions(RandomState);

impl Versions {
    fn of(&self, key: &KeyRecord) -> String {
        format!("{:016x}", self.0.hash_one(json!(key).to_string()))
    }
}

/// The fields of a key that its form edits.
#[derive(Deserialize)]
struct Form {
    rights: Rights,
    #[serde(default)]
    policies: Vec<String>,
    expires_ms: Option<u64>,
}

#[derive(Deserialize)]
struct NewKey {
    name: String,
    #[serde(flatten)]
    form: Form,
}

impl Form {
    fn apply_to(self, mut key: KeyRecord) -> Result<KeyRecord, Error> {
        let Self { rights, policies, expires_ms } = self;
        if rights == Rights::default() && policies.is_empty() {
            return Err(Error::bad_request("a key without rights is of no use. Give it a prefix or a policy"));
        }
        if expires_ms != key.expires_ms && has_expired(expires_ms) {
            return Err(Error::bad_request("the expiry is in the past. To end a key now, revoke it"));
        }
        let normalize = |(index, text): (usize, &String)| {
            key_policy::normalize(text)
                .map_err(|error| Error::bad_request(format!("policy {}: {}", index + 1, error.message())))
        };
        key.policies = policies.iter().enumerate().map(normalize).collect::<Result<_, _>>()?;
        // The form sends back the present rights too. One that would be refused today stays, unless it was shown in another spelling.
        let mut kept = key.rights.clone();
        for (prefixes, (_, shown)) in kept.lists_mut().into_iter().zip(key.rights.spelled().by_name()) {
            prefixes.retain(|prefix| shown.contains(prefix));
        }
        key.rights = rights.parse(&kept).map_err(|error| Error::bad_request(error.to_string()))?;
        key.expires_ms = expires_ms;
        key.check().map_err(|error| Error::bad_request(error.to_string()))?;
        Ok(key)
    }
}

fn has_expired(expires_ms: Option<u64>) -> bool {
    expires_ms.is_some_and(|expires_ms| expires_ms <= Clock.unix_ms())
}

/// Returns `null` if this process has no key folder.
pub(super) async fn list(state: &State, caller: &Caller) -> Result<Value, Error> {
    if !state.options.config.key_folder().exists() {
        return Ok(Value::Null);
    }
    let mut keyring = authorize(state, caller).await?;
    let uses = state.options.program.last_uses().await?;
    keyring.keys.sort_by(|one, other| one.name.cmp(&other.name));
    let keys: Value = keyring.keys.iter().map(|key| describe(state, caller, key, &uses)).collect();
    Ok(json!({"keys": keys, "is_required": keyring.is_required == Some(true)}))
}

/// Returns everything about a key except the text of its secrets.
fn describe(state: &State, caller: &Caller, key: &KeyRecord, uses: &LastUses) -> Value {
    let describe_secret = |(secret, expires_ms): (&Secret, Option<u64>)| {
        let is_signed_in = matches!(caller, Caller::Key(login) if login.id == key.id && login.secret == *secret);
        json!({
            "expires_ms": expires_ms,
            "has_expired": has_expired(expires_ms),
            "used_ms": uses.get(&key.id, secret),
            "is_signed_in": is_signed_in,
        })
    };
    let describe_policy = |text: &String| json!({"text": text, "summary": key_policy::describe(text)});
    json!({
        "name": key.name,
        "id": key.id,
        "version": state.console.key_versions.of(key),
        "rights": key.rights.spelled(),
        "policies": key.policies.iter().map(describe_policy).collect::<Value>(),
        "created_ms": key.created_ms,
        "expires_ms": key.expires_ms,
        "secrets": key.secrets().map(describe_secret).collect::<Value>(),
    })
}

/// Returns the new key's file.
pub(super) async fn add(state: &State, caller: &Caller, request: &mut Request) -> Result<Value, Error> {
    // The body comes first, because the caller's key may be revoked while it arrives.
    let NewKey { name, form } = request.json().await?;
    authorize(state, caller).await?;
    let key = KeyRecord::generate(&name, Rights::default()).map_err(|error| Error::bad_request(error.to_string()))?;
    let key = form.apply_to(key)?;
    Ok(json!(state.options.program.add_key(&key).await?))
}

/// Replaces a key's rights, policies and expiry.
pub(super) async fn edit(state: &State, caller: &Caller, request: &mut Request) -> Result<Value, Error> {
    let form: Form = request.json().await?;
    let old = find_unchanged(state, caller, request).await?;
    let new = form.apply_to(old.clone())?;
    replace(state, &old, &new).await?;
    Ok(Value::Null)
}

/// Returns the key's file with its new secret. The present secret works for `old_seconds`, or without that until it is revoked.
pub(super) async fn add_secret(state: &State, caller: &Caller, request: &Request) -> Result<Value, Error> {
    let old = find_unchanged(state, caller, request).await?;
    let seconds = request.parameter("old_seconds").map(|text| text.parse::<u32>()).transpose();
    let seconds = seconds.map_err(|_| Error::bad_request("the old secret's lifetime is not a number"))?;
    let now_ms = Clock.unix_ms();
    let mut new = old.clone();
    new.add_secret(None, seconds.map(|seconds| now_ms + u64::from(seconds) * 1000), now_ms)
        .map_err(|error| Error::bad_request(error.to_string()))?;
    // The file comes first, so that its failure does not leave a secret that the user has not received.
    let file = state.options.program.key_file(&new).await?;
    replace(state, &old, &new).await?;
    Ok(json!(file))
}

pub(super) async fn revoke_old_secret(state: &State, caller: &Caller, request: &Request) -> Result<Value, Error> {
    let old = find_unchanged(state, caller, request).await?;
    let mut new = old.clone();
    new.old_secret = None;
    replace(state, &old, &new).await?;
    Ok(Value::Null)
}

pub(super) async fn revoke(state: &State, caller: &Caller, request: &Request) -> Result<Value, Error> {
    authorize(state, caller).await?;
    state.options.program.revoke_key(&request.required("id")?).await?;
    Ok(Value::Null)
}

/// Authorizes the caller, and returns the key with the request's `id` and `version`.
async fn find_unchanged(state: &State, caller: &Caller, request: &Request) -> Result<KeyRecord, Error> {
    let keyring = authorize(state, caller).await?;
    let id = request.required("id")?;
    let version = request.required("version")?;
    let key = keyring.keys.into_iter().find(|key| key.id == id);
    key.filter(|key| state.console.key_versions.of(key) == version).ok_or_else(changed)
}

async fn replace(state: &State, old: &KeyRecord, new: &KeyRecord) -> Result<(), Error> {
    state.options.program.replace_key(old, new).await?.then_some(()).ok_or_else(changed)
}

fn changed() -> Error {
    Error::new(
        StatusCode::CONFLICT,
        "the key was changed since this page was loaded, or the console has restarted. Nothing was saved. Cancel, check the key, and try again",
    )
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
