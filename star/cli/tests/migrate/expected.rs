//! The file `expected.json` of a data set: what the release has acknowledged, and the comparison of a cluster with it.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use star::{BlockingClient, CasOutcome, Condition, Encoding, Version, WriteOptions};

use super::steps::Step;

/// The key of a write that a crash may have interrupted.
pub(super) const INTERRUPTED_KEY: &str = "interrupted";

/// The prefix of the keys that steps read, and that the tests therefore do not change.
const FIXED_PREFIX: &str = "fixed/";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Expected {
    /// The address that each server had.
    pub(super) servers: BTreeMap<String, String>,
    /// The servers that each have all objects.
    pub(super) complete: Vec<String>,
    pub(super) gateway: Option<Gateway>,
    /// The commands that fill a new cluster, if the data set is a backup.
    #[serde(default)]
    pub(super) restore: Vec<Step>,
    pub(super) checks_before: Vec<Step>,
    pub(super) changes: Vec<Step>,
    pub(super) checks_after: Vec<Step>,
    /// The steps check the objects of these.
    buckets: Vec<String>,
    #[serde(default)]
    objects: BTreeMap<String, Object>,
    /// The version of each deleted key's delete.
    #[serde(default)]
    deleted: BTreeMap<String, u64>,
    /// The keys whose deadline has passed.
    #[serde(default)]
    expired: Vec<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(super) enum Gateway {
    Cluster,
    Single,
}

/// A value that consists of repetitions of a pattern.
#[derive(Debug, Deserialize)]
pub(super) struct Repeated {
    pattern: Vec<u8>,
    size: usize,
}

impl Repeated {
    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = self.pattern.repeat(self.size.div_ceil(self.pattern.len()));
        bytes.truncate(self.size);
        bytes
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Object {
    version: u64,
    value: Repeated,
    #[serde(default)]
    is_json: bool,
    modified_ms: Option<u64>,
    expires_ms: Option<u64>,
    content_type: Option<String>,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
}

impl Expected {
    /// Panics unless the client finds exactly the expected objects.
    pub(super) fn verify(&self, client: &BlockingClient) {
        let page = client.list("", None, 1000).unwrap();
        assert!(!page.more);
        let is_in_bucket = |key: &str| self.buckets.iter().any(|bucket| key.starts_with(&format!("{bucket}/")));
        let is_free = |key: &String| key == INTERRUPTED_KEY || is_in_bucket(key) || self.expired.contains(key);
        let listed: BTreeSet<&String> = page.keys.iter().filter(|key| !is_free(key)).collect();
        let wanted: BTreeSet<&String> = self.objects.keys().collect();
        assert!(listed == wanted, "missing: {:?}, surplus: {:?}", &wanted - &listed, &listed - &wanted);

        for (key, wanted) in &self.objects {
            let reader = client.reader(key, ..).unwrap().unwrap_or_else(|| panic!("{key:?} is missing"));
            let info = reader.info().clone();
            assert!(reader.read_all().unwrap() == wanted.value.bytes(), "{key:?} has another value");
            assert_eq!(info.version, Version(wanted.version), "{key:?}");
            assert_eq!(info.encoding == Encoding::Json, wanted.is_json, "{key:?}");
            assert_eq!((info.modified_ms, info.expires_ms), (wanted.modified_ms, wanted.expires_ms), "{key:?}");
            assert_eq!(info.attributes.content_type, wanted.content_type, "{key:?}");
            assert_eq!(info.attributes.metadata, wanted.metadata, "{key:?}");
        }
        for key in self.deleted.keys().chain(&self.expired) {
            assert!(client.stat(key).unwrap().is_none(), "{key:?} has returned");
        }
    }

    /// Accepts the versions that a restore has given the objects, and the times of those that had none.
    pub(super) fn adopt_restored(&mut self, client: &BlockingClient) {
        for (key, object) in &mut self.objects {
            let info = client.stat(key).unwrap().unwrap_or_else(|| panic!("{key:?} is not restored"));
            object.version = info.version.0;
            object.modified_ms = object.modified_ms.or(info.modified_ms);
        }
        // A backup has no deletes.
        self.deleted.values_mut().for_each(|version| *version = 0);
    }

    /// Overwrites and deletes some objects, and creates the deleted ones again. Each write must get a higher version.
    pub(super) fn change(&mut self, client: &BlockingClient) {
        for (key, version) in std::mem::take(&mut self.deleted) {
            self.put(client, key, Condition::IfAbsent, version);
        }
        let free = self.objects.iter().filter(|(key, _)| !key.starts_with(FIXED_PREFIX));
        let chosen = free.step_by(5).map(|(key, object)| (key.clone(), object.version));
        for (number, (key, version)) in chosen.collect::<Vec<_>>().into_iter().enumerate() {
            let condition = Condition::IfVersion(Version(version));
            if number % 2 == 0 {
                self.put(client, key, condition, version);
            } else {
                let outcome = client.delete(&key, condition).unwrap().expect("the object exists");
                self.deleted.insert(key.clone(), version_above(outcome, version, &key));
                self.objects.remove(&key);
            }
        }
    }

    fn put(&mut self, client: &BlockingClient, key: String, condition: Condition, earlier: u64) {
        let value = Repeated { pattern: format!("new {earlier} ").into_bytes(), size: 100 + 1500 * (key.len() % 2) };
        let outcome = client.put(&key, value.bytes(), WriteOptions::default(), condition).unwrap();
        let object = Object {
            version: version_above(outcome, earlier, &key),
            value,
            is_json: false,
            modified_ms: client.stat(&key).unwrap().expect("it was written").modified_ms,
            expires_ms: None,
            content_type: None,
            metadata: BTreeMap::new(),
        };
        self.objects.insert(key, object);
    }
}

#[track_caller]
fn version_above(outcome: CasOutcome, earlier: u64, key: &str) -> u64 {
    match outcome {
        CasOutcome::Written(Version(version)) if version > earlier => version,
        _ => panic!("a write of {key:?} after version {earlier} has the outcome {outcome:?}"),
    }
}
