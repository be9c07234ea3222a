//! The triton service on a real Triton, and what is said where there is none.

use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use star_test_support::{Signal, is_running, signal, wait_until};

use crate::support::ManagedPlace;

/// A place with ports for Triton that are free.
fn place() -> (ManagedPlace, String) {
    // The place has no servers that run, and so ports to spare.
    let mut place = ManagedPlace::new(2);
    let (http, grpc) = (place.addr(0), place.addr(1));
    place.set("STAR_TRITON__HTTP", &http);
    place.set("STAR_TRITON__GRPC", &grpc);
    (place, http)
}

/// The same with Triton in it, which all tests share.
fn place_with_triton() -> (ManagedPlace, String) {
    static INSTALLED: OnceLock<PathBuf> = OnceLock::new();
    let installed = INSTALLED.get_or_init(|| {
        let profile = Path::new(env!("CARGO_BIN_EXE_service_manager")).parent().expect("the directory of the profile");
        let directory = profile.with_file_name("triton");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/triton.sh");
        assert!(Command::new(script).arg(&directory).status().expect("a script").success(), "Triton can be installed");
        directory
    });
    let (place, http) = place();
    fs::create_dir_all(place.services()).expect("a directory");
    symlink(installed, place.services().join("triton")).expect("a link");
    (place, http)
}

fn triton(services: &Value) -> &Value {
    services.as_array().and_then(|all| all.iter().find(|one| one["service"] == "triton")).unwrap_or(&Value::Null)
}

fn pid(place: &ManagedPlace) -> u32 {
    triton(&place.status().1)["processes"][0]["pid"].as_u64().expect("a pid") as u32
}

/// Loads a Python model; returns the answer.
fn load_model(http: &str) -> String {
    let model = "import triton_python_backend_utils as pb\n\
                 class TritonPythonModel:\n    def execute(self, requests):\n        return [pb.InferenceResponse([]) for r in requests]\n";
    let config = json!({"backend": "python", "output": [{"name": "y", "data_type": "TYPE_FP32", "dims": [1]}]});
    let file = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, model);
    let body = json!({"parameters": {"config": config.to_string(), "file:1/model.py": file}}).to_string();
    let mut stream = TcpStream::connect(http).expect("Triton listens");
    let path = "/v2/repository/models/m/load";
    // In one piece: Triton answers 404 where a packet ends just behind the path.
    let request = format!("POST {path} HTTP/1.1\r\nHost: t\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).expect("sent");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    // One piece of some KiB has the reason too, if Triton refuses.
    let mut answer = [0; 4096];
    let length = stream.read(&mut answer).expect("an answer");
    String::from_utf8_lossy(&answer[..length]).into_owned()
}

#[test]
fn a_service_is_started_killed_started_again_and_stopped_on_triton() {
    let (place, http) = place_with_triton();
    let started = place.succeed(&["start", "triton"]);
    assert!(started.stdout.starts_with("triton: ready after "), "{started:#?}");
    assert!(!started.stderr.contains("WARNING"), "{started:#?}");
    assert!(place.succeed(&["start", "triton"]).stdout.starts_with("triton: already running"));
    let (code, services) = place.status();
    let status = triton(&services);
    assert_eq!((code, &status["state"], &status["processes"][0]["detail"]), (0, &json!("running"), &json!("ready")));
    assert_eq!(status["processes"][0]["port"], place.ports[0]);

    let first = pid(&place);
    signal(first, Signal::KILL);
    // Its threads end one after another, and it is dead when the last one has ended.
    let dead = json!(format!("dead (was pid {first})"));
    wait_until("status says that it is dead", || {
        let (code, services) = place.status();
        code == 3 && triton(&services)["processes"][0]["detail"] == dead
    });
    let started = place.succeed(&["start", "triton"]);
    assert!(started.stderr.contains(&format!("triton is dead (was pid {first})")), "{started:#?}");

    // With a model it takes some seconds to end, and a restart waits for it.
    let answer = load_model(&http);
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    let second = pid(&place);
    let restarted = place.succeed(&["restart", "triton"]);
    assert!(!restarted.stderr.contains("killed"), "{restarted:#?}");
    let third = pid(&place);
    assert_ne!(second, third);
    let stopped = place.succeed(&["stop", "all"]);
    assert!(stopped.stdout.contains("triton: stopped in "), "{stopped:#?}");
    for pid in [first, second, third] {
        assert!(!is_running(pid), "process {pid} still runs");
    }
    assert!(!place.services().join("triton.json").exists());
    assert_eq!(triton(&place.status().1)["state"], "stopped");
}

#[test]
fn a_port_that_is_in_use_and_an_open_one_are_named_on_triton() {
    let (mut place, _) = place_with_triton();
    let busy = TcpListener::bind(place.addr(1)).expect("the port");
    let refused = place.call(&["start", "triton"]);
    assert_eq!(refused.code, Some(1), "{refused:#?}");
    let why = format!("triton cannot listen at {}: port {} is in use by process", place.addr(1), place.ports[1]);
    assert!(refused.stderr.contains(&why), "{refused:#?}");
    drop(busy);
    // Nothing is started at such an address here: the program is not there.
    place.set("STAR_TRITON__HTTP", &format!("0.0.0.0:{}", place.ports[0]));
    place.set("STAR_TRITON__PROGRAM", "/bin/false");
    let refused = place.call(&["start", "triton"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("beyond loopback"), "{refused:#?}");
    place.set("STAR_CLUSTER__OPEN", "true");
    let refused = place.call(&["start", "triton"]);
    assert!(refused.code == Some(1) && refused.stderr.contains("triton exited during startup"), "{refused:#?}");
    assert!(refused.stderr.contains("WARNING: Triton listens at 0.0.0.0:"), "{refused:#?}");
}

#[test]
fn a_client_is_refused_as_another_user_on_triton() {
    let (place, http) = place_with_triton();
    place.succeed(&["start", "triton"]);
    let ask = |user: &str| {
        let url = format!("http://{http}/v2/health/ready");
        let curl = ["curl", "--silent", "--noproxy", "*", "--write-out", "%{http_code}", &url];
        let output =
            Command::new("setpriv").args(["--reuid", user, "--regid", user, "--clear-groups"]).args(curl).output();
        String::from_utf8(output.expect("this test needs setpriv and curl").stdout).expect("text")
    };
    assert_eq!(ask("0"), "200");
    let refusal = ask("1001");
    assert!(refusal.ends_with("403") && refusal.contains("Unix user 1001"), "{refusal}");
    let sockets = fs::metadata(place.services().join("triton-sockets")).expect("a directory");
    assert_eq!(sockets.permissions().mode() & 0o777, 0o700);
    place.succeed(&["stop", "triton"]);
}

#[test]
fn where_triton_is_neither_installed_nor_configured_all_does_not_name_it() {
    let place = ManagedPlace::new(1);
    let services = place.status().1;
    let names: Vec<_> = services.as_array().expect("services").iter().map(|one| one["service"].clone()).collect();
    assert_eq!(names, ["redis", "objstore"]);
    assert!(!place.succeed(&["stop", "all"]).stdout.contains("triton"));
    assert!(place.succeed(&["status", "triton"]).stdout.contains("stopped"));
    let refused = place.call(&["start", "triton"]);
    assert_eq!(refused.code, Some(1), "{refused:#?}");
    assert!(refused.stderr.contains("hint: `make triton` installs it"), "{refused:#?}");
}

#[test]
fn a_triton_that_somebody_else_starts_is_only_shown() {
    let (mut place, http) = place();
    place.set("STAR_TRITON__PROGRAM", "none");
    for command in ["start", "stop", "restart"] {
        let refused = place.call(&[command, "triton"]);
        assert_eq!(refused.code, Some(2), "{refused:#?}");
        assert!(refused.stderr.contains("triton is not managed here: triton.program is \"none\""), "{refused:#?}");
    }
    assert!(!place.succeed(&["stop", "all"]).stdout.contains("triton"));
    let (code, services) = place.status();
    assert_eq!((code, &triton(&services)["processes"][0]["health"]), (3, &json!("unhealthy")), "{services}");

    let listener = TcpListener::bind(&http).expect("the port");
    let answers = ["HTTP/1.1 200 OK", "HTTP/1.1 400 Bad Request", "HTTP/1.1 404 Not Found", "+PONG"];
    let other = thread::spawn(move || {
        for answer in answers {
            let (mut stream, _) = listener.accept().expect("a connection");
            stream.set_read_timeout(Some(Duration::from_mins(1))).expect("a timeout");
            let mut request = [0; 200];
            let length = stream.read(&mut request).expect("a request");
            assert!(request[..length].starts_with(b"GET /v2/health/ready HTTP/1.1\r\n"));
            write!(stream, "{answer}\r\n\r\n").expect("sent");
        }
    });
    for (code, detail) in
        [(0, "ready (at "), (3, "not ready: a model is loading"), (3, "not Triton"), (3, "not Triton")]
    {
        let status = place.status();
        let shown = &triton(&status.1)["processes"][0];
        assert!(status.0 == code && shown["detail"].as_str().is_some_and(|text| text.contains(detail)), "{shown}");
        assert_eq!((&shown["pid"], &shown["port"]), (&Value::Null, &json!(place.ports[0])));
    }
    other.join().expect("all were asked");
}

#[test]
fn the_request_limit_is_raised_if_the_program_has_one() {
    for (help, is_raised) in [("--http-max-input-size <integer>", true), ("--http-port <integer>", false)] {
        let (mut place, _) = place();
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("tritonserver");
        let script =
            format!("#!/bin/sh\n[ \"$1\" = --help ] && echo '{help}' >&2 || echo \"$@\" > \"$0.args\"\nexit 1\n");
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        place.set("STAR_TRITON__PROGRAM", program.to_str().unwrap());
        place.call(&["start", "triton"]);
        let args = fs::read_to_string(program.with_extension("args")).unwrap();
        assert_eq!(args.contains("--http-max-input-size=2147483647"), is_raised, "{args}");
    }
}
