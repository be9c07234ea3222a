//! Data of a format from the future is refused with a clear message, and stays unchanged.
//!
//! Each test lets the program convert old data first, and then raises the format number that it finds.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use redb::{Database, Key, ReadableTable, TableDefinition, WriteTransaction};
use star_core::message::PEER_PROTOCOL;
use star_test_support::{Signal, wait_until};
use xxhash_rust::xxh3::xxh3_64;

use super::site::{DataSet, STORES, Site, files_below};

const JOURNAL: &str = "services/journal";
const CONTROL: &str = "services/control";

/// Returns a stopped server whose files have today's formats.
fn converted(name: &'static str) -> Site {
    let mut site = Site::unpack(DataSet::new("0.3.0", name, "stopped"));
    site.start();
    site.change();
    site.stop(Signal::TERM);
    site.cluster.remove_log("a");
    site
}

/// Returns the checksum of each file below a directory of the site.
fn checksums(site: &Site, directory: &str) -> BTreeMap<PathBuf, u64> {
    let files = files_below(&site.cluster.path().join(directory));
    assert!(!files.is_empty(), "{directory} is empty");
    files.into_iter().map(|path| (path.clone(), xxh3_64(&fs::read(path).unwrap()))).collect()
}

/// Starts the server, which must exit with an error about the format, and change no file in these directories.
fn assert_refused(site: &mut Site, directories: &[&str]) {
    let all = |site: &Site| directories.iter().flat_map(|directory| checksums(site, directory)).collect::<Vec<_>>();
    let before = all(site);
    site.spawn("a");
    wait_until("the server exits", || {
        assert!(!site.is_serving(), "the server serves");
        site.cluster.process("a").try_wait().unwrap().is_some()
    });
    assert_eq!(site.cluster.wait_for_exit("a").code(), Some(1));
    let log = site.cluster.log("a");
    let error = &log[log.rfind("error: ").expect("an error message")..];
    assert!(error.contains("format") && !error.contains("damaged"), "{error}");
    assert_eq!(all(site), before, "files have changed");
}

fn word(bytes: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(bytes[8 * index..][..8].try_into().unwrap())
}

/// Changes one byte of a header, and corrects each word that is the checksum of the words from `first_covered` up to it.
fn patch_header(header: &mut [u8], at: usize, byte: u8, first_covered: usize) {
    let checksum = |header: &[u8], index: usize| xxh3_64(&header[8 * first_covered..8 * index]);
    let checksums: Vec<usize> = (2..32).filter(|index| word(header, *index) == checksum(header, *index)).collect();
    assert!(!checksums.is_empty(), "the header has no checksum");
    header[at] = byte;
    for index in checksums {
        let corrected = checksum(header, index);
        header[8 * index..][..8].copy_from_slice(&corrected.to_le_bytes());
    }
}

/// Returns a digit above this one. It skips the nearest ones, which other kinds of files may use.
fn later_digit(digit: u8) -> u8 {
    b'9'.max(digit + 1)
}

#[test]
fn a_log_from_the_future_is_refused() {
    let mut site = converted("journal");
    let number = |path: &Path| path.file_name()?.to_str()?.strip_prefix("log-")?.parse::<u64>().ok();
    let newest = files_below(&site.cluster.path().join(JOURNAL)).into_iter().max_by_key(|path| number(path)).unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    for copy in bytes.chunks_mut(4096).take(2) {
        assert!(copy.starts_with(b"STARLOG"));
        patch_header(copy, 7, later_digit(copy[7]), 0);
    }
    fs::write(newest, bytes).unwrap();
    assert_refused(&mut site, &[JOURNAL]);
}

#[test]
fn a_mapped_store_from_the_future_is_refused() {
    let mut site = converted("store");
    let store = site.cluster.path().join(STORES).join("test/a");
    let mut bytes = fs::read(&store).unwrap();
    let format = bytes[8];
    patch_header(&mut bytes, 8, format + 1, 1);
    fs::write(store, bytes).unwrap();
    assert_refused(&mut site, &[STORES]);
}

/// Raises the format of every cluster document in a table. Returns their number.
fn raise_documents<K: Key + 'static>(transaction: &WriteTransaction, table: &str) -> usize {
    const FIELD: &[u8] = b"{\"format\":";
    let mut table = transaction.open_table(TableDefinition::<K, &[u8]>::new(table)).unwrap();
    let rows = table.iter().unwrap().map(Result::unwrap);
    let rows: Vec<(Vec<u8>, Vec<u8>)> =
        rows.map(|(key, value)| (K::as_bytes(&key.value()).as_ref().to_vec(), value.value().to_vec())).collect();
    let mut count = 0;
    for (key, mut value) in rows {
        let digits: Vec<usize> = memchr::memmem::find_iter(&value, FIELD).map(|at| at + FIELD.len()).collect();
        for at in digits {
            if value[at + 1..].starts_with(b",\"cluster\":") {
                value[at] = later_digit(value[at]);
                count += 1;
            }
        }
        table.insert(K::from_bytes(&key), value.as_slice()).unwrap();
    }
    count
}

/// Raises the format of every cluster document in the Raft store, and returns their number.
fn raise_all_documents(site: &Site) -> usize {
    let database = Database::open(site.cluster.path().join(CONTROL).join("test/a/control.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    let count = raise_documents::<u64>(&transaction, "log") + raise_documents::<&str>(&transaction, "facts");
    assert!(count > 0, "the control plane has no cluster document");
    transaction.commit().unwrap();
    count
}

#[test]
fn a_cluster_document_from_the_future_is_refused() {
    let mut site = converted("journal");
    let documents = raise_all_documents(&site);
    assert_refused(&mut site, &[]);
    assert_eq!(raise_all_documents(&site), documents, "a document was written or dropped");
}

/// A release that changes a format which servers share also raises the protocol's number.
#[test]
fn no_file_of_a_protocol_from_the_future_changes() {
    let mut site = converted("journal");
    raise_all_documents(&site);
    fs::write(site.cluster.path().join(CONTROL).join("test/a.protocol"), format!("{}\n", PEER_PROTOCOL + 1)).unwrap();
    assert_refused(&mut site, &[CONTROL, JOURNAL]);
}
