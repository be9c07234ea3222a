//! The export of the users of `MinIO`, and its translation into keys.

use std::collections::BTreeSet;

use star_core::security::Keyring;
use star_import::iam::{self, Export, Outcome};

use crate::parts;

/// The files of an export, with valid contents.
const FILES: [(&str, &str); 7] = [
    (
        "policies.json",
        r#"{"home":{"Version":"2012-10-17","Statement":[
        {"Effect":"Allow","Action":["s3:GetObject","s3:PutObject"],"Resource":["arn:aws:s3:::home/${aws:username}/*"]},
        {"Effect":"Allow","Action":["s3:ListBucket"],"Resource":["arn:aws:s3:::home"],
        "Condition":{"StringLike":{"s3:prefix":["","${aws:username}/*"]}}}]},
        "guard":{"Statement":[{"Effect":"Deny","Action":["s3:*"],"NotResource":["arn:aws:s3:::h?me*/*"],
        "Condition":{"ForAnyValue:StringNotEquals":{"s3:ExistingObjectTag/a":["b"]},"NotIpAddress":{"aws:SourceIp":["10.0.0.0/8"]}}}]}}"#,
    ),
    ("users.json", r#"{"a@b":{"secretKey":"secret-1","status":"enabled"},"a*b":{"secretKey":"secret-2"}}"#),
    ("groups.json", r#"{"staff":{"status":"enabled","members":["a@b","a*b"]}}"#),
    (
        "svcaccts.json",
        r#"{"app":{"parent":"a@b","secretKey":"secret-3","claims":{},"status":"on","expiration":"2030-01-01T00:00:00Z",
        "sessionPolicy":{"Statement":[{"Effect":"Allow","Action":["s3:List*"],"Resource":["**"]}]}}}"#,
    ),
    ("user_mappings.json", r#"{"a@b":{"policy":"guard,gone"}}"#),
    ("group_mappings.json", r#"{"staff":{"policy":"home"}}"#),
    ("stsuser_mappings.json", "{}"),
];

/// The input is an archive, or each part is one of [`FILES`]. An archive's checksums would stop most mutations.
pub(crate) fn run(input: &[u8]) -> bool {
    let file =
        |name: &str| FILES.iter().zip(parts::split(input)).find(|(file, _)| file.0 == name).map(|it| it.1.to_vec());
    let Ok(export) = Export::from_zip(input).or_else(|_| Export::from_files(|name| Ok(file(name)))) else {
        return false;
    };
    let accounts = export.translate(Some("rootuser"), 1);
    let mut keyring = Keyring::default();
    iam::merge(&mut keyring, &accounts, false, "", 1);
    for key in &keyring.keys {
        assert_eq!(key.check(), Ok(()));
        assert_eq!(key.rights.admin, key.policies.is_empty());
    }
    assert_eq!(keyring.keys.iter().map(|key| &key.name).collect::<BTreeSet<_>>().len(), keyring.keys.len());
    let repeated = iam::merge(&mut keyring, &export.translate(Some("rootuser"), 2), true, "", 2);
    assert!(repeated.iter().all(|outcome| matches!(outcome, Outcome::Unchanged | Outcome::Skipped)));
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let archive = include_bytes!("../../../star/s3/tests/data/minio-iam-info.zip");
    vec![parts::join(FILES.map(|(_, contents)| contents)), archive.to_vec()]
}
