//! Faults on demand: off unless the configuration allows them; over the shell, and as JSON.

use serde_json::{Value, json};
use star_test_support::{Cluster, Place, Wire, run_with_input, wait_until};

/// Sends one JSON message; `None` if the connection ends without an answer.
fn ask(addr: &str, message: &Value) -> Option<Value> {
    Wire::connect(addr).try_ask(message)
}

#[test]
fn faults_are_refused_unless_the_configuration_allows_them() {
    let place = Place::new(2);
    let mut servers = Cluster::serve(&place);
    for message in [
        json!({"type": "FAIL_LINK", "server": "b"}),
        json!({"type": "FIX_LINK", "server": "b"}),
        json!({"type": "FAIL_PROCESS"}),
    ] {
        let answer = ask(&place.addrs[0], &message).expect("an answer");
        assert_eq!((&answer["code"], &answer["retry"]), (&"DISABLED".into(), &false.into()), "{answer}");
    }
    let refused = run_with_input(place.path(), &["shell"], b"failProcess a\n").expect(1);
    assert!(refused.stderr.contains("DISABLED") && refused.stderr.contains("[faults] allow"), "{refused:#?}");
    assert_eq!(servers.process("a").try_wait().expect("a state"), None, "it runs");
}

#[test]
fn a_link_is_cut_and_mended() {
    let place = Place::new(2).with("[faults]\nallow = true");
    let _servers = Cluster::serve(&place);
    place.run(&["set", "k", "before"]).expect(0);
    let cut = ask(&place.addrs[0], &json!({"type": "FAIL_LINK", "server": "b"})).expect("an answer");
    assert_eq!(cut["server"]["failed_links"], json!(["b"]));
    // Two servers need each other for a write, and nobody takes one of them out for a link alone. It may still be done once
    // the link is mended, before or after what is asked then: so it has a key of its own.
    place.run(&["set", "unfinished", "while cut", "--timeout", "300ms"]).expect(1);
    let answer = ask(&place.addrs[0], &json!({"type": "FIX_LINK", "server": "b"})).expect("an answer");
    assert_eq!(answer, json!({"status": "OK", "server": {"failed_links": []}}));
    place.run(&["set", "k", "after"]).expect(0);
    for at in &place.addrs {
        assert_eq!(place.run(&["get", "k", "--connect", at]).expect(0).stdout, "after");
    }
    for unknown in ["a", "x"] {
        let answer = ask(&place.addrs[0], &json!({"type": "FAIL_LINK", "server": unknown})).expect("an answer");
        assert_eq!(answer["code"], "BAD_REQUEST", "{answer}");
    }
}

#[test]
fn the_shell_has_the_commands_too() {
    let place = Place::new(3).with("[faults]\nallow = true");
    let mut servers = Cluster::serve(&place);
    let script = "failLink a b\nuse a\nfixLink b\nfailLink b\nfixLink a b\nfailProcess c\n";
    let run = run_with_input(place.path(), &["shell"], script.as_bytes()).expect(0);
    let lines: Vec<&str> = run.stdout.lines().collect();
    let (cut, mended) = ("server a has cut its links to b", "server a has no cut links");
    assert_eq!(lines, [cut, mended, cut, mended, "server c has exited"]);
    let nowhere = run_with_input(place.path(), &["shell"], b"failLink b\n").expect(2);
    assert!(nowhere.stderr.contains("no target server"), "{nowhere:#?}");
    wait_until("server c is gone", || servers.process("c").has_exited());
    assert!(!servers.process("c").wait().expect("it ended").success(), "as in a crash");
    assert_eq!(ask(&place.addrs[1], &json!({"type": "FAIL_PROCESS"})), None, "no answer");
    wait_until("server b is gone", || servers.process("b").has_exited());
}
