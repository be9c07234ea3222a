//! A `redis-server` of its own for each test.

use std::{
    fs,
    io::{self, Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    time::Duration,
};

use crate::{Place, Process, free_port, wait_until};

/// The settings of a server that keeps nothing on disk.
const IN_MEMORY: &str = "save \"\"\nappendonly no\nrepl-diskless-sync-delay 0";

/// A Redis server or sentinel on the loopback interface. Dropping it kills the process, and removes its directory.
#[derive(Debug)]
pub struct RedisServer {
    process: Process,
    /// The port at which it listens.
    pub port: u16,
    _place: Place,
}

impl RedisServer {
    /// Starts an empty server with these lines in its configuration, and waits until it answers.
    pub fn start(settings: &str) -> Self {
        Self::start_at(free_port(), settings)
    }

    /// Starts an empty server at a port that the test has reserved, and waits until it answers.
    pub fn start_at(port: u16, settings: &str) -> Self {
        Self::from_settings(port, &format!("{IN_MEMORY}\n{settings}"), &[])
    }

    /// Starts a replica, and waits until it answers.
    pub fn replica_of(primary: &Self, settings: &str) -> Self {
        Self::start(&format!("replicaof 127.0.0.1 {}\n{settings}", primary.port))
    }

    /// Starts a sentinel that monitors `primary` under the name `main` with a quorum of one, and waits until it answers.
    pub fn sentinel_of(primary: &Self, settings: &str) -> Self {
        let monitor = format!("sentinel monitor main 127.0.0.1 {} 1", primary.port);
        let settings = format!("{monitor}\nsentinel down-after-milliseconds main 1000\n{settings}");
        Self::from_settings(free_port(), &settings, &["--sentinel"])
    }

    /// Starts a server in `directory` with only these arguments, and waits until it accepts connections at `port`, perhaps with TLS.
    pub fn start_in(directory: &Path, port: u16, args: &[&str]) -> Self {
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1"]).args(args).current_dir(directory);
        Self::spawn(Place::empty(), command, port, || TcpStream::connect(("127.0.0.1", port)).is_ok())
    }

    /// Returns the server's URL.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Waits until the reply to a command contains `wanted`.
    #[track_caller]
    pub fn wait_for_reply(&self, command: &str, wanted: &str) {
        let has_it = || ask_redis(self.port, command).is_ok_and(|reply| reply.contains(wanted));
        wait_until(&format!("the reply to {command} contains {wanted}"), has_it);
    }

    fn from_settings(port: u16, settings: &str, args: &[&str]) -> Self {
        let place = Place::empty();
        let config = place.path().join("redis.conf");
        let text = format!("port {port}\nbind 127.0.0.1\ndir {}\n{settings}\n", place.path().display());
        fs::write(&config, text).expect("a file");
        let mut command = Command::new("redis-server");
        command.arg(config).args(args);
        Self::spawn(place, command, port, || answers_ping(port).unwrap_or(false))
    }

    fn spawn(place: Place, mut command: Command, port: u16, is_ready: impl Fn() -> bool) -> Self {
        let process = Process::spawn(command.stdout(place.open_log("redis")).stderr(place.open_log("redis")));
        let mut server = Self { process, port, _place: place };
        wait_until("Redis is ready", || {
            assert!(
                !server.process.has_exited(),
                "redis-server has exited; some tests need one that is built with TLS"
            );
            is_ready()
        });
        server
    }
}

/// Sends inline commands, separated by `\r\n`, to the Redis at a loopback port. Returns all replies, including that to a final `QUIT`.
pub fn ask_redis(port: u16, commands: &str) -> io::Result<String> {
    let mut stream = connect(port)?;
    write!(stream, "{commands}\r\nQUIT\r\n")?;
    let mut replies = String::new();
    stream.read_to_string(&mut replies)?;
    Ok(replies)
}

/// Returns whether Redis answers a PING or asks for a password. It does not send `QUIT`, which a sentinel may not know.
fn answers_ping(port: u16) -> io::Result<bool> {
    let mut stream = connect(port)?;
    stream.write_all(b"PING\r\n")?;
    let mut reply = [0; 5];
    stream.read_exact(&mut reply)?;
    Ok([*b"+PONG", *b"-NOAU"].contains(&reply))
}

fn connect(port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_mins(1)))?;
    Ok(stream)
}
