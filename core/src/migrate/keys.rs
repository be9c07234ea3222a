//! Converts the client keys of earlier releases when they are decoded. Exports and backup repositories keep old documents indefinitely.
//!
//! | Format | Since | Encrypted part |
//! | --- | --- | --- |
//! | 1 | 0.1.2 | a list of keys |
//! | 2 | 0.2.0 | keys, also with rights by action, and deny rules |
//! | 3 | 0.3.0 | the same, and a key may have an expiry, an old secret or policies |
//! | 4 | 0.4.0 | the same, with the hashes of revoked secrets |
//!
//! Until 0.3.0, a program wrote the lowest format that could hold the keys.

use crate::security::{DenyRule, KeyringContents};

/// Decodes the decrypted part of a document of format 1, 2 or 3. The fields that those lack default to no right and no expiry.
pub(crate) fn decode(format: u32, text: &[u8]) -> Option<KeyringContents> {
    match format {
        1 => Some(KeyringContents { keys: serde_json::from_slice(text).ok()?, ..KeyringContents::default() }),
        2 | 3 => serde_json::from_slice(text).ok(),
        _ => None,
    }
}

/// Removes the rules with which 0.3.0 searched for gateways of 0.2.0. An interrupted command has left one, in format 2 or 3.
///
/// Such a rule has no verbs, so no key gains a right.
pub(crate) fn remove_probes(rules: &mut Vec<DenyRule>) {
    rules.retain(|rule| !(rule.bucket.is_empty() && rule.verbs.is_empty()));
}

#[cfg(test)]
mod tests {
    use crate::security::{
        ClusterSecret, DenyRule, KeyRecord, Keyring, OldSecret, Pattern, Rights, Secret, Selection, Verb,
    };

    /// Returns the secret of the temporary cluster that has written the documents.
    fn secret() -> ClusterSecret {
        ClusterSecret::from_text(include_str!("keys/cluster-secret.txt")).unwrap()
    }

    /// Decodes a document that a released program has written, and checks that it is the same after the next write.
    fn open(document: &str, format: u32) -> Keyring {
        assert!(document.starts_with(&format!("{{\"format\":{format},")));
        let keyring = Keyring::decrypt(document.as_bytes(), &secret()).unwrap();
        let rewritten = keyring.encrypt(&secret());
        assert!(rewritten.starts_with(b"{\"format\":4,"));
        assert_eq!(Keyring::decrypt(&rewritten, &secret()).as_ref(), Ok(&keyring));
        keyring
    }

    fn key(name: &str, id: &str, secret: &str, created_ms: u64, rights: Rights) -> KeyRecord {
        let key = KeyRecord::generate(name, rights).unwrap();
        KeyRecord { id: id.into(), secret: Secret::new(secret), created_ms, ..key }
    }

    fn admin() -> Rights {
        Rights { admin: true, ..Rights::default() }
    }

    fn shop() -> Rights {
        Rights { read: vec!["img/".into()], write: vec!["shop/".into()], ..Rights::default() }
    }

    /// Returns what the documents of 0.2.0 and 0.3.0 have in common.
    fn with_rules(created_ms: [u64; 3]) -> Keyring {
        let by_action =
            Rights { add: vec!["a/".into()], put: vec!["p/".into()], delete: vec!["d/".into()], ..Rights::default() };
        let keys = vec![
            key("root", "ROOT", "root-secret", created_ms[0], admin()),
            key("shop", "SHOP", "shop-secret", created_ms[1], shop()),
            key("backup", "BACKUP", "backup-secret", created_ms[2], by_action),
        ];
        let mut rule = DenyRule::new("shop", Selection::Only(vec!["SHOP".into()]), vec![Verb::Delete], "shop/".into());
        rule.objects = Selection::Only(vec![Pattern::new("shop/*")]);
        Keyring { is_required: Some(true), keys, deny_rules: vec![rule], ..Keyring::default() }
    }

    const CREATED_BY_0_3_0: [u64; 3] = [1_799_129_904_687, 1_799_129_904_882, 1_799_129_905_069];

    #[test]
    fn format_1_of_0_1_2_keeps_its_keys_and_rights() {
        let keys = vec![
            key("root", "STAR2A832AAD0E48141B", "d97f5cb92efe10d7838600f0be855295a28aa801", 1_799_129_889_849, admin()),
            key("shop", "STAR79B58C0EEEBAE51C", "b9803feefad2f36dbf6087b11522bd6699eaa2ab", 1_799_129_889_918, shop()),
        ];
        let expected = Keyring { is_required: Some(true), keys, ..Keyring::default() };
        assert_eq!(open(include_str!("keys/0.1.2.json"), 1), expected);
    }

    #[test]
    fn format_2_of_0_2_0_keeps_its_rights_by_action_and_its_deny_rules() {
        assert_eq!(
            open(include_str!("keys/0.2.0.json"), 2),
            with_rules([1_799_129_894_400, 1_799_129_894_697, 1_799_129_894_950])
        );
    }

    #[test]
    fn format_3_of_0_3_0_keeps_its_expiry_its_old_secret_and_its_policy() {
        let mut expected = with_rules(CREATED_BY_0_3_0);
        let shop = &mut expected.keys[1];
        shop.expires_ms = Some(4_102_444_800_000);
        shop.old_secret = Some(OldSecret::new(Secret::new("shop-secret"), Some(4_070_908_800_000)));
        shop.secret = Secret::new("10993e6d1a2f6a9d8fbf2afe9f3dc856d7ff9f4a");
        let mut viewer = key("viewer", "VIEWER", "viewer-secret", 1_799_129_913_061, Rights::default());
        let policy = r#"{"Statement":[{"Action":"s3:GetObject","Effect":"Allow","Resource":"arn:aws:s3:::shop/*"}],"Version":"2012-10-17"}"#;
        viewer.policies.push(policy.into());
        expected.keys.push(viewer);
        assert_eq!(open(include_str!("keys/0.3.0.json"), 3), expected);
    }

    #[test]
    fn a_probe_of_0_3_0_is_dropped() {
        assert_eq!(open(include_str!("keys/0.3.0-probe.json"), 2), with_rules(CREATED_BY_0_3_0));
    }

    #[test]
    fn format_3_loses_its_probes_and_no_other_rule() {
        let rule = |bucket, verbs| DenyRule::new(bucket, Selection::Except(Vec::new()), verbs, "7".into());
        let kept = vec![rule("b", Vec::new()), rule("", vec![Verb::Read])];
        let stored = Keyring { deny_rules: [&kept[..], &[rule("", Vec::new())]].concat(), ..Keyring::default() };
        assert_eq!(Keyring::decrypt(&stored.encrypt(&secret()), &secret()).unwrap().deny_rules, kept);
    }
}
