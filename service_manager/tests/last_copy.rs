//! Mistakes at a start or a stop, and what people do then: no store that may be the last one is deleted or emptied.

use std::{
    fs,
    net::TcpStream,
    process::{Child, Command, Stdio},
};

use serde_json::json;

use crate::support::{Place, Signal, eventually, kill, server_program, wire::Wire};

/// A server of a place that no manager watches.
struct Server(Child);

impl Server {
    fn start(place: &Place, name: &str, flags: &[&str]) -> Self {
        let log = fs::File::options().create(true).append(true).open(log(place, name)).expect("a file");
        let mut command = Command::new(server_program());
        command.args(["serve", "--name", name]).args(flags).arg("--config").arg(place.config());
        Self(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().expect("the program runs"))
    }

    fn stop(mut self) {
        kill(Signal::TERM, self.0.id());
        self.0.wait().expect("it ends");
    }

    /// The server must end by itself, with an error.
    fn fails(mut self) {
        let code = self.0.wait().expect("it ends");
        assert!(!code.success(), "{code}");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn log(place: &Place, name: &str) -> std::path::PathBuf {
    place.config().with_file_name(format!("{name}.log"))
}

fn start_all(place: &Place) -> Vec<Server> {
    place.names().map(|name| Server::start(place, &name, &[])).collect()
}

fn set(place: &Place, key: &str, value: &str) {
    eventually("the write is confirmed", || {
        let listens = TcpStream::connect(place.addr(0)).is_ok();
        let ask = || Wire::connect(&place.addr(0)).try_ask(&json!({"type": "SET", "key": key, "value": value}));
        listens && ask().is_some_and(|answer| answer["status"] == "OK")
    });
}

fn assert_there(place: &Place, key: &str, value: &str) {
    set(place, "another", "one");
    let mut answer = json!(null);
    eventually("the server answers", || {
        answer = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": key}));
        answer["retry"] != true
    });
    assert_eq!(answer["value"], value, "{answer}");
}

#[test]
fn a_server_that_is_stopped_before_it_has_joined_keeps_the_last_store() {
    let place = Place::without_journals(3);
    let servers = start_all(&place);
    set(&place, "k", "precious");
    servers.into_iter().for_each(Server::stop);
    // Alone it has no majority, so it cannot join.
    let last = Server::start(&place, "c", &[]);
    eventually("it has opened its store", || {
        fs::read_to_string(log(&place, "c")).is_ok_and(|log| log.matches("found the store").count() == 1)
    });
    last.stop();
    let servers = start_all(&place);
    assert_there(&place, "k", "precious");
    servers.into_iter().for_each(Server::stop);
}

#[test]
fn under_a_control_plane_that_does_not_know_its_store_a_server_refuses_to_start() {
    let place = Place::without_journals(1);
    let server = Server::start(&place, "a", &[]);
    set(&place, "k", "precious");
    server.stop();
    let elsewhere = place.config().with_file_name("elsewhere");
    let other_plane = format!("control.directory={:?}", elsewhere.display().to_string());
    Server::start(&place, "a", &["--set", &other_plane]).fails();
    let said = fs::read_to_string(log(&place, "a")).expect("a log");
    assert!(said.contains("objects of another cluster") && said.contains("--lose-objects"), "{said}");
    let server = Server::start(&place, "a", &[]);
    assert_there(&place, "k", "precious");
    server.stop();
    let server = Server::start(&place, "a", &["--set", &other_plane, "--lose-objects"]);
    set(&place, "another", "one");
    let answer = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": "k"}));
    assert_eq!(answer["status"], "NOT_FOUND", "people have given it up: {answer}");
    server.stop();
}

#[test]
fn a_journal_that_the_control_plane_does_not_know_is_given_up_only_when_asked() {
    let place = Place::new(1);
    let server = Server::start(&place, "a", &[]);
    set(&place, "k", "precious");
    server.stop();
    let elsewhere = place.config().with_file_name("elsewhere");
    let other_plane = format!("control.directory={:?}", elsewhere.display().to_string());
    let server = Server::start(&place, "a", &["--set", &other_plane]);
    eventually("it waits for a control plane that knows its journal", || {
        fs::read_to_string(log(&place, "a")).is_ok_and(|log| log.contains("restore its latest data"))
    });
    server.stop();
    let server = Server::start(&place, "a", &[]);
    assert_there(&place, "k", "precious");
    server.stop();
    let server = Server::start(&place, "a", &["--set", &other_plane, "--lose-objects"]);
    set(&place, "another", "one");
    let answer = Wire::connect(&place.addr(0)).ask(&json!({"type": "GET", "key": "k"}));
    assert_eq!(answer["status"], "NOT_FOUND", "people have given it up: {answer}");
    server.stop();
}

#[test]
fn a_server_does_not_take_the_name_of_one_elsewhere_on_redis() {
    let place = Place::without_journals(1);
    place.succeed(&["start", "redis", "--timeout", "2m"]);
    let redis = ["--set", "control.backend=redis"];
    let server = Server::start(&place, "a", &redis);
    set(&place, "k", "precious");
    // Another project with the same names and the same Redis.
    let text = fs::read_to_string(place.config()).expect("a configuration");
    let other = Place::without_journals(1);
    let text = text.replace(&place.addr(0), &other.addr(0));
    let text = text.replace(&place.stores().display().to_string(), &other.stores().display().to_string());
    fs::write(other.config(), text).expect("a file");
    Server::start(&other, "a", &redis).fails();
    let said = fs::read_to_string(log(&other, "a")).expect("a log");
    assert!(said.contains("is already running") && said.contains(&place.addr(0)), "{said}");
    server.stop();
    Server::start(&other, "a", &redis).fails();
    let said = fs::read_to_string(log(&other, "a")).expect("a log");
    assert!(said.contains("may have the last copy"), "{said}");
    let server = Server::start(&place, "a", &redis);
    assert_there(&place, "k", "precious");
    server.stop();
}

#[test]
fn killed_again_as_soon_as_one_has_registered_all_objects_are_there() {
    let place = Place::without_journals(3);
    let mut servers = start_all(&place);
    for round in 0..4 {
        set(&place, "k", &round.to_string());
        drop(servers);
        let before = place.names().map(|name| registered(&place, &name)).sum::<usize>();
        servers = start_all(&place);
        eventually("one has registered", || {
            place.names().map(|name| registered(&place, &name)).sum::<usize>() > before
        });
        drop(servers);
        servers = start_all(&place);
        assert_there(&place, "k", &round.to_string());
    }
    servers.into_iter().for_each(Server::stop);
}

/// How often a server has registered.
fn registered(place: &Place, name: &str) -> usize {
    fs::read_to_string(log(place, name)).map_or(0, |log| log.matches(": serving addr=").count())
}
