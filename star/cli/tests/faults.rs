//! Faults on demand: off unless the configuration allows them; over the command line, the shell, and as JSON.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use serde_json::{Value, json};

use crate::support::{Place, Running, run_with_input, wait_until};

/// Sends one JSON message; `None` if the connection ends without an answer.
fn ask(addr: &str, message: &Value) -> Option<Value> {
    let mut stream = TcpStream::connect(addr).expect("the server listens");
    let text = message.to_string();
    stream.write_all(&(text.len() as u64).to_be_bytes()).expect("the socket takes it");
    stream.write_all(text.as_bytes()).expect("the socket takes it");
    let mut length = [0; 8];
    stream.read_exact(&mut length).ok()?;
    let mut text = vec![0; u64::from_be_bytes(length) as usize];
    stream.read_exact(&mut text).ok()?;
    Some(serde_json::from_slice(&text).expect("JSON"))
}

fn allow(place: &Place) {
    let path = place.path().join("config.toml");
    let text = std::fs::read_to_string(&path).expect("a file");
    std::fs::write(path, text + "\n[faults]\nallow = true\n").expect("a file");
}

#[test]
fn faults_are_refused_unless_the_configuration_allows_them() {
    let place = Place::new(2);
    let mut servers = Running::serve(&place);
    for message in [
        json!({"type": "FAIL_LINK", "server": "b"}),
        json!({"type": "FIX_LINK", "server": "b"}),
        json!({"type": "FAIL_PROCESS"}),
    ] {
        let answer = ask(&place.addrs[0], &message).expect("an answer");
        assert_eq!((&answer["code"], &answer["retry"]), (&"DISABLED".into(), &false.into()), "{answer}");
    }
    let refused = place.run(&["fault", "fail-process", "--at", "a"]).expect(1);
    assert!(refused.stderr.contains("DISABLED") && refused.stderr.contains("[faults] allow"), "{refused:#?}");
    assert_eq!(servers.0[0].try_wait().expect("a state"), None, "it runs");
}

#[test]
fn a_link_is_cut_and_mended() {
    let place = Place::new(2);
    allow(&place);
    let _servers = Running::serve(&place);
    place.run(&["set", "k", "before"]).expect(0);
    let cut = place.run(&["fault", "fail-link", "--at", "a", "b", "--json"]).expect(0).json();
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
    let place = Place::new(3);
    allow(&place);
    let mut servers = Running::serve(&place);
    let script = "failLink a b\nuse a\nfixLink b\nfailLink b\nfixLink a b\nfailProcess c\n";
    let run = run_with_input(place.path(), &["shell"], script.as_bytes()).expect(0);
    let lines: Vec<&str> = run.stdout.lines().collect();
    let (cut, mended) = ("server a has cut its links to b", "server a has no cut links");
    assert_eq!(lines, [cut, mended, cut, mended, "server c has exited"]);
    let nowhere = run_with_input(place.path(), &["shell"], b"failLink b\n").expect(2);
    assert!(nowhere.stderr.contains("no target server"), "{nowhere:#?}");
    wait_until("server c is gone", || servers.0[2].try_wait().expect("a state").is_some());
    assert!(!servers.0[2].wait().expect("it ended").success(), "as in a crash");
    assert_eq!(ask(&place.addrs[1], &json!({"type": "FAIL_PROCESS"})), None, "no answer");
    wait_until("server b is gone", || servers.0[1].try_wait().expect("a state").is_some());
}
