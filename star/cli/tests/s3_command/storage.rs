//! The two storages of a backup repository: a directory, and a bucket of a real gateway.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    ops::Range,
    os::unix::{ffi::OsStrExt, fs::PermissionsExt},
    path::Path,
    sync::{Arc, Mutex},
    thread,
};

use bytes::Bytes;
use star_backup::repository::storage::{DirectoryStorage, S3Options, S3Storage, Storage, StorageError};
use star_core::{Clock, security::Secret};
use star_s3::remote::Access;
use star_test_support::{Place, block_on, free_addr, run_on_tmpfs, wait_until};

use super::{AWS, DURABLE, Gateway, Key, key, key_in};

fn options(url: &str, [key_id, secret]: Key) -> S3Options {
    S3Options {
        url: url.to_owned(),
        access: Access::with_key(key_id, Secret::new(secret)),
        limit: None,
        is_patient: false,
        on_wait: |_| {},
    }
}

fn open(address: &str, path: &str, key: Key) -> S3Storage {
    S3Storage::new(options(&format!("http://{address}/{path}"), key)).unwrap()
}

fn address_of(gateway: &Gateway) -> String {
    gateway.report()["endpoint"].as_str().unwrap().replace("http://", "")
}

fn names(storage: &dyn Storage, prefix: &str) -> Vec<String> {
    storage.list_all(prefix).unwrap().into_iter().map(|file| file.name).collect()
}

fn pattern(length: usize) -> Bytes {
    (0..=250).collect::<Vec<u8>>().repeat(length / 251).into()
}

#[track_caller]
fn assert_error<T>(result: Result<T, StorageError>, expected: &str) {
    let message = result.err().expect("an error").to_string();
    assert!(message.contains(expected) && !message.contains("hunter2"), "{message}");
}

fn check_contract(storage: &dyn Storage) {
    assert_eq!(storage.list_all("").unwrap(), []);
    assert_eq!(storage.get("keys/a", 0..1).unwrap(), None);
    storage.delete("keys/a").unwrap();

    let large = pattern(3 << 20);
    let all = ["keys/a", "packs/2c/4-3.x", "packs/2c/4-30.x", "packs/2d/<a> &+%2B\"ü", "runs/empty"];
    let contents = [Bytes::from("0123456789"), large.clone(), "b".into(), "c".into(), Bytes::new()];
    // A second write of the same bytes is no error.
    for (name, bytes) in all.iter().zip(&contents).cycle().take(2 * all.len()) {
        storage.put(name, bytes.clone()).unwrap();
    }
    let files = storage.list_all("").unwrap();
    assert_eq!(names(storage, ""), all);
    for (file, bytes) in files.iter().zip(&contents) {
        assert!(file.size == bytes.len() as u64 && file.modified_ms.abs_diff(Clock.unix_ms()) < 600_000, "{file:?}");
        assert!(storage.get(&file.name, 0..256 << 20).unwrap().as_ref() == Some(bytes), "{file:?}");
    }
    for (prefix, expected) in [("pa", 1..4), ("packs/2c/", 1..3), ("packs/2c/4-3.", 1..2), ("packs/00/4", 0..0)] {
        assert_eq!(storage.list_all(prefix).unwrap(), files[expected], "{prefix}");
    }
    let mut visits = 0;
    let mut stop = |_| {
        visits += 1;
        false
    };
    storage.list("", &mut stop).unwrap();
    assert_eq!(visits, 1);

    let read = |name, range: Range<u64>| storage.get(name, range).unwrap();
    for (range, expected) in [(2..5, "234"), (9..u64::MAX, "9"), (10..11, ""), (99..200, ""), (3..3, "")] {
        assert_eq!(read("keys/a", range).unwrap(), expected);
    }
    assert!(read(all[1], 1_000_000..2_500_000) == Some(large.slice(1_000_000..2_500_000)));
    assert_eq!(read("keys/b", 0..0), None);
    // Callers may be inside a runtime.
    assert_eq!(block_on(async { read("keys/a", 0..1) }).unwrap(), "0");

    storage.delete("keys/a").unwrap();
    assert_eq!(read("keys/a", 0..1), None);
    assert_eq!(names(storage, ""), all[1..]);
    wait_until("a new write changes the stamp", || {
        storage.put("keys/a", contents[0].clone()).unwrap();
        storage.list_all("keys/").unwrap()[0].stamp != files[0].stamp
    });
}

#[test]
fn a_directory_keeps_the_contract() {
    let place = Place::empty();
    let root = place.path().join("disk/repo");
    let storage = DirectoryStorage::new(&root);
    assert_error(storage.put("runs/a", "a".into()), "is mounted");
    assert!(!place.path().join("disk").exists());
    fs::create_dir(place.path().join("mount")).unwrap();
    assert_error(DirectoryStorage::new(place.path().join("mount")).put("runs/a", "a".into()), "is mounted");

    check_contract(&storage);
    let mode = |name| fs::metadata(root.join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["", "packs/2c", "keys/a", "runs/empty"].map(mode), [0o700, 0o700, 0o600, 0o600]);
    assert_error(storage.put("keys/../../a", "a".into()), "no name of a file");
    assert_error(DirectoryStorage::new(root.join("keys/a")).list_all(""), "Name a directory");

    let other = place.path().join("other");
    fs::create_dir_all(other.join("lost+found")).unwrap();
    fs::write(other.join("lost+found/1"), "").unwrap();
    fs::write(other.join(OsStr::from_bytes(b"\xff")), "").unwrap();
    assert_eq!(names(&DirectoryStorage::new(other), ""), ["\u{fffd}"]);
}

#[test]
fn a_full_disk_keeps_no_temporary_file_and_takes_markers() {
    run_on_tmpfs("s3_command::storage::fill_a_disk", 1);
}

#[test]
#[ignore = "child process"]
fn fill_a_disk() {
    let disk = std::env::var("STAR_TEST_SMALL").unwrap();
    let storage = DirectoryStorage::new(Path::new(&disk).join("repo"));
    storage.put("keys/a", "a".into()).unwrap();
    fs::write(Path::new(&disk).join("filler"), pattern(2 << 20)).unwrap_err();
    assert_error(storage.put("packs/00/a", "a".into()), "star repo prune");
    storage.put("damage/a", Bytes::new()).unwrap();
    assert_eq!(names(&storage, ""), ["damage/a", "keys/a"]);
}

#[test]
fn a_bucket_keeps_the_contract() {
    let place = Place::new(1);
    let gateway = Gateway::start(&place, &["--single", "--temporary"], AWS);
    let address = address_of(&gateway);
    let storage = open(&address, "new/a b/", key("aws"));
    assert_error(storage.list_all(""), "NoSuchBucket");
    assert_error(storage.get("keys/a", 0..1), "NoSuchBucket");
    storage.create_bucket_if_missing().unwrap();
    assert_eq!(gateway.put(&key("aws"), "/new/a%20b2"), 200);
    check_contract(&storage);

    let many: Vec<_> = (0..1001).map(|number| format!("many/{number:04}")).collect();
    thread::scope(|scope| {
        for share in many.chunks(126) {
            scope.spawn(|| share.iter().for_each(|name| storage.put(name, Bytes::new()).unwrap()));
        }
    });
    assert_eq!(names(&storage, "many/"), many);

    assert_error(open(&address, "new", key("other")).list_all(""), "Check AWS_ACCESS_KEY_ID");
    assert_error(open(&free_addr(), "new", key("aws")).list_all(""), "cannot connect");
    for url in
        ["http://host", "http://id:hunter2@host/b", "http://host/b?hunter2", "ftp://host/b", "http://host/b/../c"]
    {
        assert_error(S3Storage::new(options(url, key("aws"))), "its URL must be");
    }
    assert!(!format!("{:?}", options("", key("aws")).access).contains("hunter2"));
}

/// A proxy that can replace the next response by a text, after which it closes the connection.
struct Proxy {
    address: String,
    replacement: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    fn start(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self { address: listener.local_addr().unwrap().to_string(), replacement: Arc::default() };
        let replacement = Arc::clone(&proxy.replacement);
        thread::spawn(move || {
            for client in listener.incoming() {
                let client = client.unwrap();
                let server = TcpStream::connect(&server).unwrap();
                let [mut from, mut to] = [&client, &server].map(|socket| socket.try_clone().unwrap());
                thread::spawn(move || io::copy(&mut from, &mut to));
                let replacement = Arc::clone(&replacement);
                thread::spawn(move || Self::forward(server, client, &replacement));
            }
        });
        proxy
    }

    fn forward(mut server: TcpStream, mut client: TcpStream, replacement: &Mutex<Vec<String>>) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = server.read(&mut buffer) {
            if let Some(text) = replacement.lock().unwrap().pop() {
                client.write_all(text.as_bytes())?;
                break;
            }
            client.write_all(&buffer[..count])?;
        }
        client.shutdown(Shutdown::Write)
    }

    fn send_next(&self, text: &str) {
        let unused = std::mem::replace(&mut *self.replacement.lock().unwrap(), vec![text.to_owned()]);
        assert!(unused.is_empty(), "{unused:?}");
    }

    fn repeat_next(&self, times: usize) {
        let mut texts = self.replacement.lock().unwrap();
        *texts = vec![texts[0].clone(); times];
    }

    fn respond_next(&self, head: &str, body: &str) {
        self.send_next(&format!(
            "HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        ));
    }
}

#[test]
fn a_key_that_only_adds_survives_lost_responses_and_foreign_ones_are_errors() {
    let place = Place::new(1);
    let gateway = Gateway::start(&place, DURABLE, AWS);
    let rights = ["--read", "star/repo/", "--add", "star/repo/"];
    place.run(&[&["--config", "data/config.toml", "keys", "add", "app"][..], &rights].concat()).expect(0);
    let app = key_in(&place, "app.key");
    wait_until("the key works", || gateway.put(&app, "/star/repo/first") == 200);
    let proxy = Proxy::start(address_of(&gateway));
    let storage = open(&proxy.address, "star/repo", app);
    storage.create_bucket_if_missing().unwrap();

    let large = pattern(3 << 20);
    proxy.send_next("");
    storage.put("large", large.clone()).unwrap();
    assert_error(storage.put("large", large.slice(1..)), "AccessDenied");
    assert_error(storage.delete("large"), "a prune also deletes");
    proxy.send_next("HTTP/1.1 206 Partial Content\r\netag: a\r\ncontent-range: bytes 0-3/9\r\n\r\nxx");
    assert_eq!(storage.get("large", 0..4).unwrap(), Some(large.slice(..4)));
    proxy.respond_next("200 OK\r\netag: a", "a range is ignored");
    assert_eq!(storage.get("first", 2..7).unwrap().unwrap(), "range");
    for (head, body) in [("503 Busy", ""), ("400 Bad Request", "<Error><Region>garage</Region></Error>")] {
        proxy.respond_next(head, body);
        assert_eq!(names(&storage, ""), ["first", "large"]);
    }

    proxy.respond_next("500 Internal Server Error", "<Error><Code>InternalError</Code></Error>");
    proxy.repeat_next(8);
    assert_eq!(storage.get("large", 0..4).unwrap(), Some(large.slice(..4)), "an outage is no damage");

    proxy.respond_next("404 Not Found", "<html>no route</html>");
    assert_error(storage.get("first", 0..1), "status 404");
    let page = "<html>log in</html>";
    proxy.respond_next("200 OK", page);
    assert_error(storage.get("first", 0..1), "not that of an S3 server");
    proxy.respond_next("200 OK", page);
    assert_error(storage.put("second", "a".into()), "not that of an S3 server");
    for body in [page, "", "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"] {
        proxy.respond_next("200 OK", body);
        assert_error(storage.list_all(""), "not that of an S3 server");
    }
    proxy.respond_next("507 Insufficient Storage", "");
    assert_error(storage.put("third", "a".into()), "The target is full");
}
