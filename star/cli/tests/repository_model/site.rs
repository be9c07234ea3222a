//! A cluster with an S3 gateway, and what its clients see.

use std::{collections::BTreeMap, net::TcpListener};

use star::{Condition, ObjectInfo, StarClient, WriteOptions};
use star_core::{
    object::SYSTEM_PREFIX,
    security::{Rights, Secret},
};
use star_s3::{AccessKey, Gateway, Keys, Settings, presign};
use star_test_support::wait_until;
use tokio::runtime::Handle;
use xxhash_rust::xxh3::xxh3_64;

use crate::client::client_options;

pub(super) const PLAIN: &str = "plain";
pub(super) const VERSIONED: &str = "versioned";
const KEY_ID: &str = "model";
const SECRET: &str = "not a secret";

/// An object's description, and the hash of its value.
pub(super) type Stored = (ObjectInfo, u64);
/// The ids of a key's versions, the newest first, each with the hash of its value. A delete marker has none.
pub(super) type History = Vec<(String, Option<u64>)>;

/// The contents of a cluster, as native and S3 clients read them. No code of backups is involved.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    /// They include the gateway's records.
    pub(super) objects: BTreeMap<String, Stored>,
    pub(super) versions: BTreeMap<String, History>,
}

pub(super) fn is_versioned(key: &str) -> bool {
    key.split_once('/').is_some_and(|(bucket, _)| bucket == VERSIONED)
}

pub(super) struct Site {
    pub(super) addr: String,
    pub(super) client: StarClient,
    runtime: Handle,
    agent: ureq::Agent,
    host: String,
    _gateway: Gateway,
}

/// Returns the text of the first element with this name.
fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let (_, rest) = xml.split_once(&format!("<{name}>")).expect("the element exists");
    rest.split_once('<').expect("the element ends").0
}

impl Site {
    pub(super) fn connect(addr: &str, runtime: &Handle) -> Self {
        let addrs = [addr.to_owned()];
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let rights = Rights { admin: true, ..Rights::default() };
        let keys = Keys::fixed(vec![AccessKey::new(KEY_ID.to_owned(), Secret::new(SECRET), rights)]);
        let settings = Settings { threads: 1, ..Settings::default() };
        Self {
            addr: addr.to_owned(),
            client: runtime.block_on(StarClient::connect(&addrs, client_options())).unwrap(),
            runtime: runtime.clone(),
            agent: ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().into(),
            host,
            _gateway: Gateway::start(listener, &addrs, &client_options(), keys, settings).unwrap(),
        }
    }

    pub(super) fn clear(&self) {
        let client = self.client.clone().following_bucket_rules();
        for prefix in ["", SYSTEM_PREFIX] {
            self.runtime.block_on(client.delete_prefix(prefix)).unwrap();
        }
    }

    pub(super) fn create_buckets(&self) {
        self.s3("PUT", PLAIN, b"");
        self.s3("PUT", VERSIONED, b"");
        let enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        self.s3("PUT", &format!("{VERSIONED}?versioning"), enabled);
    }

    pub(super) fn put(&self, key: &str, value: Vec<u8>, options: WriteOptions) {
        self.runtime.block_on(self.client.put(key, value, options, Condition::Always)).unwrap();
    }

    pub(super) fn delete(&self, key: &str) {
        self.runtime.block_on(self.client.delete(key, Condition::Always)).unwrap();
    }

    /// Sends an S3 request that must succeed, and returns the body of the response.
    pub(super) fn s3(&self, method: &str, path: &str, body: &[u8]) -> Vec<u8> {
        self.try_s3(method, path, body).unwrap_or_else(|| panic!("{method} {path} has found nothing"))
    }

    /// Returns `None` for the status 404.
    pub(super) fn try_s3(&self, method: &str, path: &str, body: &[u8]) -> Option<Vec<u8>> {
        let url = format!("http://{}{}", self.host, presign(method, &self.host, &format!("/{path}"), KEY_ID, SECRET));
        let mut status = 0;
        let mut answer = Vec::new();
        wait_until("the gateway is available", || {
            let response = match method {
                "PUT" => self.agent.put(&url).send(body),
                "DELETE" => self.agent.delete(&url).call(),
                _ => self.agent.get(&url).call(),
            };
            let mut response = response.unwrap();
            status = response.status().as_u16();
            answer = response.body_mut().read_to_vec().unwrap();
            status != 503
        });
        assert!(status < 300 || status == 404, "{method} {path}: {}", String::from_utf8_lossy(&answer));
        (status != 404).then_some(answer)
    }

    pub(super) fn state(&self) -> State {
        State { objects: self.runtime.block_on(self.objects()), versions: self.versions() }
    }

    async fn objects(&self) -> BTreeMap<String, Stored> {
        let mut objects = BTreeMap::new();
        for prefix in ["", SYSTEM_PREFIX] {
            let mut after = None::<String>;
            loop {
                let page = self.client.scan(prefix, "", after.as_deref(), 1000).await.unwrap();
                for entry in page.entries {
                    let object = self.client.get(&entry.key).await.unwrap().expect("a listed object");
                    after = Some(entry.key.clone());
                    objects.insert(entry.key, (entry.object.expect("a description"), xxh3_64(&object.value)));
                }
                if !page.more {
                    break;
                }
            }
        }
        objects
    }

    fn versions(&self) -> BTreeMap<String, History> {
        let mut versions = BTreeMap::<_, History>::new();
        let Some(listing) = self.try_s3("GET", &format!("{VERSIONED}?versions"), b"") else { return versions };
        let listing = String::from_utf8(listing).unwrap().replace("<DeleteMarker>", "<Version>marker");
        assert_eq!(element(&listing, "IsTruncated"), "false");
        for entry in listing.split("<Version>").skip(1) {
            let key = format!("{VERSIONED}/{}", element(entry, "Key"));
            let id = element(entry, "VersionId");
            let read = || xxh3_64(&self.s3("GET", &format!("{key}?versionId={id}"), b""));
            let hash = (!entry.starts_with("marker")).then(read);
            versions.entry(key).or_default().push((id.to_owned(), hash));
        }
        versions
    }
}
