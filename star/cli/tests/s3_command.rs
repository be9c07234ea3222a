//! `star s3` as a process: its keys, its data directory, and how it starts and stops.

mod interrupted_start;
mod status;
mod storage;

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};
use star_test_support::{Cluster, LONG_LEASE, Place, Process, Run, Signal, is_match, pause, star, wait_until};
use tempfile::NamedTempFile;

use crate::locate::all_values;

type Variables<'a> = &'a [(&'a str, &'a str)];
/// An id and a secret.
type Key = [String; 2];

const AWS: Variables<'_> = &[("AWS_ACCESS_KEY_ID", "aws"), ("AWS_SECRET_ACCESS_KEY", "hunter2")];
/// `--single` reads no configuration file.
const LEASE_VARIABLE: &str = "STAR_CONTROL__LEASE_TTL_MS";
const DURABLE: &[&str] = &["--single", "--data", "data"];

/// Returns `star s3` on a free port, with all its temporary files in `place`.
fn command(place: &Place, args: &[&str], variables: Variables<'_>) -> Command {
    let mut command = star(place.path(), &[&["s3"], args].concat());
    command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY").env("STAR_S3_LISTEN", "0");
    command.env("TMPDIR", place.path().join("tmp")).env("STAR_STORE__DIRECTORY", place.path().join("stores"));
    command.env(LEASE_VARIABLE, LONG_LEASE.as_millis().to_string()).envs(variables.iter().copied());
    command
}

#[track_caller]
fn assert_fails(place: &Place, args: &[&str], variables: Variables<'_>, message: &str) {
    // With this flag, a gateway that starts by mistake ends at once.
    let extra = args.contains(&"--single").then_some("--until-stdin-closes");
    let run = Run::of(&command(place, args, variables).args(extra).output().unwrap());
    assert!(run.code > Some(0) && run.stderr.contains(message) && !run.stderr.contains("hunter2"), "{run:#?}");
}

pub(crate) struct Gateway {
    pub(crate) process: Process,
    stdout: NamedTempFile,
    stderr: NamedTempFile,
}

impl Gateway {
    fn spawn(place: &Place, args: &[&str], variables: Variables<'_>) -> Self {
        let stdout = NamedTempFile::new().unwrap();
        let stderr = NamedTempFile::new().unwrap();
        let mut command = command(place, args, variables);
        command.arg("--until-stdin-closes").stdin(Stdio::piped());
        command.stdout(stdout.reopen().unwrap()).stderr(stderr.reopen().unwrap());
        Self { process: Process::spawn(command), stdout, stderr }
    }

    pub(crate) fn start(place: &Place, args: &[&str], variables: Variables<'_>) -> Self {
        Self::spawn(place, &[args, &["--json"]].concat(), variables).ready()
    }

    fn ready(mut self) -> Self {
        wait_until("the gateway is ready", || {
            assert!(!self.process.has_exited(), "{}", self.log());
            fs::read(&self.stdout).unwrap().ends_with(b"\n")
        });
        self
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.stderr).unwrap()
    }

    pub(crate) fn report(&self) -> Value {
        read_json(self.stdout.path())
    }

    pub(crate) fn generated_key(&self) -> Key {
        let file = read_json(Path::new(self.report()["secret_file"].as_str().unwrap()));
        assert_eq!(file["id"], self.report()["access_key"]);
        ["id", "secret"].map(|field| file[field].as_str().unwrap().to_owned())
    }

    pub(crate) fn request(&self, [id, secret]: &Key, method: &str, path: &str) -> (ureq::Agent, String) {
        let host = self.report()["endpoint"].as_str().unwrap().replace("http://", "");
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        let agent = config.timeout_global(Some(Duration::from_mins(1))).build().into();
        (agent, format!("http://{host}{}", star_s3::presign(method, &host, path, id, secret)))
    }

    /// Stores the path as its own content, and returns the status. A busy machine may cause 503, which is retried.
    pub(crate) fn put(&self, key: &Key, path: &str) -> u16 {
        let (agent, url) = self.request(key, "PUT", path);
        let mut status = 0;
        wait_until("the gateway is available", || {
            status = agent.put(&url).send(path).unwrap().status().as_u16();
            status != 503
        });
        status
    }

    pub(crate) fn get(&self, key: &Key, path: &str) -> String {
        let (agent, url) = self.request(key, "GET", path);
        agent.get(url).call().unwrap().body_mut().read_to_string().unwrap()
    }
}

fn read_json(path: &Path) -> Value {
    serde_json::from_reader(File::open(path).unwrap()).unwrap()
}

pub(crate) fn key_in(place: &Place, file: &str) -> Key {
    ["id", "secret"].map(|field| read_json(&place.path().join(file))[field].as_str().unwrap().to_owned())
}

fn key(id: &str) -> Key {
    [id, "hunter2"].map(str::to_owned)
}

fn temporary_files(place: &Place) -> Vec<PathBuf> {
    place.left_behind().into_iter().filter(|path| path.to_string_lossy().contains("star-s3-")).collect()
}

#[test]
fn a_temporary_store_ignores_the_configuration_and_leaves_no_files() {
    let place = Place::new(1).with("not TOML");
    let mut first = Gateway::start(&place, &["--single", "--temporary"], &[("STAR_LOG__LEVEL", "debug")]);
    let key = first.generated_key();
    assert_eq!(first.put(&key, "/star/k"), 200);
    assert!(!first.log().contains(&key[1]));
    let config = first.report()["config"].as_str().unwrap().to_owned();
    assert!(place.run(&["--config", &config, "status"]).stdout.contains("This cluster is temporary"));
    first.process.kill();
    assert!(!temporary_files(&place).is_empty());

    let mut second =
        Gateway::start(&place, &["--temporary"], &[("STAR_S3_SINGLE", "1"), ("STAR_S3_BUCKET", "one,two")]);
    assert_eq!(second.put(&key, "/one/k"), 403);
    assert_eq!(["/one/k", "/two/k", "/star/k"].map(|path| second.put(&second.generated_key(), path)), [200, 200, 404]);
    assert_eq!(second.process.stop(Signal::INT), Some(0));
    assert_eq!(temporary_files(&place), [] as [PathBuf; 0]);
}

#[test]
fn objects_are_kept_by_default_and_no_log_has_the_secret() {
    let place = Place::new(1);
    let state = place.path().join("state");
    let variables = [("STAR_S3_DEFAULT_DATA", ""), ("XDG_STATE_HOME", state.to_str().unwrap())];
    let mut first = Gateway::start(&place, &["--single"], &variables);
    let key = first.generated_key();
    assert_eq!(first.put(&key, "/star/k"), 200);
    assert_eq!(first.process.stop(Signal::TERM), Some(0));
    // The container image names its volume like this.
    let data = state.join("star/s3");
    let variables = [("STAR_S3_DEFAULT_DATA", data.to_str().unwrap())];
    let second = Gateway::spawn(&place, &["--single", "--bucket", "other"], &variables).ready();
    assert_eq!(place.run(&["--config", "state/star/s3/config.toml", "get", "star/k"]).expect(0).stdout, "/star/k");
    for gateway in [&first, &second] {
        assert!(!(fs::read_to_string(&gateway.stdout).unwrap() + &gateway.log()).contains(&key[1]));
    }
    assert_eq!(Run::of(&command(&place, &["secret"], &variables).output().unwrap()).stdout.trim(), key[1]);
}

#[test]
fn a_shell_can_source_the_output() {
    let place = Place::new(1);
    let mut gateway = Gateway::spawn(&place, &["--single", "--data", "it's here"], &[]).ready();
    let script =
        format!(". {}; echo ${{#AWS_SECRET_ACCESS_KEY}}; ls \"$STAR_KEY_FILE\"", gateway.stdout.path().display());
    let output = place.shell(&script);
    assert!(is_match("40\n/.../it's here/client.key\n", &output), "{output}");
    // This closes stdin.
    assert!(gateway.process.wait().unwrap().success());
}

#[test]
fn a_data_directory_survives_a_kill_a_reboot_and_a_move() {
    let place = Place::new(1);
    let mut first = Gateway::start(&place, DURABLE, &[]);
    let key = first.generated_key();
    assert_fails(&place, DURABLE, &[], "is in use by another");
    assert_eq!(first.put(&key, "/star/k"), 200);
    first.process.kill();
    fs::remove_dir_all(place.path().join("stores")).unwrap();
    fs::rename(place.path().join("data"), place.path().join("moved")).unwrap();

    let args = ["--single", "--data", "moved"];
    let mut second = Gateway::start(&place, &args, &[]);
    assert_eq!((second.get(&key, "/star/k").as_str(), &second.report()["buckets"]), ("/star/k", &json!([])));
    for file in ["moved", "moved/client.key", "moved/s3-key.json"] {
        assert_eq!(fs::metadata(place.path().join(file)).unwrap().permissions().mode() & 0o077, 0, "{file}");
    }
    assert_eq!(second.process.stop(Signal::TERM), Some(0));

    let third = Gateway::start(&place, &args, AWS);
    assert_eq!(third.get(&self::key("aws"), "/star/k"), "/star/k");
    assert_eq!((third.put(&key, "/star/k"), third.report().get("secret_file")), (403, None));
}

#[test]
fn the_inner_server_requires_keys_and_they_sign_requests() {
    let place = Place::new(1);
    let gateway = Gateway::start(&place, DURABLE, AWS);
    assert_eq!(gateway.put(&key("aws"), "/star/k"), 200);
    let file = read_json(Path::new(gateway.report()["key_file"].as_str().unwrap()));
    let get = ["get", "star/k", "--connect", file["addresses"][0].as_str().unwrap()];
    let in_place = place.run(&[&get[..], &["--key-file", "data/client.key", "--transport", "shm"]].concat());
    assert_eq!(in_place.expect(0).stdout.trim(), "/star/k");
    place.run(&get).expect(1);

    let admin = |args: &[&str]| place.run(&[&["--config", "data/config.toml"], args].concat()).expect(0);
    admin(&["status"]);
    admin(&["backup", "objects.bak"]);
    admin(&["keys", "add", "app", "--write", "star/app/"]);
    let app = key_in(&place, "app.key");
    wait_until("the key works", || gateway.put(&app, "/star/app/k") == 200);
    assert_eq!(gateway.put(&app, "/star/k"), 403);
    admin(&["keys", "revoke", "app"]);
    drop(gateway);
    let gateway =
        Gateway::start(&place, DURABLE, &[("AWS_ACCESS_KEY_ID", &app[0]), ("AWS_SECRET_ACCESS_KEY", &app[1])]);
    assert_eq!(gateway.put(&app, "/star/app/k"), 403, "a revoked key in the shell is not the admin key");

    // An id that the operator has chosen does not show that it was a client key.
    let chosen = key("aws");
    fs::write(place.path().join("chosen"), chosen.join(":")).unwrap();
    admin(&["keys", "add", "chosen", "--write", "star/app/", "--credentials", "chosen"]);
    admin(&["keys", "revoke", "chosen"]);
    drop(gateway);
    assert_eq!(Gateway::start(&place, DURABLE, AWS).put(&chosen, "/star/app/k"), 403);
    let explicit = [("STAR_S3_ACCESS_KEY", &*chosen[0]), ("STAR_S3_SECRET_KEY", &*chosen[1])];
    assert_fails(&place, DURABLE, &explicit, "that of a revoked key");
}

#[test]
fn a_gateway_waits_for_its_cluster() {
    let place = Place::new(1);
    fs::write(place.path().join("secret"), "hunter2\r\n").unwrap();
    let variables = [AWS, &[("STAR_S3_ACCESS_KEY", "own"), ("STAR_S3_SECRET_KEY_FILE", "secret")]].concat();
    let [gateway, mut stopped] = [(); 2].map(|()| Gateway::spawn(&place, &["--json", "--bucket", "one"], &variables));
    wait_until("both wait", || [&gateway, &stopped].iter().all(|one| one.log().contains("waiting for the cluster")));
    assert_eq!(stopped.process.stop(Signal::TERM), Some(0));
    let _servers = Cluster::serve(&place);
    let gateway = gateway.ready();
    assert_eq!(["own", "aws"].map(|id| gateway.put(&key(id), "/one/k")), [200, 403]);
}

#[test]
fn a_gateway_follows_the_keys_of_its_cluster() {
    let place = Place::new(1);
    let keys = |args: &[&str]| place.run(&[&["keys"], args].concat()).expect(0);
    keys(&["init"]);
    let mut servers = Cluster::serve(&place);
    keys(&["add", "app", "--write", "one/"]);
    keys(&["add", "root", "--admin"]);
    let app = key_in(&place, "app.key");
    let root = key_in(&place, "root.key");
    let gateway = Gateway::start(&place, &["--bucket", "one,two"], &[AWS, &[("STAR_KEY_FILE", "app.key")]].concat());
    assert_eq!([&key("aws"), &app, &root].map(|key| gateway.put(key, "/two/k")), [403, 403, 200]);

    let no_folder = [AWS, &[("STAR_CLUSTER__KEYS_DIRECTORY", "missing")]].concat();
    assert_fails(&place, &[], &no_folder, "needs the cluster's key folder");
    assert_fails(&place, &["--key-file", "app.key"], &no_folder, "is not an admin key");
    assert_eq!(Gateway::start(&place, &["--key-file", "root.key"], &no_folder).put(&key("aws"), "/two/k"), 200);

    for step in ["begin", "switch", "finish"] {
        keys(&["rotate", step]);
    }
    assert_eq!(gateway.put(&app, "/one/k"), 200);
    keys(&["revoke", "app"]);
    wait_until("the key is refused", || gateway.put(&app, "/one/k") == 403);
    servers.kill("a");
    wait_until("the gateway notices", || gateway.log().contains("cannot confirm"));
    servers.start("a", &[]);
    assert_eq!(gateway.put(&root, "/one/k"), 200);
}

#[test]
fn mistakes_are_explained() {
    let place = Place::new(1);
    let id = ("STAR_S3_ACCESS_KEY", "own");
    for (variables, message) in [
        (&AWS[..1], "AWS_SECRET_ACCESS_KEY is not"),
        (&[("STAR_S3_SECRET_KEY", "hunter2")], "STAR_S3_ACCESS_KEY is not"),
        (&[id, ("STAR_S3_SECRET_KEY", "")], "is empty"),
        (&[id, ("STAR_S3_SECRET_KEY_FILE", "hunter2")], "cannot read the file"),
    ] {
        assert_fails(&place, &["--single"], variables, message);
    }
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for (args, message) in [
        (&["--data", "."][..], "config.toml exists"),
        (&["--data", "data", "--set", "journal.sync=off"], "syncs every write"),
        (&["--set", "journal.directory=x"], "chooses journal.directory"),
        (&["--bucket", "No_Bucket"], "--bucket"),
        (&["--temporary", "--data", "data"], "excludes --data"),
        (&["--tls-cert", "chain.pem"], "--tls-key"),
        (&["--listen", &taken.local_addr().unwrap().to_string()], "cannot listen"),
    ] {
        assert_fails(&place, &[&["--single"], args].concat(), &[], message);
    }
    assert_fails(&place, &["--data", "data"], &[], "needs --single");
    assert_eq!(place.left_behind(), [] as [PathBuf; 0]);
}

/// Changes one bit in the middle of a file.
fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_damaged_journal_names_a_flag_that_keeps_the_readable_objects() {
    let place = Place::new(1);
    let mut gateway = Gateway::start(&place, DURABLE, AWS);
    let paths = ["/star/first", "/star/damaged", "/star/last"];
    assert_eq!(paths.map(|path| gateway.put(&key("aws"), path)), [200; 3]);
    assert_eq!(gateway.process.stop(Signal::TERM), Some(0));
    let values = all_values(&place.path().join("data/journal/s3/a"));
    values.iter().find(|value| value.key == "star/damaged").expect("the object").damage();

    let mut blocked = Gateway::spawn(&place, DURABLE, AWS);
    wait_until("it names the step", || blocked.log().contains("start once with --lose-objects"));
    assert_eq!(blocked.process.stop(Signal::TERM), Some(0));
    let gateway = Gateway::start(&place, &[DURABLE, &["--lose-objects"]].concat(), AWS);
    assert_eq!([paths[0], paths[2]].map(|path| gateway.get(&key("aws"), path)), [paths[0], paths[2]]);
    assert!(place.path().join("data/journal/s3/a.damaged-1/log-1").exists());
}

#[test]
fn damaged_keys_and_control_files_are_repaired_without_losing_objects() {
    let place = Place::new(1);
    let data = place.path().join("data");
    let mut gateway = Gateway::start(&place, DURABLE, AWS);
    assert_eq!(gateway.put(&key("aws"), "/star/k"), 200);
    place.run(&["--config", "data/config.toml", "keys", "add", "app", "--write", "star/"]).expect(0);
    let app = key_in(&place, "app.key");
    assert_eq!(gateway.process.stop(Signal::TERM), Some(0));
    let control = data.join("control/s3/a/control.redb");
    let older = fs::read(&control).unwrap();

    let repair = |kept: &str, reader: &Key| {
        let mut gateway = Gateway::start(&place, &[DURABLE, &["--repair"]].concat(), AWS);
        assert_eq!(
            (gateway.get(reader, "/star/k").as_str(), gateway.put(reader, "/star/other")),
            ("/star/k", 200),
            "{kept}"
        );
        assert!(data.join(kept).exists(), "{kept}");
        assert_eq!(gateway.process.stop(Signal::TERM), Some(0));
    };
    fs::write(data.join("keys/ca.key"), "garbage").unwrap();
    assert_fails(&place, DURABLE, AWS, "start once with --repair");
    repair("keys.damaged-1/ca.key", &app);

    fs::write(&control, older).unwrap();
    let mut blocked = Gateway::spawn(&place, DURABLE, AWS);
    wait_until("it names the step", || blocked.log().contains("start once with --repair"));
    assert_eq!(blocked.process.stop(Signal::TERM), Some(0));
    repair("control/s3/a", &app);

    flip(&data.join("keys/cluster.secret"));
    assert_fails(&place, DURABLE, AWS, "start once with --repair");
    repair("keys.damaged-2/cluster.secret", &key("aws"));

    fs::write(&control, "garbage").unwrap();
    assert_fails(&place, DURABLE, AWS, "start once with --repair");
    repair("control.damaged-2/control.redb", &key("aws"));

    ["control", "keys"].iter().for_each(|name| fs::remove_dir_all(data.join(name)).unwrap());
    fs::remove_file(data.join("star-s3")).unwrap();
    assert_fails(&place, DURABLE, AWS, "start once with --repair");
    repair("keys", &key("aws"));
    assert_eq!(Gateway::start(&place, DURABLE, AWS).get(&key("aws"), "/star/k"), "/star/k");
}

mod timed {
    use super::*;

    #[test]
    fn a_pause_beyond_the_lease_causes_no_error() {
        let place = Place::new(1).with_default_lease();
        let lease_ms = star_core::config::ControlConfig::default().lease_ttl_ms.to_string();
        let gateway = Gateway::start(&place, DURABLE, &[AWS, &[(LEASE_VARIABLE, lease_ms.as_str())]].concat());
        assert_eq!(gateway.put(&key("aws"), "/star/k"), 200);
        gateway.process.signal(Signal::STOP);
        (0..80).for_each(|_| pause());
        gateway.process.signal(Signal::CONT);
        assert_eq!(gateway.get(&key("aws"), "/star/k"), "/star/k");
    }
}
