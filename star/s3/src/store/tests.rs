//! Gateways that stop between two steps, in both formats, against a real server.

use star::StarCluster;

use super::{
    history::{Record, index::IndexRecord},
    *,
};
use crate::{
    http::conditions::Preconditions,
    restore::{self, MergeOptions, VersionStatus},
};

const FORMATS: [Format; 2] = [Format::List, Format::Index];

struct Fixture {
    store: Store,
    name: Name,
    _cluster: StarCluster,
}

impl Fixture {
    async fn new(format: Format) -> Self {
        let cluster = StarCluster::start_local(1).await.unwrap();
        let store = Store::new(cluster.connect().await.unwrap());
        store.create_bucket("bucket", None, true, true).await.unwrap();
        assert_eq!(store.bucket("bucket").await.unwrap().format, Format::Index);
        let fixture = Self { store, name: Name::new("bucket", "k").unwrap(), _cluster: cluster };
        fixture.set_format(format).await;
        fixture
    }

    async fn set_format(&self, format: Format) {
        let set = |bucket: &mut Bucket| {
            bucket.format = format;
            Ok(())
        };
        self.store.update_bucket("bucket", set).await.unwrap();
    }

    async fn bucket(&self) -> Rc<Bucket> {
        self.store.bucket("bucket").await.unwrap()
    }

    /// Writes a version with the proposed id, and returns its id.
    async fn put_as(&self, id: Option<&str>, text: &str) -> String {
        let mut writer = self.store.client.writer(self.name.as_str(), WriteOptions::default());
        writer.append(text.as_bytes()).await.unwrap();
        let staged = writer.stage().await.unwrap();
        let mut object = Object::default();
        object.meta.version_id = id.map(str::to_owned);
        self.store.put(&self.name, &staged, &mut object, Preconditions::default()).await.unwrap();
        object.meta.version_id.unwrap()
    }

    async fn put(&self, text: &str) -> String {
        self.put_as(None, text).await
    }

    async fn delete(&self, version_id: Option<&str>) -> Result<Deleted> {
        self.store.delete(&*self.bucket().await, &self.name, Delete { version_id, ..Delete::default() }).await
    }

    /// Decides a change, and stops.
    async fn begin(&self, change: impl Fn(&History<'_>) -> Change) -> (Version, Record) {
        let before = self.store.history(&self.name).await.unwrap();
        before.commit(change(&before), self.bucket().await.format).await.unwrap().unwrap()
    }

    /// Decides to remove the newest entry, and stops.
    async fn begin_undo(&self) -> (Version, Record) {
        self.begin(|before| Change { removed: Vec::from_iter(before.newest().cloned()), ..Change::default() }).await
    }

    async fn complete(&self, revision: Version, record: Record) {
        self.store.complete_change(&self.name, revision, record).await.unwrap();
    }

    /// Returns the entries behind a marker, the newest first.
    async fn entries(&self, marker: Option<&str>) -> Vec<Entry> {
        let history = self.store.history(&self.name).await.unwrap();
        let position = match marker {
            Some(id) => history.position_of_marker(id).await.unwrap(),
            None => Position::MAX,
        };
        history.below(position, 1000).await.unwrap()
    }

    async fn ids(&self, marker: Option<&str>) -> Vec<String> {
        self.entries(marker).await.into_iter().map(|entry| entry.id).collect()
    }

    async fn native(&self) -> Option<String> {
        let found = self.store.client.get(self.name.as_str()).await.unwrap();
        found.map(|found| String::from_utf8(found.value.to_vec()).unwrap())
    }

    async fn records(&self, kind: Records) -> Vec<String> {
        let entries = self.store.scan_all(&kind.key("bucket", ""), "").await.unwrap();
        entries.into_iter().map(|entry| entry.key).collect()
    }
}

fn fence(record: &mut Record) -> &mut Option<star_core::object::RunId> {
    match record {
        Record::List(list) => &mut list.intent.as_mut().unwrap().fence,
        Record::Head(head) => &mut head.intent.as_mut().unwrap().fence,
    }
}

#[tokio::test]
async fn the_next_request_completes_a_change_and_frees_its_garbage() {
    for format in FORMATS {
        let fixture = Fixture::new(format).await;
        fixture.put("one").await;
        fixture.put("two").await;
        for (current, contents) in [(Some("one"), 1), (None, 0)] {
            fixture.begin_undo().await;
            assert_ne!(fixture.native().await.as_deref(), current);
            fixture.store.history(&fixture.name).await.unwrap();
            assert_eq!(fixture.native().await.as_deref(), current);
            assert_eq!(fixture.records(Records::Versions).await.len(), contents);
        }
        assert_eq!(fixture.store.scan_all(&Records::root("bucket"), "").await.unwrap().len(), 1, "{format:?}");
    }
}

#[tokio::test]
async fn a_change_is_completed_after_its_fence_has_expired() {
    for format in FORMATS {
        let fixture = Fixture::new(format).await;
        fixture.put("one").await;
        fixture.delete(None).await.unwrap();
        let ended = fence(&mut fixture.begin_undo().await.1).unwrap();
        fixture.store.client.end_fence(fixture.name.as_str(), ended).await.unwrap();
        assert_eq!(fixture.ids(None).await.len(), 1);
        assert_eq!(fixture.native().await.as_deref(), Some("one"));
    }
}

#[tokio::test]
async fn only_the_fence_keeps_a_delayed_gateway_from_undoing_a_delete() {
    for format in FORMATS {
        let fixture = Fixture::new(format).await;
        fixture.put("one").await;
        fixture.delete(None).await.unwrap();
        let (revision, mut record) = fixture.begin_undo().await;
        fixture.delete(None).await.unwrap();
        fixture.complete(revision, record.clone()).await;
        assert_eq!(fixture.native().await, None);

        // The planted bug.
        *fence(&mut record) = None;
        fixture.complete(revision, record).await;
        assert_eq!(fixture.native().await.as_deref(), Some("one"));
    }
}

#[tokio::test]
async fn only_the_fence_keeps_a_delayed_gateway_from_listing_a_deleted_version() {
    let fixture = Fixture::new(Format::Index).await;
    let oldest = fixture.put("one").await;
    let (revision, mut record) =
        fixture.begin(|before| Change { added: vec![before.next_entry(None)], ..Change::default() }).await;
    let newest = fixture.put("two").await;
    let marker = fixture.ids(None).await.remove(1);
    fixture.delete(Some(&marker)).await.unwrap();
    fixture.complete(revision, record.clone()).await;
    assert_eq!(fixture.ids(None).await, [newest.as_str(), &oldest]);

    // The planted bug.
    *fence(&mut record) = None;
    fixture.complete(revision, record).await;
    assert_eq!(fixture.ids(None).await, [newest, marker, oldest]);
}

#[tokio::test]
async fn a_delayed_delete_spares_a_version_that_a_restore_has_brought_back() {
    for format in FORMATS {
        let fixture = Fixture::new(format).await;
        fixture.put("one").await;
        fixture.put("two").await;
        let saved = fixture.entries(None).await;
        let key = fixture.name.content(saved[0].content_id().unwrap());
        let content = fixture.store.stat(&key).await.unwrap().unwrap();
        let (revision, record) = fixture.begin_undo().await;
        assert_eq!(fixture.ids(None).await.len(), 1);

        fixture.store.client.put(&key, "two", content.options(), Condition::Always).await.unwrap();
        let bucket = fixture.bucket().await;
        let outcomes = fixture
            .store
            .merge_versions(&bucket, &fixture.name, &saved, SavedObject::Version, false, MergeOptions::default())
            .await;
        let statuses: Vec<_> = outcomes.unwrap().0.iter().map(|outcome| outcome.status).collect();
        assert_eq!(statuses, [VersionStatus::Restored, VersionStatus::Unchanged]);
        fixture.complete(revision, record).await;
        assert_eq!(fixture.entries(None).await, saved);
        assert_eq!(fixture.native().await.as_deref(), Some("two"));
        assert_eq!(fixture.records(Records::Versions).await.len(), 2);
    }
}

#[tokio::test]
async fn a_restore_publishes_the_newest_version_after_a_lost_write() {
    for format in FORMATS {
        let fixture = Fixture::new(format).await;
        fixture.put("one").await;
        let outdated = fixture.store.stat(fixture.name.as_str()).await.unwrap().unwrap();
        fixture.put("two").await;
        let saved = fixture.entries(None).await;
        fixture.store.client.put(fixture.name.as_str(), "one", outdated.options(), Condition::Always).await.unwrap();

        let bucket = fixture.bucket().await;
        for status in [VersionStatus::Restored, VersionStatus::Unchanged] {
            let merged = fixture.store.merge_versions(
                &bucket,
                &fixture.name,
                &saved,
                SavedObject::Version,
                false,
                MergeOptions::default(),
            );
            assert_eq!(merged.await.unwrap().0[0].status, status);
            assert_eq!(fixture.entries(None).await, saved);
            assert_eq!(fixture.native().await.as_deref(), Some("two"));
        }
    }
}

#[tokio::test]
async fn foreign_ids_keep_their_order_through_deletes_and_an_interrupted_migration() {
    let fixture = Fixture::new(Format::List).await;
    let long = "x".repeat(1024);
    for id in ["e", "b", "d", &long, "a"] {
        fixture.put_as(Some(id), id).await;
    }
    fixture.delete(Some("d")).await.unwrap();
    assert_eq!(fixture.ids(Some("d")).await, ["b", "e"]);

    fixture.set_format(Format::Index).await;
    fixture.store.history(&fixture.name).await.unwrap().migrate().await.unwrap();
    assert_eq!(fixture.ids(None).await, ["a", &long, "b", "e"]);
    assert_eq!(fixture.records(Records::Index).await.len(), 4);
    assert_eq!(fixture.ids(Some("d")).await, ["b", "e"]);
    fixture.delete(Some(&long)).await.unwrap();
    assert_eq!(fixture.ids(Some(&long)).await, ["b", "e"]);
    let history = fixture.store.history(&fixture.name).await.unwrap();
    assert_eq!(history.find(&long).await.unwrap(), None);
    assert_eq!(history.position_of_marker("unknown").await.unwrap_err().code, Code::InvalidArgument);
}

#[tokio::test]
async fn a_key_does_not_list_the_versions_of_a_key_that_continues_with_the_separator() {
    let mut fixture = Fixture::new(Format::Index).await;
    let ids = [fixture.put("one").await, fixture.put("two").await];
    let short = std::mem::replace(&mut fixture.name, Name::new("bucket", "k\0g").unwrap());
    let other = [fixture.put("three").await, fixture.put("four").await];
    assert_eq!(fixture.ids(None).await, [other[1].as_str(), &other[0]]);
    fixture.name = short;
    assert_eq!(fixture.ids(None).await, [ids[1].as_str(), &ids[0]]);
}

#[tokio::test]
async fn a_version_without_content_blocks_only_the_delete_that_would_make_it_current() {
    for format in FORMATS {
        let fixture = Fixture::new(format).await;
        let lost = fixture.put("one").await;
        fixture.store.client.delete_many(&fixture.records(Records::Versions).await).await.unwrap();
        let newest = fixture.put("two").await;
        assert!(fixture.delete(Some(&newest)).await.unwrap_err().message.contains(&lost));
        assert_eq!(fixture.ids(None).await.len(), 2);
        for id in [lost, newest] {
            fixture.delete(Some(&id)).await.unwrap();
        }
        assert_eq!(fixture.native().await, None);
    }
}

#[tokio::test]
async fn deleting_old_versions_leaves_a_native_object_as_it_is() {
    for format in FORMATS {
        let fixture = Fixture::new(format).await;
        let old = fixture.put("one").await;
        fixture.put("two").await;
        let version = fixture.store.client.set(fixture.name.as_str(), "native").await.unwrap();
        let before = fixture.ids(None).await;
        fixture.delete(Some(&old)).await.unwrap();
        assert_eq!(fixture.store.client.stat(fixture.name.as_str()).await.unwrap().unwrap().version, version);
        fixture.delete(Some(&before[1])).await.unwrap();
        assert_eq!(fixture.ids(None).await, before[..1]);
    }
}

#[tokio::test]
async fn a_write_cancels_a_delete_of_its_bucket_that_has_begun() {
    let fixture = Fixture::new(Format::Index).await;
    let key = Records::Bucket.key("bucket", "");
    let closing = encode(&*fixture.bucket().await).replace(r#""is_closing":false"#, r#""is_closing":true"#);
    let version = fixture.store.client.set(&key, closing).await.unwrap();
    fixture.put("one").await;
    assert!(!fixture.store.delete_version(&key, version).await.unwrap());
}

#[test]
fn every_record_key_names_its_kind_and_object() {
    let name = Name::listed("bucket", "dir/#a\0b/c");
    let keys = [
        (name.alias("0.1"), Records::Aliases),
        (name.first_seen(), Records::FirstSeen),
        (name.history(), Records::Histories),
        (name.index("0.1"), Records::Index),
        (name.removals(), Records::Removals),
        (name.upload("0"), Records::Uploads),
        (name.content("0.1"), Records::Versions),
    ];
    assert!(keys.is_sorted_by_key(|(key, _)| key.clone()));
    for (key, kind) in keys {
        let record = Records::parse(&key).unwrap();
        assert_eq!((record.kind, record.bucket, record.name.as_ref()), (kind, "bucket", Some(&name)));
        let is_saved = matches!(kind, Records::Histories | Records::Index | Records::Removals | Records::Versions);
        for (prefix, is_wanted) in [("", true), ("buck", true), ("bucket/dir/", is_saved), ("bucket/dis", false)] {
            assert_eq!(restore::is_selected(&key, prefix), is_wanted, "{key:?} {prefix}");
            assert_eq!(restore::record_prefixes(prefix).iter().any(|scanned| key.starts_with(scanned)), is_wanted);
        }
    }
}

#[test]
fn the_stored_forms_stay_readable() {
    let bucket = r#"{"created_ms":1,"is_closing":false,"region":null,"versioning":"Enabled","has_object_lock":true,"default_retention":{"mode":"Governance","count":2,"is_in_years":false},"tags":{},"cors":{"name":"A","text":"","children":[]},"lifecycle":null}"#;
    assert_eq!(encode(&decode::<Bucket>("", bucket.as_bytes()).unwrap()), bucket);
    let finalized = bucket.replace("null}", r#"null,"format (upgrade this gateway to 0.2.0 or later)":2}"#);
    assert_eq!(encode(&decode::<Bucket>("", finalized.as_bytes()).unwrap()), finalized);
    let history = r#"{"versions":[{"id":"null","added_ms":2,"content":{"id":"c.0","etag":"e","size":3,"modified_ms":1},"labels":{"tags":{"a":"b"},"retention":{"mode":"Compliance","until_ms":9},"legal_hold":true}}],"intent":{"expected":0,"fence":340282366920938463463374607431768211455,"garbage":["g.1"]}}"#;
    assert_eq!(encode(&decode::<history::list::List>("", history.as_bytes()).unwrap()), history);
    let entry = r#"{"id":"a","position":"000000000000000100000000000000ff","added_ms":2,"content":null}"#;
    let index = format!(r#"{{"format":2,"entry":{entry}}}"#);
    assert_eq!(encode(&decode::<IndexRecord>("", index.as_bytes()).unwrap()), index);
    let head = format!(
        r#"{{"format":2,"count":1,"newest":{entry},"intent":{{"expected":null,"fence":7,"written":[{entry}],"retired":[["b","00000000000000010000000000000001"]],"garbage":[["g",3]]}}}}"#
    );
    assert!(matches!(Record::decode("", head.as_bytes()), Ok(Record::Head(decoded)) if encode(&decoded) == head));
    let newer = Record::decode("", head.replace(r#""format":2"#, r#""format":3"#).as_bytes()).unwrap_err();
    assert!(newer.message.contains("format 3; upgrade this program"), "{newer}");
    assert_eq!(position::hash("null"), 0x37a6_259c_c0c1_dae2_99a7_8664_89df_f0bd);
    let meta = r#"{"of":[3,1],"etag":"e","headers":{"expires":"0"},"checksum":{"algorithm":"Crc32","value":"v"},"parts":[[3,1]],"part_checksums":["v"],"version_id":"null","content_id":"c.0"}"#;
    assert_eq!(encode(&decode::<object::Meta>("", meta.as_bytes()).unwrap()), meta);
    let method = r#"["Crc32",true]"#;
    assert_eq!(encode(&decode::<crate::body::checksum::Method>("", method.as_bytes()).unwrap()), method);
}
