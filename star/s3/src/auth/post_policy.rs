//! The signed policy of a POST form, which says what the form's fields may be.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use ring::hmac;
use serde::Deserialize;
use serde_json::Value;

use super::{Identity, Keys, TOKEN_HEADER, check_signature, v2, v4};
use crate::{
    error::{Code, Result, S3Error, ensure},
    http::text::{hex, parse_iso_time},
};

/// A form's fields, with names in lower case.
pub(crate) type Fields = BTreeMap<String, String>;

#[derive(Deserialize)]
struct Policy {
    expiration: String,
    conditions: Vec<Value>,
}

fn invalid(why: impl std::fmt::Display) -> S3Error {
    Code::InvalidPolicyDocument.because(format!("the form's policy is not valid: {why}"))
}

/// Verifies a form's signature and policy. Returns its signer, and the sizes that its file may have. Without a policy, it is anonymous.
pub(crate) fn verify(fields: &Fields, keys: &Keys, now_ms: u64) -> Result<(Identity, RangeInclusive<u64>)> {
    let field = |name: &str| {
        fields.get(name).ok_or_else(|| Code::InvalidArgument.because(format!("the form lacks the field {name}")))
    };
    let Some(policy) = fields.get("policy") else { return Ok((Identity::default(), 0..=u64::MAX)) };
    let signer = |id: &str| keys.signer(id, fields.get(TOKEN_HEADER).map(String::as_str), now_ms);
    let (key, ()) = if let Some(credential) = fields.get("x-amz-credential") {
        ensure!(
            field("x-amz-algorithm")? == v4::ALGORITHM,
            InvalidArgument,
            "x-amz-algorithm must be {}",
            v4::ALGORITHM
        );
        let (id, scope) = v4::parse_credential(credential, field("x-amz-date")?, false)?;
        let key = signer(id)?;
        let signature = field("x-amz-signature")?;
        keys.verify(key, now_ms, |key| {
            check_signature(&hex(&hmac::sign(&key.signing_key(scope), policy.as_bytes())), signature)
        })?
    } else {
        let key = signer(field("awsaccesskeyid")?)?;
        let signature = field("signature")?;
        keys.verify(key, now_ms, |key| check_signature(&v2::sign(key, policy), signature))?
    };
    let document = STANDARD.decode(policy.replace(['\r', '\n'], "")).map_err(invalid)?;
    Ok((Identity { key: Some(key), chain: None }, check(&document, fields, now_ms)?))
}

/// Checks that the fields meet all conditions, and that each field has one.
pub(crate) fn check(document: &[u8], fields: &Fields, now_ms: u64) -> Result<RangeInclusive<u64>> {
    let policy: Policy = serde_json::from_slice(document).map_err(invalid)?;
    let expires_ms = parse_iso_time(&policy.expiration).ok_or_else(|| invalid("the expiration is not in ISO 8601"))?;
    ensure!(now_ms < expires_ms, AccessDenied, "the form's policy has expired");

    let mut sizes = 0..=u64::MAX;
    let mut covered = BTreeSet::from(["policy", "signature", "x-amz-signature", "awsaccesskeyid"].map(str::to_owned));
    let mut compare = |name: &str, expected: &Value, is_prefix: bool| {
        let name = name.to_ascii_lowercase();
        let expected = expected.as_str().map_or_else(|| expected.to_string(), str::to_owned);
        let value = fields.get(&name).map_or("", String::as_str);
        let holds = match name.as_str() {
            _ if !is_prefix => value == expected,
            // Browsers use the last type of a list.
            "content-type" => value.split(',').all(|one| one.trim().starts_with(&expected)),
            _ => value.starts_with(&expected),
        };
        ensure!(holds, AccessDenied, "the field {name:?} does not meet the form's policy");
        covered.insert(name);
        Ok(())
    };
    for condition in &policy.conditions {
        if let Some(pairs) = condition.as_object().filter(|pairs| !pairs.is_empty()) {
            pairs.iter().try_for_each(|(name, expected)| compare(name, expected, false))?;
            continue;
        }
        let Some([Value::String(operator), first, second]) = condition.as_array().map(Vec::as_slice) else {
            return Err(invalid(condition));
        };
        let size =
            |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok()).ok_or_else(|| invalid(condition));
        match (operator.to_ascii_lowercase().as_str(), first.as_str().and_then(|name| name.strip_prefix('$'))) {
            ("eq", Some(name)) => compare(name, second, false)?,
            ("starts-with", Some(name)) => compare(name, second, true)?,
            ("content-length-range", _) => sizes = size(first)?.max(*sizes.start())..=size(second)?.min(*sizes.end()),
            _ => return Err(invalid(condition)),
        }
    }
    for name in fields.keys().filter(|name| !name.starts_with("x-ignore-") && !name.starts_with("x-amz-checksum-")) {
        ensure!(covered.contains(name), AccessDenied, "the form's policy has no condition for the field {name:?}");
    }
    Ok(sizes)
}
