//! Models stay whole while many push, read and remove them.

use std::{path::Path, thread, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::Value;
use star::{Options, StarClient, StarCluster};
use star_models::{ModelError, Models, Source};
use star_test_support::block_on;
use tokio::runtime::Runtime;

/// A model whose files all say who wrote them.
fn write_model(directory: &Path, writer: usize) -> Source {
    std::fs::create_dir_all(directory.join("1")).expect("a directory");
    for (name, bytes) in [("1/model.py", 10), ("1/weights", 1_500_000), ("1/empty", 0), ("labels.txt", 100)] {
        std::fs::write(directory.join(name), vec![b'0' + writer as u8; bytes]).expect("a file");
    }
    Source::open(directory).expect("a model")
}

/// Who wrote the files that a Triton would get.
fn writer_of(body: &[u8]) -> u8 {
    let body: Value = serde_json::from_slice(body).expect("JSON");
    let files = body["parameters"].as_object().expect("parameters");
    let files = files.iter().filter(|(name, _)| name.starts_with("file:"));
    let files: Vec<_> = files.map(|(_, file)| STANDARD.decode(file.as_str().expect("text")).expect("Base64")).collect();
    assert_eq!(files.iter().map(Vec::len).sum::<usize>(), 1_500_110, "all files are there");
    let all = files.concat();
    assert!(all == vec![all[0]; all.len()], "a mixture of two models");
    all[0]
}

/// Connects a client whose timeout a loaded machine does not reach.
async fn connect(cluster: &StarCluster) -> StarClient {
    let addrs: Vec<String> = cluster.servers().map(|server| server.addr().to_owned()).collect();
    let options = Options { give_up_after: Duration::from_mins(2), ..Options::default() };
    StarClient::connect(&addrs, options).await.expect("a client")
}

/// Returns a runtime that outlives one call, so that a client keeps its connections.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// Pushes again and again; says how often nobody else came in between.
async fn write(cluster: &StarCluster, source: &Source) -> usize {
    let models = Models::new(connect(cluster).await);
    let mut done = 0;
    for _ in 0..8 {
        match models.push("m", source, |_| ()).await {
            Ok(_) => done += 1,
            Err(ModelError::Overtaken(_)) => {}
            Err(error) => panic!("{error}"),
        }
    }
    done
}

#[test]
fn readers_get_whole_models_while_pushes_race() {
    let runtime_here = runtime();
    let cluster = runtime_here.block_on(StarCluster::start_local(3)).expect("a cluster");
    let directory = tempfile::tempdir().expect("a directory");
    let source = |writer: usize| write_model(&directory.path().join(writer.to_string()), writer);
    let models = Models::new(runtime_here.block_on(connect(&cluster)));
    let read = || runtime_here.block_on(models.load_request("m"));
    assert!(matches!(read(), Err(ModelError::NotPushed(_))));
    runtime_here.block_on(models.push("m", &source(0), |_| ())).expect("the first push");

    // On threads of their own, so that nobody waits for the others.
    let sources = [1, 2, 3].map(source);
    thread::scope(|scope| {
        let writers = sources.each_ref().map(|source| scope.spawn(|| block_on(write(&cluster, source))));
        while !writers.iter().all(thread::ScopedJoinHandle::is_finished) {
            writer_of(read().expect("there is always a model").body());
        }
        let done: usize = writers.into_iter().map(|writer| writer.join().expect("it does not panic")).sum();
        assert!(done > 0, "the push that begins last is done");
    });
    runtime_here.block_on(check_end(&cluster, &models, &source(4)));
}

async fn check_end(cluster: &StarCluster, models: &Models, source: &Source) {
    // The next push leaves nothing of the others.
    let last = models.push("m", source, |_| ()).await.expect("nobody else pushes");
    assert_eq!(writer_of(models.load_request("m").await.expect("a model").body()), b'4');
    let client = connect(cluster).await;
    let keys = client.list("model-parts/", None, 1000).await.expect("a list").keys;
    assert_eq!(keys.len(), 3, "one object for each file that is not empty: {keys:?}");
    assert!(keys.iter().all(|key| key.contains(&last.model.push)), "{keys:?}");

    models.remove("m").await.expect("it is there");
    assert!(matches!(models.remove("m").await, Err(ModelError::NotPushed(_))));
    assert!(matches!(models.find("m").await, Err(ModelError::NotPushed(_))));
    assert!(models.record("m").await.expect("a record").record.removed);
    assert!(client.list("model-parts/", None, 1000).await.expect("a list").keys.is_empty());
}

#[test]
fn a_push_replaces_nothing_if_a_file_changes_or_the_key_has_another_object() {
    runtime().block_on(async {
        let cluster = StarCluster::start_local(1).await.expect("a cluster");
        let client = connect(&cluster).await;
        let models = Models::new(client.clone());
        let directory = tempfile::tempdir().expect("a directory");
        let source = write_model(directory.path(), 0);
        models.push("m", &source, |_| ()).await.expect("the first push");

        // The trainer saves again, after the push has stored the first file.
        let mut is_saved = false;
        let save = |_| {
            if !std::mem::replace(&mut is_saved, true) {
                write_model(directory.path(), 1);
            }
        };
        let old = std::fs::File::options().write(true).open(directory.path().join("1/model.py")).expect("a file");
        old.set_modified(std::time::UNIX_EPOCH).expect("a time");
        let error = models.push("m", &source, save).await.expect_err("the files are of two models");
        assert!(error.to_string().contains("changed during the push"), "{error}");
        assert_eq!(writer_of(models.load_request("m").await.expect("a model").body()), b'0');

        for other in [r#"{"learning_rate":0.1}"#, "{}", "[]", "[3]"] {
            client.set("models/settings", other).await.expect("a write");
            let error = models.push("settings", &source, |_| ()).await.expect_err("the key is taken");
            assert!(error.to_string().contains("is not a model record"), "{error}");
            assert_eq!(client.get("models/settings").await.expect("a read").expect("it stays").value, other);
        }
    });
}
