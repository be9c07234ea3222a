//! Models: pushed into real clusters, and loaded into a real Triton.
//!
//! Tests that need Triton have `on_triton` in their names. They take it from the directory that `STAR_TEST_TRITON` names, or
//! else from `triton` in the build directory, where `make test` installs it.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use serde_json::json;
use star_core::{Key, message::RequestBody};
use star_models::{Input, Models};
use star_test_support::{Cluster, Place, Process, Signal, block_on, free_addr, run, star, wait_until};

use crate::client::client_options;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/models");

/// A Triton without models.
struct Triton {
    addr: String,
    directory: tempfile::TempDir,
    process: Option<Process>,
}

impl Triton {
    fn start() -> Self {
        let addr = free_addr();
        let mut triton = Self { addr, directory: tempfile::tempdir().expect("a directory"), process: None };
        triton.start_again();
        triton
    }

    fn start_again(&mut self) {
        let built = Path::new(env!("CARGO_BIN_EXE_star")).ancestors().nth(2).expect("the directory of the build");
        let home = std::env::var_os("STAR_TEST_TRITON").map_or_else(|| built.join("triton"), PathBuf::from);
        let python = std::fs::read_dir(home.join("lib")).into_iter().flatten().flatten();
        let python = python.map(|entry| entry.path().join("site-packages/pytriton/tritonserver"));
        let server = python.into_iter().find(|path| path.exists()).unwrap_or_else(|| {
            panic!(
                "no Triton in {}: `make test` installs it; or set STAR_TEST_TRITON, or --skip on_triton",
                home.display()
            )
        });
        let path = std::env::var("PATH").unwrap_or_default();
        let log = std::fs::File::create(self.directory.path().join("log")).expect("a file");
        let models = self.directory.path().join("models");
        std::fs::create_dir_all(&models).expect("a directory");
        let mut command = Command::new(server.join("bin/tritonserver"));
        command
            .env("PATH", format!("{}:{path}", home.join("bin").display()))
            .arg(format!("--model-repository={}", models.display()))
            .arg(format!("--backend-directory={}", server.join("backends").display()))
            .args(["--model-control-mode=explicit", "--allow-grpc=false", "--allow-metrics=false"])
            .args(["--http-address=127.0.0.1", "--http-port", self.addr.rsplit(':').next().expect("a port")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.process = Some(Process::spawn(command));
        wait_until("Triton listens", || std::net::TcpStream::connect(&self.addr).is_ok());
    }

    /// What a model without inputs answers; `None` if it is not loaded.
    fn answer(&self, model: &str) -> Option<f64> {
        let asked = run(self.directory.path(), &["model", "infer", model, "--json", "--triton", &self.addr]);
        (asked.code == Some(0)).then(|| asked.json()["outputs"][0]["data"][0].as_f64().expect("a number"))
    }
}

/// Writes a model that answers with a number.
fn write_model(directory: &Path, number: usize) {
    std::fs::create_dir_all(directory.join("1")).expect("a directory");
    let config = "backend: \"python\"\noutput { name: \"y\" data_type: TYPE_FP32 dims: 1 }\n";
    std::fs::write(directory.join("config.pbtxt"), config).expect("a file");
    let code = format!(
        "import numpy as np, triton_python_backend_utils as pb\n\
         class TritonPythonModel:\n    def execute(self, requests):\n        \
         return [pb.InferenceResponse([pb.Tensor('y', np.array([{number}], 'float32'))]) for _ in requests]\n"
    );
    std::fs::write(directory.join("1/model.py"), code).expect("a file");
}

#[test]
fn the_examples_answer_on_triton() {
    let place = Place::new(3);
    let _servers = Cluster::serve(&place);
    let triton = Triton::start();
    let at = |args: &[&str]| place.run(&[&["model"], args, &["--triton", &triton.addr]].concat());

    let onnx = format!("{EXAMPLES}/xor.onnx");
    assert_eq!(place.run(&["model", "push", "xor", &onnx, "--json"]).expect(0).json()["version"], 1);
    place.run(&["model", "push", "sum", &format!("{EXAMPLES}/sum")]).expect(0);
    let listed = place.run(&["model", "ls", "--json"]).expect(0).json();
    assert_eq!([&listed["models"][0]["name"], &listed["models"][1]["name"]], ["sum", "xor"]);
    at(&["load", "xor"]).expect(0);
    at(&["load", "sum"]).expect(0);
    assert_eq!(
        at(&["infer", "xor", "x=[[0,0],[0,1],[1,0],[1,1]]"]).expect(0).stdout,
        "y = [[0.0],[1.0],[1.0],[0.0]]\n"
    );
    assert_eq!(at(&["infer", "sum", "x=[[1,2,3],[4,5,6]]"]).expect(0).stdout, "sum = [6.0,15.0]\n");

    // Outputs as files are inputs again.
    at(&["infer", "xor", "x=[[1,0],[1,1]]", "--out", "out"]).expect(0);
    assert_eq!(at(&["infer", "sum", "x=@out/y.npy"]).expect(0).stdout, "sum = [1.0,0.0]\n");

    // An array of the store can be an input of any model.
    place.run(&["set", "ones", "@out/y.npy"]).expect(0);
    assert_eq!(at(&["infer", "sum", "x=star:ones"]).expect(0).stdout, "sum = [1.0,0.0]\n");
    place.run(&["set", "pairs", "[[1,0]]"]).expect(0);

    // What does not fit is explained.
    for (args, code, wanted) in [
        (&["infer", "xor", "x=[[1,2,3]]"][..], 1, "has the shape [-1,2], and the value has [1,3]"),
        (&["infer", "xor", "x=[[\"a\",2]]"], 1, "\"a\" is not a valid FP32"),
        (&["infer", "xor", "z=[[1,2]]"], 1, "it takes x (FP32 [-1,2])"),
        (&["infer", "xor", "x=[[1,"], 2, "not valid JSON"),
        (&["infer", "xor"], 1, "which takes x (FP32 [-1,2])"),
        (&["infer", "sum", "x=star:none"], 3, "key \"none\" not found"),
        (&["infer", "sum", "x=star:pairs"], 1, "store.set_array(key, array)"),
        (&["infer", "none"], 1, "`star model load none`"),
        (&["load", "none"], 3, "`star model push none PATH`"),
    ] {
        let wrong = at(args).expect(code);
        assert!(wrong.stderr.contains(wanted), "{args:?} should say {wanted:?}: {wrong:#?}");
    }
    let broken = place.path().join("broken");
    for (config, code, wanted) in [
        ("backend: \"python\"", "import no_such_package", "pip install no_such_package"),
        ("backend: \"onnxruntime\"", "", "Push the .onnx file itself"),
        ("backend: \"python\"", "syntax error", "correct it and push"),
        ("no_such_setting: 1", "", "Triton's own log"),
    ] {
        write_model(&broken, 1);
        std::fs::write(broken.join("config.pbtxt"), config).expect("a file");
        std::fs::write(broken.join("1/model.py"), code).expect("a file");
        place.run(&["model", "push", "broken", "broken"]).expect(0);
        let refused = at(&["load", "broken"]).expect(1).stderr;
        assert!(refused.contains("load model \"broken\"") && refused.contains(wanted), "{wanted}: {refused}");
    }
    let nobody = free_addr();
    let missing = place.run(&["model", "load", "sum", "--triton", &nobody]).expect(1).stderr;
    assert!(missing.contains(&nobody) && missing.contains("make triton"), "{missing}");

    at(&["unload", "sum"]).expect(0);
    at(&["infer", "sum", "x=[[1]]"]).expect(1);
}

#[test]
fn requests_outlast_a_delay_of_over_ten_seconds_on_triton() {
    let place = Place::new(1);
    let _servers = Cluster::serve(&place);
    let triton = Triton::start();
    write_model(&place.path().join("m"), 7);
    place.run(&["model", "push", "m", "m"]).expect(0);
    place.run(&["model", "load", "m", "--triton", &triton.addr]).expect(0);
    // Whether Triton queues a request behind a load depends on timing. A stopped Triton delays every request.
    let process = triton.process.as_ref().expect("Triton runs");
    process.signal(Signal::STOP);
    thread::scope(|scope| {
        let answer = scope.spawn(|| triton.answer("m"));
        let unloaded = scope.spawn(|| run(place.path(), &["model", "unload", "other", "--triton", &triton.addr]));
        block_on(async { tokio::time::sleep(Duration::from_secs(13)).await });
        process.signal(Signal::CONT);
        assert_eq!(answer.join().expect("the command runs"), Some(7.0));
        unloaded.join().expect("the command runs").expect(0);
    });
}

#[test]
fn followers_survive_every_kill_on_triton() {
    let place = Place::new(3);
    let mut servers = Cluster::serve(&place);
    let mut triton = Triton::start();
    let push = |number| {
        write_model(&place.path().join("m"), number);
        place.run(&["model", "push", "m", "m"]).expect(0);
    };
    let follow = |triton: &Triton| {
        let log = std::fs::File::create(place.path().join("follow.log")).expect("a file");
        let mut command = star(place.path(), &["model", "follow", "--timeout", "2s", "--triton", &triton.addr]);
        Process::spawn(command.stdout(Stdio::null()).stderr(log))
    };
    let mut follower = follow(&triton);
    push(1);
    wait_until("the model is loaded", || triton.answer("m") == Some(1.0));
    push(2);
    wait_until("the new model is loaded", || triton.answer("m") == Some(2.0));

    triton.process.take().expect("Triton runs").kill();
    triton.start_again();
    wait_until("Triton has its model again", || triton.answer("m") == Some(2.0));

    follower.kill();
    push(3);
    follower = follow(&triton);
    wait_until("the next follower goes on", || triton.answer("m") == Some(3.0));

    // All servers are gone, and then there is a new and empty store.
    servers.stop_all(Signal::KILL);
    std::fs::remove_dir_all(place.path().join("stores")).expect("the stores");
    let log = place.path().join("follow.log");
    let says = |text: &str| std::fs::read_to_string(&log).is_ok_and(|log| log.contains(text));
    wait_until("the follower misses the store", || says("sync failed, retrying"));
    assert_eq!(triton.answer("m"), Some(3.0));
    servers = Cluster::serve(&place);
    wait_until("the follower has found the store", || says("sync resumed"));
    assert_eq!(triton.answer("m"), Some(3.0), "an empty store changes nothing");
    push(4);
    wait_until("the model of the new store is loaded", || triton.answer("m") == Some(4.0));

    place.run(&["model", "rm", "m"]).expect(0);
    wait_until("the model is unloaded", || triton.answer("m").is_none());
    assert_eq!(follower.stop(Signal::INT), Some(130));
    drop(servers);
}

/// Reads each part with one plain GET, which the server refuses above its limit.
#[test]
fn a_part_has_at_most_the_limit_of_a_value_and_a_record_may_be_longer() {
    const LIMIT: usize = 5 << 20;
    let place = Place::new(1).with("[limits]\nvalue_bytes_max = \"5 MiB\"");
    let _server = Cluster::serve(&place);
    write_model(&place.path().join("m"), 1);
    let weights: Vec<u8> = (0..LIMIT + (2 << 20)).map(|at| (at % 251) as u8).collect();
    let files = [("1/a", &weights[..LIMIT]), ("1/b", &weights[..])];
    for (path, bytes) in files {
        std::fs::write(place.path().join("m").join(path), bytes).expect("a file");
    }
    place.run(&["model", "push", "m", "m"]).expect(0);
    block_on(async {
        let client = star::StarClient::connect(&place.addrs, client_options()).await.expect("a client");
        let models = Models::new(client.clone());
        let pushed = models.find("m").await.expect("a model");
        for (number, (file, (_, wanted))) in pushed.model.files.iter().zip(files).enumerate() {
            let (parts, mut bytes) = (file.bytes.div_ceil(file.part_bytes as u64), Vec::new());
            assert_eq!(parts, number as u64 + 1, "{file:?}");
            for part in 0..parts {
                let key = Key::new(format!("model-parts/m/{}/{number}/{part}", pushed.model.push));
                bytes.extend_from_slice(&client.call(RequestBody::Get { key }.into()).await.expect("a part").value);
            }
            assert!(bytes == wanted && models.read(&pushed, number).await.expect("a file") == wanted, "{file:?}");
        }
    });

    for number in 0..100 {
        std::fs::write(place.path().join(format!("m/1/file-{number}")), "").expect("a file");
    }
    let small = Place::new(1).with("[limits]\nvalue_bytes_max = \"4 KiB\"");
    let _other = Cluster::serve(&small);
    for (path, _) in files {
        std::fs::remove_file(place.path().join("m").join(path)).expect("a file");
    }
    small.run(&["model", "push", "m", place.path().join("m").to_str().expect("UTF-8")]).expect(0);
    assert!(small.run(&["get", "models/m"]).expect(0).stdout.len() > 4 << 10);
    assert!(small.run(&["model", "ls", "--json"]).expect(0).stdout.contains("\"m\""));
}

mod soak {
    use super::*;

    /// 200 MiB, more than any value may have, in a cluster with a small limit.
    #[test]
    fn a_large_model_survives_kills_during_its_push() {
        let place = Place::new(3).with_capacity("512 MiB").with("[limits]\nvalue_bytes_max = \"100 KiB\"");
        let mut servers = Cluster::serve(&place);
        write_model(&place.path().join("m"), 1);
        place.run(&["model", "push", "m", "m"]).expect(0);
        let old = place.run(&["model", "ls", "--json"]).expect(0).json();

        let weights: Vec<u8> =
            (0..50 << 20_u32).flat_map(|number: u32| number.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
        std::fs::write(place.path().join("m/1/weights"), &weights).expect("a file");
        let parts = || {
            let keys = place.run(&["ls", "model-parts/", "--all", "--json"]).expect(0).json();
            keys["keys"].as_array().expect("keys").len()
        };
        let begin = || {
            let push = Process::spawn(star(place.path(), &["model", "push", "m", "m", "--json"]));
            let before = parts();
            wait_until("some parts are stored", || parts() > before + 100);
            push
        };
        begin().kill();
        assert_eq!(place.run(&["model", "ls", "--json"]).expect(0).json(), old, "a killed push changes nothing");

        let mut push = begin();
        servers.kill("c");
        assert!(push.wait().expect("it ends").success(), "a push continues when a server dies");
        // 100 KiB each, and config.pbtxt is in the record.
        assert_eq!(parts(), 1 + 2048, "nothing of the killed push is left");

        block_on(async {
            let client = star::StarClient::connect(&place.addrs, client_options()).await.expect("a client");
            let models = Models::new(client);
            let pushed = models.find("m").await.expect("a model");
            assert_eq!(pushed.model.files[1].path, "1/weights");
            assert!(models.read(&pushed, 1).await.expect("its weights") == weights, "byte for byte");
        });
        let removed = place.run(&["model", "rm", "m", "--json"]).expect(0).json();
        assert_eq!(removed, json!({"status": "OK", "model": "m"}));
        assert_eq!(parts(), 0);
    }

    #[test]
    fn ten_replacements_fail_no_request_on_triton() {
        let place = Place::new(3);
        let _servers = Cluster::serve(&place);
        let triton = Triton::start();
        let replace = |number| {
            write_model(&place.path().join("m"), number);
            place.run(&["model", "push", "m", "m"]).expect(0);
            place.run(&["model", "load", "m", "--triton", &triton.addr]).expect(0);
        };
        replace(0);
        let ended = AtomicBool::new(false);
        let answers = thread::scope(|scope| {
            let traffic = scope.spawn(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
                let server = star_models::Triton::new(&triton.addr);
                let mut answers = Vec::new();
                while !ended.load(Ordering::Relaxed) {
                    let outputs =
                        runtime.block_on(server.infer("m", &[] as &[(String, Input)])).expect("no request fails");
                    answers.push(outputs[0].to_json()[0].as_f64().expect("a number") as usize);
                }
                answers
            });
            (1..=10).for_each(replace);
            ended.store(true, Ordering::Relaxed);
            traffic.join().expect("no request fails")
        });
        assert!(answers.is_sorted(), "old answers, then new ones");
        let mut seen = answers;
        seen.dedup();
        assert!(seen.len() > 5, "{seen:?}");
        assert_eq!(triton.answer("m"), Some(10.0));
    }
}
