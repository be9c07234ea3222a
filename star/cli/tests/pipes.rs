//! A reader that goes away, as `head` does, hides no failure and cuts no work short.

use std::{fs, io, process::Stdio};

use star_test_support::{Cluster, Place, star};

/// Runs a command whose stdout has no reader, and returns its exit code.
fn without_reader(place: &Place, command: &str) -> i32 {
    let (_, writer) = io::pipe().expect("a pipe");
    let script = fs::File::open(place.path().join("script")).map_or_else(|_| Stdio::null(), Stdio::from);
    let mut command = star(place.path(), &command.split(' ').collect::<Vec<_>>());
    command.stdin(script).stdout(writer).status().expect("star runs").code().expect("no signal ends it")
}

#[test]
fn a_closed_stdout_changes_neither_the_work_nor_the_exit_code() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    for key in ["a", "b", "c"] {
        place.run(&["set", key, "saved"]).expect(0);
    }
    place.run(&["backup", "all.bak"]).expect(0);
    place.run(&["set", "a", "changed"]).expect(0);
    place.run(&["del", "c"]).expect(0);
    for (command, code) in [
        ("get a", 0),
        ("ls", 0),
        ("status", 0),
        ("get missing --json", 3),
        ("del missing --json", 3),
        ("set a other --if-absent --json", 4),
        ("backup -", 1),
        ("cp star://a /dev/stdout", 1),
        ("restore all.bak --json", 1),
    ] {
        assert_eq!(without_reader(&place, command), code, "{command}");
    }
    assert_eq!(place.run(&["get", "c"]).expect(0).stdout, "saved", "the restore ran to its end");

    fs::write(place.path().join("script"), "cas a 0 other\nset last 1\n").expect("a file");
    assert_eq!(without_reader(&place, "shell"), 4);
    place.run(&["get", "last"]).expect(0);
}

#[test]
fn a_script_of_the_shell_keeps_every_byte() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    fs::write(place.path().join("binary"), b"\xff\0\xfe").expect("a file");
    let script = [r"set binary @binary", r#"set path "C:\new\\\"x""#].join("\n");
    fs::write(place.path().join("script"), script).expect("a file");
    assert_eq!(place.shell("star shell <script >/dev/null; printf 'get binary\\nget path' | star shell >out"), "");
    assert_eq!(fs::read(place.path().join("out")).expect("a file"), b"\xff\0\xfe\nC:\\new\\\"x\n");
}
