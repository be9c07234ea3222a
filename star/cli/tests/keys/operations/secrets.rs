//! Secrets stay in the key folder and in key files, which only their owner can read.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use star_core::security::KeyFile;

use crate::keys::cluster::KeysCluster;

/// Returns the secrets of the key folder and of this key file.
pub(super) fn secrets(cluster: &KeysCluster, key: &Path) -> Vec<String> {
    let read = |name| fs::read_to_string(cluster.folder().join(name)).expect("a file");
    // The first line of a key in PEM is mostly a fixed header.
    let private = read("ca.key").lines().nth(2).expect("a key").to_owned();
    let client = KeyFile::read(key).expect("a key file").secret;
    vec![read("cluster.secret").trim().to_owned(), private, client.expose().to_owned()]
}

#[track_caller]
pub(super) fn assert_hidden(secrets: &[String], what: &str, bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    for (number, secret) in secrets.iter().enumerate() {
        assert!(!text.contains(secret), "secret {number} is in {what}");
    }
}

/// Checks the logs and all files of servers and control planes, and returns their paths.
#[track_caller]
pub(super) fn assert_hidden_in_files(cluster: &KeysCluster, secrets: &[String]) -> Vec<PathBuf> {
    let is_written = |path: &PathBuf| {
        let is_data = [".star", "redis-data"].iter().any(|name| path.starts_with(cluster.path().join(name)));
        path.is_file() && (is_data || path.extension().is_some_and(|extension| extension == "log"))
    };
    let files: Vec<_> = cluster.place.left_behind().into_iter().filter(is_written).collect();
    for path in &files {
        assert_hidden(secrets, &path.to_string_lossy(), &fs::read(path).expect("a file"));
    }
    files
}

#[track_caller]
fn assert_mode(path: &Path, mode: u32) {
    let found = fs::metadata(path).expect("a file").permissions().mode() & 0o777;
    assert!(found == mode, "{} has mode {found:o}", path.display());
}

#[test]
fn no_secret_is_printed_logged_or_stored_and_files_are_private() {
    let mut cluster = KeysCluster::closed(1, "[log]\nlevel = \"trace\"");
    let key = cluster.path().join("app.key");
    let mut runs = vec![cluster.keys(&["add", "app", "--write", "k*"]), cluster.keys(&["file", "app"])];
    let secrets = secrets(&cluster, &key);

    let text = fs::read_to_string(&key).expect("a file");
    let id = KeyFile::read(&key).expect("a key file").id;
    for (name, content) in [
        ("unknown.key", text.replace(&id, "STAR0000000000000000")),
        ("wrong.key", text.replace(&secrets[2], &format!("{}0", secrets[2]))),
        ("cut.key", text[..text.len() - 9].to_owned()),
        ("quoted.key", format!("{:?}", secrets[2])),
    ] {
        fs::write(cluster.path().join(name), content).expect("a file");
    }
    for name in ["unknown.key", "wrong.key", "cut.key", "quoted.key", "keys/cluster.secret", "keys/ca.key"] {
        let run = cluster.run_as(Some(Path::new(name)), &["get", "k"]);
        assert!(matches!(run.code, Some(1 | 2)), "{name}: {run:?}");
        runs.push(run);
    }
    runs.push(cluster.run_as(Some(&key), &["set", "other", "v"]).expect(1));
    for args in [&["set", "k", "v"][..], &["config"], &["config", "--json"], &["status", "--json"]] {
        runs.push(cluster.run_as(Some(&key), args).expect(0));
        runs.push(cluster.run(args).expect(0));
    }
    for args in [&["list"][..], &["list", "--json"], &["export", "-"], &["export", "saved"], &["rotate", "begin"]] {
        runs.push(cluster.keys(args));
    }
    runs.push(cluster.run(&["keys", "import", "app.key"]).expect(1));
    for run in &runs {
        assert_hidden(&secrets, &format!("{run:?}"), format!("{}{}", run.stdout, run.stderr).as_bytes());
    }

    cluster.kill("a");
    let files = assert_hidden_in_files(&cluster, &secrets);
    let control = cluster.path().join(".star/control/test/a");
    assert!(files.contains(&control.join("control.redb")), "{files:?}");
    files.iter().filter(|path| path.starts_with(&control)).for_each(|path| assert_mode(path, 0o600));
    assert_mode(&control, 0o700);
    assert_mode(&cluster.folder(), 0o700);
    let folder = fs::read_dir(cluster.folder()).expect("a directory").map(|entry| entry.expect("an entry").path());
    folder.chain([key, cluster.path().join("saved")]).for_each(|path| assert_mode(&path, 0o600));
}
