//! Tests of `star backup` and `star restore`: round trips, pipes, symbolic links, interruptions, restored versions, and bounded reads.

use std::{fs, process::Stdio};

use bytes::Bytes;
use star::{BlockingClient, Options, Transport};
use star_core::message::Condition;
use star_test_support::{Cluster, Place, Signal, block_on, run_with_input, signal, star, wait_until};

use crate::client::client_options;

const OBJECTS: usize = 3000;

fn client(place: &Place) -> BlockingClient {
    let options = Options { transport: Transport::Tcp, ..client_options() };
    BlockingClient::connect(&place.addrs, options).expect("a server answers")
}

fn fill(client: &BlockingClient) {
    let keys: Vec<String> = (0..OBJECTS).map(|number| format!("many/{number:04}")).collect();
    for keys in keys.chunks(500) {
        let objects: Vec<(&str, Bytes)> = keys.iter().map(|key| (key.as_str(), Bytes::from(key.clone()))).collect();
        client.set_many(&objects).expect("written");
    }
    for number in 0..5_u8 {
        let value: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8 ^ number).collect();
        client.set(&format!("large/{number}"), value).expect("written");
    }
}

#[test]
fn a_restore_reproduces_the_backed_up_objects() {
    let from = Place::new(3);
    let to = Place::new(1);
    let _servers = from.up(&[]);
    let _others = to.up(&[]);
    fill(&client(&from));
    from.run(&["set", "json", "[1.50]", "--json-value"]).expect(0);
    let written = from.run(&["backup", "all.bak", "--json"]).expect(0).json();
    assert_eq!(written["objects"], OBJECTS + 6, "{written}");
    let file = from.path().join("all.bak");
    let name = file.to_str().expect("UTF-8");
    assert!(from.left_behind().iter().all(|path| !path.to_string_lossy().ends_with(".part")));

    // An invalid backup changes nothing.
    let bytes = fs::read(&file).expect("the file");
    for (cut, why) in
        [(&bytes[..20], "is truncated"), (&bytes[9..], "is not a Star backup"), (b"", "is not a Star backup")]
    {
        let refused = run_with_input(to.path(), &["restore", "-"], cut).expect(1);
        assert!(refused.stderr.contains(why), "{refused:#?}");
    }
    assert_eq!(to.run(&["ls"]).expect(0).stdout, "");

    // One object is already restored, as after an interruption. One differs from the backup.
    to.run(&["set", "many/0007", "many/0007"]).expect(0);
    to.run(&["set", "many/0008", "mine"]).expect(0);
    to.run(&["set", "own", "stays"]).expect(0);
    let left = to.run(&["restore", name]).expect(1);
    assert!(left.stdout.contains("3,004 objects restored, 1 unchanged"), "{left:#?}");
    assert!(left.stderr.contains("\"many/0008\" holds a different object, version 1"), "{left:#?}");
    assert_eq!(to.run(&["get", "many/0008"]).expect(0).stdout, "mine");
    let forced = to.run(&["restore", name, "--overwrite", "--json"]).expect(0).json();
    assert_eq!((&forced["restored"], &forced["unchanged"]), (&1.into(), &(OBJECTS + 5).into()), "{forced}");

    // The clusters now differ only in the key `own`.
    client(&to).delete("own", Condition::Always).expect("deleted");
    to.run(&["restore", name]).expect(0);
    let from = client(&from);
    let to = client(&to);
    let keys = |client: &BlockingClient| {
        let mut keys = Vec::new();
        let mut after = None;
        while let Some(page) =
            Some(client.list("", after.as_deref(), 1000).expect("keys")).filter(|page| !page.keys.is_empty())
        {
            after = page.keys.last().cloned();
            keys.extend(page.keys);
        }
        keys
    };
    assert_eq!(keys(&from).len(), OBJECTS + 6);
    assert_eq!(keys(&from), keys(&to));
    for key in keys(&from) {
        let one = from.get(&key).expect("read").expect("there");
        let other = to.get(&key).expect("read").expect("there");
        assert!(one.value == other.value && one.encoding == other.encoding, "{key}");
    }
}

#[test]
fn a_backup_goes_through_pipes_and_leaves_no_partial_file() {
    let place = Place::new(1);
    let _servers = place.up(&[]);
    fill(&client(&place));
    let part = star(place.path(), &["backup", "-", "--prefix", "many/00"]).output().expect("the program runs");
    assert!(part.status.success(), "{part:?}");
    let restored = run_with_input(place.path(), &["restore", "-"], &part.stdout).expect(0);
    assert!(restored.stdout.contains("0 objects restored, 100 unchanged"), "{restored:#?}");

    // A broken pipe is a failure.
    let mut child = star(place.path(), &["backup", "-"]).spawn().expect("the program runs");
    drop(child.stdout.take());
    assert_eq!(child.wait().expect("the program exits").code(), Some(1));

    fs::write(place.path().join("old.bak"), "as before").expect("a file");
    let before = place.left_behind().len();
    let mut child = star(place.path(), &["backup", "old.bak", "--replace"])
        .stdout(Stdio::null())
        .spawn()
        .expect("the program runs");
    wait_until("the backup has started", || {
        place.left_behind().len() > before || !matches!(child.try_wait(), Ok(None))
    });
    if matches!(child.try_wait(), Ok(None)) {
        signal(child.id(), Signal::INT);
    }
    let code = child.wait().expect("the program exits").code();
    let found = fs::read(place.path().join("old.bak")).expect("the file");
    // On a fast machine the backup may finish before the signal.
    assert!(
        code == Some(130) && found == b"as before" || code == Some(0) && found.starts_with(b"STARBAK4"),
        "{code:?}"
    );
    assert_eq!(place.left_behind().len(), before);
}

#[test]
fn restored_versions_exceed_the_old_ones_and_keep_rising() {
    let from = Place::new(1);
    let to = Place::new(3);
    let _old = from.up(&[]);
    let servers = Cluster::serve(&to);
    let old = client(&from);
    for number in 0..4 {
        old.set("account", vec![number]).expect("written");
    }
    from.run(&["backup", "all.bak"]).expect(0);
    let after_backup = old.set("account", "lost").expect("written");
    let file = from.path().join("all.bak");
    let restore = || to.run(&["restore", file.to_str().expect("UTF-8"), "--json"]).expect(0).json();
    let version = || client(&to).get("account").expect("read").expect("there").version;

    // An equal value with a lower version is written again.
    client(&to).set("account", vec![3]).expect("written");
    assert_eq!(restore()["restored"], 1);
    let restored = version();
    assert!(restored > after_backup);
    assert_eq!((&restore()["unchanged"], version()), (&1.into(), restored));

    client(&to).delete("account", Condition::Always).expect("deleted");
    servers.signal_all(Signal::KILL);
    drop(servers);
    let _servers = Cluster::serve(&to);
    assert!(client(&to).set("account", "new").expect("written") > restored);

    let absurd = Condition::Restore { expected: star_core::Version(0), generation: u32::MAX };
    let refused = client(&to).compare_and_set("other", absurd, "x").expect_err("it could overflow");
    assert!(refused.to_string().contains("BAD_REQUEST"), "{refused}");
}

#[test]
fn a_restored_value_keeps_its_time_and_is_read_in_place() {
    let place = Place::new(1).without_journals();
    let _server = Cluster::serve(&place);
    let client = client(&place);
    client.set("small", "value").expect("written");
    client.set("large", vec![7; 5 << 20]).expect("written");
    let time = |key| client.stat(key).expect("an answer").expect("an object").modified_ms;
    let times = [time("small"), time("large"), None];
    assert!(times[0].is_some() && times[1].is_some());
    place.run(&["backup", "new.bak"]).expect(0);
    // Format 2 has no time for a SET: version, encoding, lengths, key, value, mark, end marker, count, checksum.
    let [one, zero] = [1_u64, 0].map(u64::to_le_bytes);
    let old = [b"STARBAK2", &one[..], b"\0\x03\0\0\0\0\0\0\0", &one, b"oldv\x01", &zero, &one].concat();
    let checksum = xxhash_rust::xxh3::xxh3_64(&old).to_le_bytes();
    fs::write(place.path().join("old.bak"), [&old[..], &checksum].concat()).expect("a file");

    client.delete_prefix("").expect("deleted");
    for (file, objects) in [("new.bak", 2), ("old.bak", 1)] {
        for count in ["restored", "unchanged"] {
            assert_eq!(place.run(&["restore", file, "--json"]).expect(0).json()[count], objects, "{file}");
        }
    }
    let keys = ["small", "large", "old"];
    assert_eq!(keys.map(time), times);
    let store = star_objstore::Reader::open(place.stores().join("test/a")).expect("the server's store");
    // The fast path reads only plain values.
    wait_until("the values are plain", || {
        keys.iter().all(|key| store.try_get(star_core::KeyRef::new(key), |_| Some(())).is_some())
    });
}

#[test]
fn links_stay_links_and_names_for_stdout_get_only_the_data() {
    let place = Place::new(1);
    let _servers = place.up(&[]);
    place.run(&["set", "key", "value"]).expect(0);
    let at = |name: &str| place.path().join(name);
    for (target, link) in [("/proc/self/fd/1", "stdout"), ("target", "latest")] {
        std::os::unix::fs::symlink(target, at(link)).expect("a link");
    }
    place.run(&["backup", "latest"]).expect(0);
    let backup = fs::read(at("target")).expect("the link's target");
    let redirected = |args: &[&str]| {
        let file = fs::File::create(at("redirected")).expect("a file");
        assert!(star(place.path(), args).stdout(file).status().expect("it runs").success());
        fs::read(at("redirected")).expect("the file")
    };
    let piped = star(place.path(), &["backup", "stdout"]).output().expect("it runs").stdout;
    // Each backup has a random id. A restore reports any byte that does not belong to it.
    for bytes in [backup, piped, redirected(&["backup", "stdout"])] {
        let restored = run_with_input(place.path(), &["restore", "-"], &bytes).expect(0);
        assert_eq!(restored.stdout, "0 objects restored, 1 unchanged\n");
    }
    assert_eq!(redirected(&["get", "key", "-o", "stdout"]), b"value");
    place.run(&["get", "key", "-o", "latest"]).expect(0);
    assert_eq!(fs::read(at("target")).expect("the link's target"), b"value");
    assert!(at("latest").is_symlink() && at("stdout").is_symlink());
}

#[test]
fn reads_of_many_large_objects_are_bounded_by_bytes() {
    let place = Place::new(1).with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let _servers = place.up(&[]);
    let keys: Vec<String> = (0..16).map(|number| format!("large/{number}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let writer = client(&place);
    for key in &keys {
        writer.set(key, vec![7; 1 << 20]).expect("written");
    }
    for transport in [Transport::Tcp, Transport::Shm] {
        let found = block_on(async {
            let client = star::StarClient::connect(&place.addrs, Options { transport, ..client_options() }).await?;
            client.set("chunked", vec![7; 3 << 20]).await?;
            let refused = client.get_leading(&["chunked"]).await.map(|found| found.len());
            assert!(refused.is_err_and(|error| error.has_code(star::ErrorCode::TooLarge)), "{transport:?}");
            client.get_leading(&keys).await
        });
        assert!((1..=4).contains(&found.expect("read").iter().flatten().count()), "{transport:?}");
    }
}
