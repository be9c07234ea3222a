use serde_json::{Value, json};
use star_core::security::Verb;

use super::{parse::POLICY_BYTES_MAX, *};
use crate::error::{Code, Result};

fn policy(statements: &Value) -> Result<Policy> {
    Policy::parse(&json!({"Version": "2012-10-17", "Statement": statements}).to_string(), Subject::Bucket("b"))
}

/// Returns a statement that makes all objects public, with some fields replaced. `null` removes one.
fn statement(changes: &Value) -> Value {
    let mut fields =
        json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*"});
    fields.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    fields.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    fields
}

fn request(target: &str, headers: &[(&str, &str)]) -> Request {
    let head = headers.iter().fold(hyper::Request::get(target), |head, (name, value)| head.header(*name, *value));
    Request::new(head.body(()).unwrap().into_parts().0, &[]).unwrap()
}

#[test]
fn a_part_that_is_not_enforced_is_refused_by_name() {
    let condition = |operator: &str, key: &str| json!({"Condition": {operator: {key: "x"}}});
    for (changes, code, name) in [
        (condition("IpAddress", "aws:SourceIp"), Code::NotImplemented, "aws:SourceIp"),
        (condition("StringEquals", "aws:PrincipalType"), Code::NotImplemented, "aws:PrincipalType"),
        (condition("ForAnyValue:StringLike", "s3:prefix"), Code::NotImplemented, "ForAnyValue:StringLike"),
        (condition("Bool", "aws:SecureTransport"), Code::MalformedPolicy, "Bool"),
        (json!({"Condition": {"DateLessThan": {}}}), Code::MalformedPolicy, "DateLessThan"),
        (json!({"Action": ["s3:GetObject", "s3:GetObjects"]}), Code::NotImplemented, "s3:GetObjects"),
        (json!({"Action": "s3:PutBucketPolicy"}), Code::NotImplemented, "s3:PutBucketPolicy"),
        (json!({"Action": "s3:ListBucket"}), Code::MalformedPolicy, "no action applies"),
        (json!({"Action": []}), Code::MalformedPolicy, "Action"),
        (json!({"NotAction": "s3:PutObject"}), Code::MalformedPolicy, "NotAction"),
        (json!({"Resource": "arn:aws:s3:::b/${aws:username}/*"}), Code::NotImplemented, "aws:username"),
        (json!({"Resource": "arn:aws:s3:::other/*"}), Code::MalformedPolicy, "other"),
        (json!({"Resource": "b/*"}), Code::MalformedPolicy, "arn:aws:s3:::"),
        (json!({"Principal": {"Service": "logging.s3.amazonaws.com"}}), Code::NotImplemented, "Service"),
        (json!({"Principal": {"AWS": "arn:aws:iam::1:role/r"}}), Code::NotImplemented, "role/r"),
        (json!({"Principal": {"AWS": "arn:aws:iam::*:root"}}), Code::NotImplemented, "root"),
        (json!({"Principal": null, "NotPrincipal": {"AWS": "ID"}}), Code::MalformedPolicy, "NotPrincipal"),
        (json!({"Principal": null}), Code::MalformedPolicy, "Principal"),
        (json!({"Effect": "allow"}), Code::MalformedPolicy, "Effect"),
        (json!({"Conditions": {}}), Code::MalformedPolicy, "Conditions"),
    ] {
        let error = policy(&json!([statement(&json!({})), statement(&changes)])).unwrap_err();
        assert!(error.code == code && error.message.contains(name), "{changes}: {error}");
        assert!(error.message.ends_with("(statement 2)"), "{error}");
    }
    let twice =
        r#"{"Statement": {"Effect": "Deny", "Effect": "Allow", "Principal": "*", "Action": "*", "Resource": "*"}}"#;
    assert!(Policy::parse(twice, Subject::Bucket("b")).unwrap_err().message.contains("\"Effect\" twice"));
    let slow = statement(&json!({"Resource": format!("arn:aws:s3:::b/*{}", "a".repeat(300))}));
    assert!(policy(&json!([slow])).is_ok() && policy(&json!([slow, slow])).is_err());
    assert!(Policy::parse(&"[".repeat(POLICY_BYTES_MAX), Subject::Bucket("b")).is_err());
}

#[test]
fn statements_select_callers_actions_and_resources() {
    let request = request("/b", &[]);
    for (changes, key_id, action, resource, is_allowed) in [
        (json!({}), None, Action::GetObject, "b/k", true),
        (json!({}), Some("ID"), Action::GetObject, "b/k", true),
        (json!({}), None, Action::GetObjectVersion, "b/k", false),
        (json!({"Action": "S3:get*"}), None, Action::GetObjectTagging, "b/k", true),
        (json!({"Action": "s3:*", "Resource": "*"}), None, Action::PutBucketPolicy, "b", false),
        (json!({"Action": null, "NotAction": "s3:Put*"}), None, Action::PutObject, "b/k", false),
        (json!({"Action": null, "NotAction": "s3:Put*"}), None, Action::BypassGovernanceRetention, "b/k", false),
        (json!({"Action": null, "NotAction": "s3:Put*"}), None, Action::DeleteObject, "b/k", true),
        (json!({"Principal": {"AWS": ["ID"]}}), None, Action::GetObject, "b/k", false),
        (json!({"Principal": {"AWS": "arn:aws:iam:::user/ID"}}), Some("ID"), Action::GetObject, "b/k", true),
        (json!({"Principal": {"AWS": "arn:aws:iam::ID:root"}}), Some("ID2"), Action::GetObject, "b/k", false),
        (json!({"Resource": "arn:aws:s3:::b/?/*.png"}), None, Action::GetObject, "b/é/a/b.png", true),
        (json!({"Resource": "arn:aws:s3:::b/${*}"}), None, Action::GetObject, "b/k", false),
        (json!({"Resource": r"arn:aws:s3:::b/\*${$}{"}), None, Action::GetObject, r"b/\k${", true),
        (json!({"Resource": null, "NotResource": "arn:aws:s3:::b/p/*"}), None, Action::GetObject, "b/p/k", false),
    ] {
        let policy = policy(&statement(&changes)).unwrap();
        let attempt = Attempt { key_id, action, resource, request: &request };
        assert_eq!(policy.allows(attempt, false), is_allowed, "{changes} {attempt:?}");
    }
}

#[test]
fn conditions_follow_amazons_rules_for_absent_keys() {
    for (operator, value, referer, holds) in [
        ("StringEquals", "a", Some("a"), true),
        ("StringEquals", "a", Some("A"), false),
        ("StringEquals", "a", None, false),
        ("StringEqualsIfExists", "a", None, true),
        ("StringEqualsIgnoreCase", "a", Some("A"), true),
        ("StringNotEquals", "a", None, true),
        ("StringNotEquals", "a", Some("a"), false),
        ("StringLike", "a*", Some("ab"), true),
        ("StringNotLike", "a*", Some("b"), true),
        ("StringNotLikeIfExists", "a*", Some("ab"), false),
        ("Null", "true", None, true),
        ("Null", "false", None, false),
    ] {
        let policy = policy(&statement(&json!({"Condition": {operator: {"aws:Referer": value}}}))).unwrap();
        let request = request("/b/k", &Vec::from_iter(referer.map(|referer| ("referer", referer))));
        let attempt = Attempt { key_id: None, action: Action::GetObject, resource: "b/k", request: &request };
        assert_eq!(policy.allows(attempt, false), holds, "{operator} {value} {referer:?}");
    }
}

#[test]
fn a_deny_becomes_rules_for_native_clients() {
    let rules = |changes: Value| {
        let mut deny = statement(&changes);
        deny["Effect"] = "Deny".into();
        policy(&deny).unwrap().deny_rules("b", true)
    };
    let forbids = |changes, verb, key: &str| rules(changes).iter().any(|rule| rule.forbids(verb, key));
    let record = format!("{}b/#version/k/1", star_core::object::SYSTEM_PREFIX);
    assert!(forbids(json!({}), Verb::Read, "b/k") && forbids(json!({}), Verb::Read, &record));
    assert!(!forbids(json!({}), Verb::Delete, "b/k") && !forbids(json!({"Resource": "*"}), Verb::Read, "b2/k"));
    assert!(forbids(json!({"Action": "s3:DeleteObject"}), Verb::Overwrite, "b/k"));
    assert!(forbids(json!({"Action": "s3:ListBucket", "Resource": "arn:aws:s3:::b"}), Verb::List, "b/k"));
    assert!(forbids(json!({"Condition": {"StringNotLike": {"aws:Referer": "https://*"}}}), Verb::Read, "b/k"));
    let only_insecure = rules(json!({"Condition": {"Bool": {"aws:SecureTransport": false}}}));
    assert!(matches!(&only_insecure[..], [rule] if rule.verbs.is_empty()));
}

#[test]
fn the_description_tells_uploads_from_reads() {
    let actions =
        ["s3:AbortMultipartUpload", "s3:ListMultipartUploadParts", "s3:PutObject", "s3:ListBucketMultipartUploads"];
    let upload = statement(&json!({"Action": actions, "Resource": ["arn:aws:s3:::b", "arn:aws:s3:::b/in/*"]}));
    assert_eq!(policy(&upload).unwrap().describe_public("b"), ["change b/in/*", "list unfinished uploads"]);
    let limited =
        json!([statement(&json!({})), statement(&json!({"Effect": "Deny", "Resource": "arn:aws:s3:::b/p/*"}))]);
    assert_eq!(policy(&limited).unwrap().describe_public("b"), ["read b/*, unless the policy denies it"]);
}

#[test]
fn a_session_may_allow_actions_of_other_services_but_not_deny_them() {
    let parse = |effect| {
        let statement = json!({"Effect": effect, "Action": "kms:Decrypt", "Resource": "arn:aws:kms:r:1:key/*"});
        Policy::parse(&json!({"Statement": [statement]}).to_string(), Subject::Session)
    };
    assert!(Action::ALL.iter().all(|action| !parse("Allow").unwrap().may_allow(None, *action, false)));
    assert!(parse("Deny").is_err());
    let any_service = json!({"Statement": {"Effect": "Deny", "Action": "s3:*", "Resource": "arn:aws:*:::b/*"}});
    assert!(Policy::parse(&any_service.to_string(), Subject::Session).is_err());
}
