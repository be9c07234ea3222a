//! `star cp` and `star sync` against a real server.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
};

use star::BlockingClient;
use star_test_support::{Cluster, Place, Run, star};

use crate::{client::client_options, keys::cluster::KeysCluster};

fn cluster() -> (Place, Cluster) {
    let place = Place::new(1).with("[limits]\nvalue_bytes_max = \"1 MiB\"");
    let servers = Cluster::serve(&place);
    (place, servers)
}

fn write(place: &Place, path: &str, bytes: impl AsRef<[u8]>) {
    let path = place.path().join(path);
    fs::create_dir_all(path.parent().expect("a parent")).and_then(|()| fs::write(path, bytes)).expect("a file");
}

/// Runs a command with `--json`, and returns its counts: copied, unchanged, deleted and skipped.
#[track_caller]
fn counts(place: &Place, command: &str, code: i32) -> [u64; 4] {
    let args: Vec<&str> = command.split(' ').chain(["--json"]).collect();
    let run = place.run(&args).expect(code);
    let summary: serde_json::Value = serde_json::from_str(run.stdout.lines().last().expect("a line")).expect("JSON");
    assert_eq!(summary["status"] == "OK", code == 0, "{run:#?}");
    ["copied", "unchanged", "deleted", "skipped"].map(|name| summary[name].as_u64().expect(name))
}

fn keys(place: &Place) -> String {
    place.run(&["ls"]).expect(0).stdout.trim_end().replace('\n', " ")
}

fn files(place: &Place, directory: &str) -> String {
    place.shell(&format!("cd {directory} && find . ! -type d | cut -c3- | LC_ALL=C sort")).trim_end().replace('\n', " ")
}

#[test]
fn a_tree_comes_back_and_only_changes_are_copied_again() {
    let (place, _servers) = cluster();
    let large: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
    write(&place, "in/a/large.bin", large);
    for name in ["a.txt", "a b/ü 日本.JPG", "-n", "line\nbreak", &"n".repeat(255)] {
        write(&place, &format!("in/{name}"), name);
    }
    // More than one page of a listing.
    (0..1010).for_each(|number| write(&place, &format!("in/empty/{number}"), ""));
    assert_eq!(place.shell("touch -d @0 in/a.txt"), "");

    assert_eq!(counts(&place, "sync in star://p --dry-run", 0), [1016, 0, 0, 0]);
    assert_eq!(keys(&place), "");
    assert_eq!(counts(&place, "cp -r in star:p", 0), [1016, 0, 0, 0]);
    for flags in [&[][..], &["-l"], &["-d", "/"]] {
        assert_eq!(place.run(&[&["scan", "p/empty/"], flags].concat()).expect(0).stdout.lines().count(), 1010);
    }
    assert_eq!(place.run(&["stat", "p/a b/ü 日本.JPG", "--json"]).expect(0).json()["content_type"], "image/jpeg");
    assert_eq!(counts(&place, "sync star://p out --dry-run --delete", 0), [1016, 0, 0, 0]);
    assert!(!place.path().join("out").exists());
    assert_eq!(counts(&place, "sync star://p/ out", 0), [1016, 0, 0, 0]);
    assert_eq!(place.shell("diff -r in out"), "");
    for sides in ["in star://p", "out/ star://p", "star://p in", "star://p out"] {
        assert_eq!(counts(&place, &format!("sync --delete {sides}"), 0), [0, 1016, 0, 0], "{sides}");
    }

    write(&place, "in/-n", "-N");
    place.run(&["set", "p/a.txt", "A.TXT"]).expect(0);
    assert_eq!(counts(&place, "sync in star://p --exclude *.txt --exclude empty", 0), [1, 4, 0, 0]);
    fs::set_permissions(place.path().join("out/a.txt"), fs::Permissions::from_mode(0o700)).expect("a file");
    assert_eq!(counts(&place, "sync star://p out", 0), [2, 1014, 0, 0]);
    assert_eq!(place.shell("cat out/-n out/a.txt; stat -c %a out/a.txt"), "-NA.TXT700\n");

    assert_eq!(place.shell("printf xx >out/-n; touch -r in/-n out/-n"), "");
    assert_eq!(counts(&place, "sync star://p out --exclude empty", 0), [0, 6, 0, 0]);
    assert_eq!(counts(&place, "sync star://p out --exclude empty --checksum", 0), [1, 5, 0, 0]);
    let closed = place.shell("{ star cp -rv star://p again; echo $? >code; } | true; cat code; diff -r out again");
    assert_eq!(closed, "0\n", "a closed pipe does not stop the copy");
}

#[test]
fn single_files_get_the_names_that_cp_would_give() {
    let (place, _servers) = cluster();
    write(&place, "a/x", "one");
    write(&place, "b/x", "two");
    write(&place, "b/y", "three");
    for command in ["cp a/x star://k", "cp a/x star://d/", "cp a/x star://", "cp a/x b/y star://e --ttl 1h"] {
        counts(&place, command, 0);
    }
    assert_eq!(keys(&place), "d/x e/x e/y k x");
    for command in
        ["cp star://k out/", "cp star://k out/named", "cp star://e/x star://e/y out", "cp star://k /dev/null"]
    {
        counts(&place, command, 0);
    }
    assert_eq!(files(&place, "out"), "k named x y");
    assert_eq!(counts(&place, "sync star://e out", 0), [0, 2, 0, 0]);
    let replaced = "chmod 640 out/k; star cp star://k out/k >/dev/null && star get k -o out/k && stat -c %a out/k";
    assert_eq!(place.shell(replaced), "640\n");
    for (command, code, wanted) in [
        ("cp a star://k", 2, "-r"),
        ("cp a/x b/x star://d/", 2, "two sources"),
        ("cp missing star://k", 1, "missing"),
        ("cp star://e out", 3, "-r"),
        ("sync a/x star://k", 2, "not a directory"),
    ] {
        let run = place.run(&command.split(' ').collect::<Vec<_>>()).expect(code);
        assert!(run.stderr.contains(wanted), "{command}: {run:#?}");
    }
}

#[test]
fn no_key_writes_or_deletes_outside_the_target() {
    let (place, _servers) = cluster();
    write(&place, "work/outside/precious", "precious");
    write(&place, "work/out/extra", "");
    symlink("../outside", place.path().join("work/out/folder-link")).expect("a link");
    symlink("../outside/precious", place.path().join("work/out/file-link")).expect("a link");
    let absolute = place.path().join("work/absolute").display().to_string();
    let long = "n".repeat(256);
    let invalid = ["../x", &absolute, "a//b", "a/./b", "a/..", "nul\0", &long, "slash/", "../\x1b[2J"];
    let others = ["folder-link/precious", "folder-link/new/x", "file-link", "both", "both.txt", "both/x", "good"];
    let client = BlockingClient::connect(&place.addrs, client_options()).expect("a client");
    for path in invalid.into_iter().chain(others) {
        client.set(&format!("p/{path}"), "from a key").expect("a write");
    }
    client.set("p/marker/", "").expect("a write");

    assert_eq!(counts(&place, "cp -r star://p work/out", 1), [3, 0, 0, 13]);
    assert_eq!(counts(&place, "cp star://p/a/.. work/out", 1), [0, 0, 0, 1]);
    let run = place.run(&["sync", "--delete", "star://p", "work/out"]).expect(1);
    assert!(run.stderr.contains(r"../\u{1b}[2J") && run.stderr.contains("symbolic link"), "{run:#?}");
    assert_eq!(
        files(&place, "work"),
        "out/both.txt out/both/x out/file-link out/folder-link out/good outside/precious"
    );
    assert_eq!(place.shell("cat work/out/file-link"), "precious");

    assert_eq!(counts(&place, "sync --delete work/out star://p --exclude both", 1)[2], 0, "what has no file stays");
}

#[test]
fn delete_mirrors_the_source_but_keeps_what_is_excluded() {
    let (place, _servers) = cluster();
    for path in ["in/file", "in/folder/x", "out/file/deep/x", "out/folder", "out/gone/x", "out/keep.log"] {
        write(&place, path, path);
    }
    for key in ["p/gone", "p/keep.log", "p-sibling", "p"] {
        place.run(&["set", key, "v"]).expect(0);
    }
    assert_eq!(counts(&place, "sync in star://p --delete --exclude *.log", 0), [2, 0, 1, 0]);
    assert_eq!(keys(&place), "p p-sibling p/file p/folder/x p/keep.log");
    assert_eq!(
        counts(&place, "sync star://p out --exclude *.log", 1),
        [0, 0, 0, 2],
        "only --delete removes what is in the way"
    );
    for flag in ["--dry-run", "--verbose"] {
        assert_eq!(counts(&place, &format!("sync star://p out --delete --exclude *.log {flag}"), 0), [2, 0, 3, 0]);
    }
    assert_eq!(place.shell("diff -r in out"), "Only in out: keep.log\n");

    fs::create_dir(place.path().join("empty")).expect("a directory");
    place.run(&["sync", "missing", "star://p", "--delete"]).expect(1);
    place.run(&["sync", "empty", "star://p", "--delete"]).expect(1);
    assert_eq!(place.shell("mkdir empty/mount; touch empty/x.log; ln -s missing empty/link"), "");
    place.run(&["sync", "empty", "star://p", "--delete", "--exclude", "*.log"]).expect(1);
    assert!(place.run(&["sync", "in", "star://", "--delete"]).expect(2).stderr.contains("--all"));
    place.run(&["sync", "star://missing", "out", "--delete"]).expect(3);
    place.run(&["sync", "star://p/folder", "out", "--delete", "--exclude", "x"]).expect(1);
    assert_eq!(keys(&place), "p p-sibling p/file p/folder/x p/keep.log");
    assert_eq!(files(&place, "out"), "file folder/x keep.log");
    assert_eq!(counts(&place, "sync in star:// --delete --all", 0), [2, 0, 5, 0]);
}

#[test]
fn what_cannot_be_read_is_skipped_and_not_deleted() {
    let (place, _servers) = cluster();
    for path in ["in/good", "in/locked/x", "in/moved/x", "in/old-name"] {
        write(&place, path, path);
    }
    counts(&place, "sync in star://p", 0);
    // In a user namespace of its own, even root is subject to permissions.
    let sync_unprivileged = || {
        let mut command = std::process::Command::new("unshare");
        command.arg("-U").arg(star(place.path(), &[]).get_program()).current_dir(place.path());
        let output = command.args(["sync", "in", "star://p", "--delete"]).output().expect("this test needs unshare");
        let run = Run::of(&output).expect(1);
        assert!(run.stderr.contains("Permission denied") && run.stderr.contains("nothing is deleted"), "{run:#?}");
        assert_eq!(keys(&place), "p/good p/locked/x p/moved/x p/old-name");
    };
    assert_eq!(place.shell("mv in/old-name in/new-name; chmod 0 in/new-name"), "");
    sync_unprivileged();
    assert_eq!(place.shell("rm -f in/new-name; chmod 0 in/locked"), "");
    sync_unprivileged();

    let odd = r#"chmod 700 in/locked; mv in/moved elsewhere; ln -s ../elsewhere in/moved; ln -s .. in/locked/loop; mkfifo in/pipe
        touch "in/$(printf '\377')""#;
    assert_eq!(place.shell(odd), "");
    assert_eq!(counts(&place, "sync in star://p --delete", 1), [0, 2, 1, 4]);
    assert_eq!(keys(&place), "p/good p/locked/x p/moved/x");
    assert_eq!(counts(&place, "sync in star://p --delete --follow-symlinks", 1), [0, 3, 0, 3]);
    write(&place, &format!("in/{}x", "a-long-name/".repeat(100)), "");
    assert_eq!(counts(&place, "cp -r in star://q", 1), [2, 0, 0, 5], "a key above the limit does not stop the others");
    assert_eq!(counts(&place, "sync star://q in --delete --dry-run", 1)[2], 1, "such a path has no object");
}

#[test]
fn special_files_are_counted_and_written_exactly() {
    let (place, _servers) = cluster();
    let version = fs::read_to_string("/proc/version").expect("a file whose size shows as 0");
    assert_eq!(place.run(&["cp", "/proc/version", "star://v", "--json"]).expect(0).json()["bytes"], version.len());
    assert_eq!(place.run(&["cp", "star://v", "/dev/stdout", "--verbose"]).expect(0).stdout, version);
}

#[test]
fn delete_keeps_files_whose_objects_the_key_cannot_see() {
    let cluster = KeysCluster::closed(1, "");
    let place = &cluster.place;
    for path in ["site/public/x", "site/private/x"] {
        write(place, path, path);
    }
    counts(place, "sync site star://p", 0);
    write(place, "site/public/gone", "");
    let key = cluster.add_key("reader", &["--read", "p/public/"]);
    for flag in ["--dry-run", "--verbose"] {
        let run = cluster.run_as(Some(&key), &["sync", "star://p", "site", "--delete", flag]).expect(1);
        assert!(run.stderr.contains("site/private/x") && run.stdout.contains("1 deleted"), "{run:#?}");
    }
    assert_eq!(files(place, "site"), "private/x public/x");
}

#[test]
fn sync_applies_its_lifetime_and_attributes_to_unchanged_files() {
    let (place, _servers) = cluster();
    write(&place, "in/x", "x");
    let stat = || place.run(&["stat", "p/x", "--json"]).expect(0).json();
    for (flags, copied, expires) in [
        ("-v", 1, false),
        ("--ttl 1h", 1, true),
        ("--ttl 1h", 0, true),
        ("--ttl 30d", 1, true),
        ("--ttl 1h", 1, true),
        ("--checksum", 0, true),
        ("--content-type text/css", 1, true),
        ("--content-type text/css --attribute a=1", 1, true),
        ("--attribute a=1", 0, true),
        ("-v", 0, true),
    ] {
        assert_eq!(counts(&place, &format!("sync in star://p {flags}"), 0)[0], copied, "{flags}");
        assert_eq!(stat()["expires_ms"].is_u64(), expires, "{flags}");
    }
    assert_eq!(stat()["content_type"], "text/css");
    assert_eq!(stat()["metadata"]["a"], "1");
    let expiry = stat()["expires_ms"].clone();
    write(&place, "in/x", "changed");
    assert_eq!(counts(&place, "sync in star://p", 0)[0], 1);
    assert_eq!(stat()["expires_ms"], expiry);
}

#[test]
fn a_replaced_file_keeps_its_access_rights_as_another_user() {
    const ACL: &str = "system.posix_acl_access";
    let (place, _servers) = cluster();
    place.run(&["set", "p/x", "secret"]).expect(0);
    let file = place.path().join("out/x");
    // The format's version, and then the tag, rights and id of the owner, one more user, the group, the mask and all others.
    let entries = [(1, 6, u32::MAX), (2, 4, 4003), (4, 0, u32::MAX), (16, 4, u32::MAX), (32, 0, u32::MAX)];
    let words = entries.into_iter().flat_map(|(tag, rights, id)| [tag | (rights << 16), id]);
    let acl: Vec<u8> = [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect();
    for command in ["get p/x -o out/x", "cp -r star://p out"] {
        let replace =
            |wrapper: &str| place.shell(&format!("{wrapper} star {command} >/dev/null; stat -c %u:%g:%a out/x"));
        let prepare = "rm -rf out; mkdir out; touch out/x; chown 4001:4002 out/x; chmod 640 out/x";
        assert_eq!(place.shell(prepare), "", "this test needs root");
        assert_eq!(replace(""), "4001:4002:640\n", "{command}");

        rustix::fs::setxattr(&file, ACL, &acl, rustix::fs::XattrFlags::empty()).expect("a file system with ACLs");
        assert_eq!(replace(""), "4001:4002:640\n", "{command}");
        let mut kept = vec![0; acl.len()];
        rustix::fs::getxattr(&file, ACL, &mut kept[..]).expect("an ACL");
        assert_eq!(kept, acl, "{command}");

        assert_eq!(place.shell(prepare), "");
        assert_eq!(replace("setpriv --bounding-set -chown"), "0:0:600\n", "{command} cannot keep the group");
        assert_eq!(fs::read(&file).expect("a file"), b"secret");
    }
}
