//! Adds and changes client keys. It validates them, and refuses what a running server or gateway of an earlier release cannot enforce.

use std::collections::BTreeMap;

use star_control::plane::VALUE_BYTES_MAX;
use star_core::security::{KeyRecord, Keyring};

use super::{admin::Admin, denies, probe::Probe};
use crate::{
    commands::s3::{SingleSite, deny_rules::RULES_BYTES_MAX},
    error::CliError,
    output,
};

/// The limit for the JSON of all keys. The document is in base64, and also needs space for the deny rules, probes and its header.
const KEYS_BYTES_MAX: usize = VALUE_BYTES_MAX / 4 * 3 - RULES_BYTES_MAX - 4096;

const REFUSED: &str = "cannot change a key, or give it an expiry, a second secret or a policy";

/// What all servers and gateways must support before a change is written. Each includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Requirement {
    Nothing,
    /// Rights by action and deny rules, of release 0.2.0.
    Rules,
    /// Changes of existing keys, expiry, second secrets and policies.
    KeyChanges,
}

impl Requirement {
    fn of(before: &Keyring, after: &Keyring) -> Self {
        let of_key = |(old, key): (Option<&KeyRecord>, &KeyRecord)| {
            if old.is_some() || key.needs_format_3() {
                Self::KeyChanges
            } else if key.rights.has_single_actions() {
                Self::Rules
            } else {
                Self::Nothing
            }
        };
        let has_new_rules = !after.deny_rules.is_empty() && after.deny_rules != before.deny_rules;
        let of_rules = if has_new_rules { Self::Rules } else { Self::Nothing };
        changed_keys(before, after).into_iter().map(of_key).fold(of_rules, Ord::max)
    }
}

impl Admin<'_> {
    /// Adds or changes keys with one write, and waits until the servers enforce it. `change` may run several times, also on its own result.
    pub(crate) async fn change_keys(
        &self,
        change: impl FnMut(&mut Keyring) -> Result<(), CliError>,
    ) -> Result<Keyring, CliError> {
        self.write_change(true, change).await
    }

    /// Adds the first keys of a new cluster, as [`Self::change_keys`] does, but without a search for gateways of 0.2.0.
    ///
    /// No client key is in use at such a gateway. The writes of a failed search would look like a revocation to the next attempt.
    pub(crate) async fn add_first_keys(
        &self,
        add: impl FnMut(&mut Keyring) -> Result<(), CliError>,
    ) -> Result<Keyring, CliError> {
        self.write_change(false, add).await
    }

    async fn write_change(
        &self,
        may_probe: bool,
        mut change: impl FnMut(&mut Keyring) -> Result<(), CliError>,
    ) -> Result<Keyring, CliError> {
        let before = self.read().await?.1;
        let mut planned = before.clone();
        change(&mut planned)?;
        Box::pin(self.check_change(&before, &planned)).await?;
        let checked = Requirement::of(&before, &planned);

        let mut probe = Probe::default();
        let write = async {
            // A gateway of 0.2.0 serves no key from a document of format 3, so none is in use.
            if may_probe && checked == Requirement::KeyChanges && !before.needs_format_3() {
                probe.run(self).await.map_err(|error| error.context(REFUSED))?;
            }
            let apply = |keyring: &mut Keyring| {
                let current = keyring.clone();
                change(keyring)?;
                validate(&current, keyring)?;
                let required = Requirement::of(&current, keyring);
                if required > checked {
                    return Err(CliError::new("another command has just changed the keys")
                        .hint("nothing was changed. Try again"));
                }
                // After a lost response, `current` has the change, and has lost the probe with it.
                if required == Requirement::KeyChanges {
                    probe.check(&current).map_err(|error| error.context(REFUSED))?;
                }
                probe.remove_from(keyring);
                Ok(())
            };
            self.update(apply).await
        };
        let result = Box::pin(write).await;
        if result.is_err() {
            Box::pin(probe.clean_up(self)).await;
        }
        result
    }

    /// Checks a change as [`Self::change_keys`] does, but writes nothing. So it cannot find gateways of 0.2.0.
    pub(crate) async fn check_change(&self, before: &Keyring, after: &Keyring) -> Result<(), CliError> {
        validate(before, after)?;
        let requirement = Requirement::of(before, after);
        if requirement == Requirement::KeyChanges {
            let older = self.servers_without_key_changes().await?;
            if !older.is_empty() {
                let error = CliError::new(format!("these servers have an earlier release: {}", older.join(", ")));
                let hint = "nothing was changed. Upgrade and start them, or remove them with `star server remove`";
                return Err(error.context(REFUSED).hint(hint));
            }
        }
        for (old, key) in changed_keys(before, after) {
            if key.rights.admin && old.is_some_and(|old| !old.rights.admin) {
                Box::pin(denies::check_new_admin(self, before, key)).await?;
            }
        }
        Ok(())
    }
}

/// Returns the keys that are new or changed, each after its earlier form.
///
/// It omits those that have only lost their old secret or their expiry. That is the way back to an earlier release, so it is never refused.
fn changed_keys<'a>(before: &'a Keyring, after: &'a Keyring) -> Vec<(Option<&'a KeyRecord>, &'a KeyRecord)> {
    let is_changed = |old: &KeyRecord, key: &KeyRecord| {
        let mut old = old.clone();
        old.expires_ms = key.expires_ms.and(old.expires_ms);
        old.old_secret = old.old_secret.filter(|_| key.old_secret.is_some());
        old != *key
    };
    let by_id: BTreeMap<_, _> = before.keys.iter().map(|key| (&key.id, key)).collect();
    let pairs = after.keys.iter().map(|key| (by_id.get(&key.id).copied(), key));
    pairs.filter(|(old, key)| old.is_none_or(|old| is_changed(old, key))).collect()
}

fn validate(before: &Keyring, after: &Keyring) -> Result<(), CliError> {
    let changed = changed_keys(before, after);
    for (old, key) in &changed {
        let KeyRecord { name, id, .. } = key;
        let invalid = |why: String| CliError::usage(format!("the key {name:?} is invalid: {why}"));
        key.check().map_err(|error| invalid(error.to_string()))?;
        for policy in &key.policies {
            star_s3::key_policy::normalize(policy).map_err(|error| invalid(output::printable(error.message())))?;
        }
        if after.keys.iter().filter(|other| other.name == *name || other.id == *id).count() > 1 {
            return Err(CliError::new(format!("another key has the name {name:?} or the id {id} already")));
        }
        // The restore of a site expects this key as a start creates it.
        if old.is_some_and(|old| old.name == SingleSite::KEY_NAME) {
            return Err(CliError::new(format!("the key {name:?} belongs to `star s3 --single`, and cannot change"))
                .hint("revoke it, and the next start adds a new one"));
        }
    }
    let bytes = serde_json::to_vec(&after.keys)?.len();
    if bytes > KEYS_BYTES_MAX && bytes > serde_json::to_vec(&before.keys)?.len() {
        let why = format!("the client keys would take {bytes} bytes, and the limit is {KEYS_BYTES_MAX}");
        return Err(CliError::new(why).hint("nothing was changed. Revoke unused keys, or shorten their policies"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use star_core::security::{ClusterSecret, DenyRule, Rights, Selection};

    use super::*;

    fn keyring(keys: &[KeyRecord]) -> Keyring {
        let mut keyring = Keyring::default();
        keyring.keys = keys.to_vec();
        keyring
    }

    fn key(name: &str, change: impl FnOnce(&mut KeyRecord)) -> KeyRecord {
        let mut key = KeyRecord::generate(name, Rights::default()).unwrap();
        change(&mut key);
        key
    }

    #[test]
    fn only_removals_and_plain_new_keys_work_beside_earlier_releases() {
        let before = keyring(&[key("app", |key| {
            key.expires_ms = Some(1);
            key.add_secret(None, None, 0).unwrap();
        })]);
        let required = |change: fn(&mut Vec<KeyRecord>)| {
            let mut after = before.clone();
            change(&mut after.keys);
            Requirement::of(&before, &after)
        };
        assert_eq!(required(Vec::clear), Requirement::Nothing);
        assert_eq!(required(|keys| keys[0].expires_ms = None), Requirement::Nothing);
        assert_eq!(required(|keys| keys[0].old_secret = None), Requirement::Nothing);
        assert_eq!(required(|keys| keys.push(key("new", |_| {}))), Requirement::Nothing);
        assert_eq!(required(|keys| keys.push(key("new", |key| key.rights.add.push("b/".into())))), Requirement::Rules);
        assert_eq!(required(|keys| keys.push(key("new", |key| key.expires_ms = Some(1)))), Requirement::KeyChanges);
        assert_eq!(required(|keys| keys[0].expires_ms = Some(2)), Requirement::KeyChanges);
        assert_eq!(required(|keys| keys[0].rights.read.push("b/".into())), Requirement::KeyChanges);
    }

    #[test]
    fn names_and_ids_are_unique() {
        let first = key("app", |_| {});
        let before = keyring(std::slice::from_ref(&first));
        for second in [key("app", |_| {}), key("other", |key| key.id.clone_from(&first.id))] {
            assert!(validate(&before, &keyring(&[first.clone(), second])).is_err());
        }
    }

    #[test]
    fn the_largest_list_of_keys_leaves_space_for_deny_rules_and_a_larger_one_can_shrink() {
        let numbered = |number: usize| key(&format!("{number:04}"), |key| key.rights.read = vec!["p".repeat(200); 4]);
        let bytes_with_comma = serde_json::to_vec(&numbered(0)).unwrap().len() + 1;
        let mut full = keyring(&(0..=(KEYS_BYTES_MAX - 1) / bytes_with_comma).map(numbered).collect::<Vec<_>>());
        assert!(validate(&Keyring::default(), &full).unwrap_err().message().contains("the limit is"));
        let too_full = keyring(&[&full.keys[..], &[key("last", |_| {})]].concat());
        assert!(validate(&too_full, &full).is_ok());

        full.keys.pop();
        assert!(validate(&Keyring::default(), &full).is_ok());
        full.deny_rules.push(DenyRule::new("b", Selection::Only(Vec::new()), Vec::new(), "p".repeat(RULES_BYTES_MAX)));
        full.probes = vec![u64::MAX; 10];
        assert!(full.encrypt(&ClusterSecret::generate()).len() <= VALUE_BYTES_MAX);
    }
}
