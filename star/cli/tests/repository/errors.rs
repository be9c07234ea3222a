//! Tests that mistakes with a repository get a clear error, and change nothing.

use std::{fs, net::TcpStream, process::Stdio};

use star_test_support::{Cluster, Place, Process, Run, free_addr, star, wait_until};

use super::{MIB, PASSPHRASE, command, files, output, random_bytes, run};
use crate::client::connect;

#[track_caller]
fn assert_fails(run: &Run, code: i32, message: &str) {
    assert!(run.code == Some(code) && run.stderr.contains(message) && !run.stderr.contains("hunter2"), "{run:#?}");
}

#[test]
fn wrong_places_passphrases_and_flags_are_explained() {
    let place = Place::new(1);
    fs::create_dir(place.path().join("foreign")).expect("a directory");
    fs::write(place.path().join("foreign/thesis"), "text").expect("a file");
    fs::write(place.path().join("windows"), format!("\u{feff}{PASSPHRASE}\r\n")).expect("a file");
    fs::write(place.path().join("wrong"), "hunter2").expect("a file");
    run(&place, &["repo", "init", "--passphrase-file", "windows"]).expect(0);
    let before = files(&place, "");
    for (args, code, message) in [
        ("repo init", 1, "is a backup repository already"),
        ("repo init --repo foreign", 1, "is not empty"),
        ("backup --repo foreign", 1, "has no backup repository"),
        ("backup --repo unmounted", 1, "has no backup repository"),
        ("backup --passphrase-file wrong", 1, "the passphrase is not that of"),
        ("backup --passphrase-file missing", 2, "cannot read the passphrase file"),
        // The variable's passphrase equals the file's. No server runs, so the backup does not wait.
        ("backup", 1, "no server answers"),
        ("backup repo", 2, "star backup --repo"),
        ("restore repo", 2, "star restore --repo"),
        ("backup s3://id:hunter2@bucket", 2, "star backup --repo"),
        ("backup plain.bak --passphrase-file windows", 2, "cannot be used with"),
        ("restore plain.bak --run 1", 2, "cannot be used with"),
        ("restore --site --bucket photos", 2, "cannot be used with"),
        ("repo init --repo http://127.0.0.1/bucket", 2, "AWS_SECRET_ACCESS_KEY"),
        ("repo prune --keep-daily 0", 2, "every --keep flag is 0"),
        ("repo verify", 1, "no finished run"),
    ] {
        assert_fails(&run(&place, &args.split(' ').collect::<Vec<_>>()), code, message);
    }
    assert_fails(&place.run(&["repo", "list", "--repo", "repo"]), 2, "--passphrase-file");
    assert_fails(&place.run(&["backup"]), 2, "a file or a repository");
    assert_eq!(files(&place, ""), before);
    assert!(!place.path().join("unmounted").exists());
}

#[test]
fn a_full_disk_and_a_wrong_key_of_an_s3_server_are_explained() {
    let place = Place::new(1).without_journals();
    let _server = Cluster::serve(&place);
    connect(&place).set("data/large", random_bytes(1, 2 * MIB)).expect("written");
    let script =
        "mount -t tmpfs -o size=1m none small && star repo init && star backup; echo exit code $?; ls small/repo/runs";
    let printed = place.shell(&format!(
        "mkdir small; STAR_REPO=small/repo STAR_REPO_PASSPHRASE=x unshare --user --map-root-user --mount sh -c '{script}'"
    ));
    assert!(printed.contains("space") && printed.contains("exit code 1") && !printed.contains(".end."), "{printed}");

    let addr = free_addr();
    let mut gateway = star(place.path(), &["s3", "--listen", &addr]);
    gateway.env("STAR_S3_ACCESS_KEY", "backups").env("STAR_S3_SECRET_KEY", "the right secret");
    let _gateway = Process::spawn(gateway.stdout(Stdio::null()).stderr(place.open_log("gateway")));
    wait_until("the gateway listens", || TcpStream::connect(&addr).is_ok());
    let run_with_secret = |secret: &str, args: &[&str]| {
        let mut command = command(&place, args);
        command.env("STAR_REPO", "s3://backups/site").env("AWS_ENDPOINT_URL", format!("http://{addr}"));
        output(command.env("AWS_ACCESS_KEY_ID", "backups").env("AWS_SECRET_ACCESS_KEY", secret))
    };
    assert_fails(&run_with_secret("hunter2", &["repo", "init"]), 1, "AWS_SECRET_ACCESS_KEY");
    run_with_secret("the right secret", &["repo", "init"]).expect(0);
    assert_fails(&run_with_secret("hunter2", &["backup"]), 1, "AWS_SECRET_ACCESS_KEY");
    let saved = run_with_secret("the right secret", &["backup", "--prefix", "data/"]).expect(0);
    assert!(saved.stdout.starts_with("run 1-") && saved.stderr.contains("inside the cluster"), "{saved:#?}");
}

#[test]
fn an_unreachable_s3_server_is_named() {
    let addr = free_addr();
    let place = Place::empty();
    let mut list = command(&place, &["repo", "list", "--repo", &format!("http://{addr}/backups")]);
    assert_fails(&output(list.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "hunter2")), 1, &addr);
}
