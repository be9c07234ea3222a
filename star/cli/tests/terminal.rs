//! Stored text stays text in a terminal, and a pipe gets all of it.

use std::fs;

use star_test_support::{Cluster, Place};

const TEXT: &str = "a\x1b]0;title\x07\u{9b}2J\u{202e}z";

#[test]
fn no_stored_control_character_reaches_a_terminal() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    for key in ["plain", TEXT] {
        place.run(&["set", key, TEXT]).expect(0);
    }
    fs::write(place.path().join("text"), TEXT).unwrap();
    for command in [
        "star get plain",
        "star get plain --json",
        "star get plain -o /dev/tty",
        "star cp star://plain /dev/stdout",
        "star scan",
        "star scan -z",
        "star scan -l",
        "star scan --json",
        "star stat \"$(cat text)\"",
        "star set k \"@$(cat text)\"",
        "star del --prefix a --dry-run",
        "printf 'get plain\\nls\\n' | star shell",
    ] {
        fs::write(place.path().join("command"), command).unwrap();
        let shown = place.shell("script -qc 'sh command' /dev/null");
        assert!(shown.contains("0;title") && !shown.contains(['\x07', '\u{9b}', '\u{202e}']), "{command}: {shown:?}");
    }
    assert_eq!(place.run(&["get", "plain"]).expect(0).stdout, TEXT);
}
