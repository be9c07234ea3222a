//! Key files, the document of client keys, and the files of the key folder.

use std::fs;

use star_core::security::{Certificates, ClusterSecret, KeyFile, KeyFolder, KeyRecord, Keyring, LastUses, Rights};

use crate::parts;

/// The files of a key folder with its own CA.
const FILES: [&str; 4] = ["ca.crt", "ca.key", "server-name", "cluster.secret"];

fn secret() -> ClusterSecret {
    ClusterSecret::from_text(&"0".repeat(64)).expect("64 digits")
}

/// Decodes a key file, the document of the keys, and that of their last uses.
pub(crate) fn documents(input: &[u8]) -> bool {
    let keyring = Keyring::decrypt(input, &secret());
    if let Ok(keyring) = &keyring {
        assert_eq!(Keyring::claims_required(input), keyring.is_required == Some(true));
        assert_eq!(Keyring::decrypt(&keyring.encrypt(&secret()), &secret()).as_ref(), Ok(keyring));
    }
    keyring.is_ok() | LastUses::decrypt(input, &secret()).is_some() | KeyFile::parse(input).is_ok()
}

pub(crate) fn document_seeds() -> Vec<Vec<u8>> {
    let mut keyring = Keyring { is_required: Some(true), ..Keyring::default() };
    keyring.keys.push(KeyRecord::generate("shop", Rights::default()).expect("a valid name"));
    let file = r#"{"id":"STAR1","secret":"s","addresses":["127.0.0.1:7000"],"server_name":"star.internal","ca":""}"#;
    let mut format_3 = keyring.clone();
    let key = &mut format_3.keys[0];
    key.expires_ms = Some(2);
    key.policies.push(r#"{"Statement":[]}"#.into());
    key.add_secret(None, Some(1), 0).expect("a key with one secret");
    let uses = LastUses::default().encrypt(&secret());
    vec![keyring.encrypt(&secret()), format_3.encrypt(&secret()), uses, file.into()]
}

/// Each part is one of [`FILES`].
pub(crate) fn folder(input: &[u8]) -> bool {
    let directory = tempfile::tempdir().expect("a temporary directory");
    for (name, content) in FILES.iter().zip(parts::split(input)) {
        fs::write(directory.path().join(name), content).expect("the directory is writable");
    }
    KeyFolder::new(directory.path()).read().and_then(|contents| Certificates::new(&contents, &[])).is_ok()
}

pub(crate) fn folder_seeds() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    KeyFolder::new(directory.path()).create("star.internal", None).expect("a new folder");
    vec![parts::join(FILES.map(|name| fs::read(directory.path().join(name)).expect("a file of the folder")))]
}
