//! Gateways that stop between two steps, against a real server.

use star::StarCluster;

use super::{history::Record, *};
use crate::http::conditions::Preconditions;

struct Fixture {
    store: Store,
    bucket: Rc<Bucket>,
    name: Name,
    _cluster: StarCluster,
}

impl Fixture {
    async fn new() -> Self {
        let cluster = StarCluster::start_local(1).await.unwrap();
        let store = Store::new(cluster.connect().await.unwrap());
        store.create_bucket("bucket", None, true).await.unwrap();
        Self {
            bucket: store.bucket("bucket").await.unwrap(),
            store,
            name: Name::new("bucket", "k").unwrap(),
            _cluster: cluster,
        }
    }

    async fn stage(&self, text: &str) -> star_client::Staged {
        let mut writer = self.store.client.writer(self.name.as_str(), WriteOptions::default());
        writer.append(text.as_bytes()).await.unwrap();
        writer.stage().await.unwrap()
    }

    async fn put(&self, text: &str) -> Result<()> {
        self.store.put(&self.name, &self.stage(text).await, &mut Object::default(), Preconditions::default()).await
    }

    async fn delete(&self) {
        self.store.delete(&self.bucket, &self.name, Delete::default()).await.unwrap();
    }

    /// Decides to remove the newest entry, and stops.
    async fn begin_undo(&self) -> (Version, Record) {
        let before = self.store.history(&self.name).await.unwrap();
        let older = before.versions[..before.versions.len() - 1].to_vec();
        self.store.decide_change(&self.name, &before, older).await.unwrap().unwrap()
    }

    async fn native(&self) -> Option<String> {
        let found = self.store.client.get(self.name.as_str()).await.unwrap();
        found.map(|found| String::from_utf8(found.value.to_vec()).unwrap())
    }

    async fn records(&self) -> usize {
        self.store.scan_all(&Records::root("bucket"), "").await.unwrap().len()
    }
}

#[tokio::test]
async fn the_next_request_completes_a_change_and_frees_its_garbage() {
    let fixture = Fixture::new().await;
    fixture.put("one").await.unwrap();
    fixture.put("two").await.unwrap();
    for (current, records) in [(Some("one"), 3), (None, 1)] {
        fixture.begin_undo().await;
        assert_ne!(fixture.native().await.as_deref(), current);
        fixture.store.history(&fixture.name).await.unwrap();
        assert_eq!((fixture.native().await.as_deref(), fixture.records().await), (current, records));
    }
}

#[tokio::test]
async fn a_change_is_completed_after_its_fence_has_expired() {
    let fixture = Fixture::new().await;
    fixture.put("one").await.unwrap();
    fixture.delete().await;
    let fence = fixture.begin_undo().await.1.intent.unwrap().fence.unwrap();
    fixture.store.client.end_fence(fixture.name.as_str(), fence).await.unwrap();
    assert_eq!(fixture.store.history(&fixture.name).await.unwrap().versions.len(), 1);
    assert_eq!(fixture.native().await.as_deref(), Some("one"));
}

#[tokio::test]
async fn only_the_fence_keeps_a_delayed_gateway_from_undoing_a_delete() {
    let fixture = Fixture::new().await;
    fixture.put("one").await.unwrap();
    fixture.delete().await;
    let (revision, mut record) = fixture.begin_undo().await;
    fixture.delete().await;
    fixture.store.complete_change(&fixture.name, revision, record.clone()).await.unwrap();
    assert_eq!(fixture.native().await, None);

    // The planted bug.
    record.intent.as_mut().unwrap().fence = None;
    fixture.store.complete_change(&fixture.name, revision, record).await.unwrap();
    assert_eq!(fixture.native().await.as_deref(), Some("one"));
}

#[tokio::test]
async fn a_write_cancels_a_delete_of_its_bucket_that_has_begun() {
    let fixture = Fixture::new().await;
    let key = Records::Bucket.key("bucket", "");
    let closing = encode(&*fixture.bucket).replace(r#""is_closing":false"#, r#""is_closing":true"#);
    let version = fixture.store.client.set(&key, closing).await.unwrap();
    fixture.put("one").await.unwrap();
    assert!(!fixture.store.delete_version(&key, version).await.unwrap());
}

#[test]
fn the_stored_forms_stay_readable() {
    let bucket = r#"{"created_ms":1,"is_closing":false,"region":null,"versioning":"Enabled","has_object_lock":true,"default_retention":{"mode":"Governance","count":2,"is_in_years":false},"tags":{},"cors":{"name":"A","text":"","children":[]},"lifecycle":null}"#;
    assert_eq!(encode(&decode::<Bucket>("", bucket.as_bytes()).unwrap()), bucket);
    let history = r#"{"versions":[{"id":"null","added_ms":2,"content":{"id":"c.0","etag":"e","size":3,"modified_ms":1},"labels":{"tags":{"a":"b"},"retention":{"mode":"Compliance","until_ms":9},"legal_hold":true}}],"intent":{"expected":0,"fence":340282366920938463463374607431768211455,"garbage":["g.1"]}}"#;
    assert_eq!(encode(&decode::<Record>("", history.as_bytes()).unwrap()), history);
    let meta = r#"{"of":[3,1],"etag":"e","headers":{"expires":"0"},"checksum":{"algorithm":"Crc32","value":"v"},"parts":[[3,1]],"part_checksums":["v"],"version_id":"null","content_id":"c.0"}"#;
    assert_eq!(encode(&decode::<object::Meta>("", meta.as_bytes()).unwrap()), meta);
    let method = r#"["Crc32",true]"#;
    assert_eq!(encode(&decode::<crate::body::checksum::Method>("", method.as_bytes()).unwrap()), method);
}
