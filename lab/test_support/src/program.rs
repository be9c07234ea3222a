//! Finds the built `star` program, runs it, and checks its output.

use std::{
    env,
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use serde_json::Value;

use crate::{crashes, time_limit};

/// The commands that retry their requests until `--timeout`.
const CLIENT_COMMANDS: [&str; 13] =
    ["backup", "cp", "del", "delete", "get", "ls", "put", "restore", "rm", "scan", "set", "stat", "sync"];

/// The flags that may precede a command, and have a value.
const GLOBAL_FLAGS: [&str; 4] = ["--config", "--connect", "--key-file", "--set"];

/// Returns the path of `star`: `TEST_STAR_PROGRAM` if it is set, or else the one that was built with the test program.
pub fn star_program() -> PathBuf {
    // The test program is in `target/PROFILE/build/PACKAGE/HASH/out`.
    let built = || env::current_exe().expect("the test program").ancestors().nth(5).expect("a profile").join("star");
    env::var_os("TEST_STAR_PROGRAM").map_or_else(built, PathBuf::from)
}

/// Returns a command that runs `star` in `directory`, with piped output and no configuration from outside.
///
/// A client waits as long as the test, unless `args` has a timeout.
pub fn star(directory: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(star_program());
    command
        .args(with_timeout(args))
        .current_dir(directory)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    for (name, _) in env::vars().filter(|(name, _)| name.starts_with("STAR_")) {
        command.env_remove(name);
    }
    command.env("TEST_STAR_SYSTEM_CONFIG", "").env("STAR_S3_DEFAULT_DATA", directory.join("default-data"));
    command
}

fn with_timeout(args: &[&str]) -> Vec<String> {
    let mut words: Vec<String> = args.iter().map(|word| (*word).to_owned()).collect();
    let mut at = 0;
    while let Some(flag) = args.get(at).filter(|word| word.starts_with('-')) {
        at += if GLOBAL_FLAGS.contains(flag) { 2 } else { 1 };
    }
    let is_client = args.get(at).is_some_and(|command| CLIENT_COMMANDS.contains(command));
    if is_client && !args.iter().any(|word| word.starts_with("--timeout")) {
        words.insert(at + 1, format!("--timeout={}s", time_limit().as_secs()));
    }
    words
}

/// Returns a command that runs a shell script in `directory`, with `star` first in `PATH` and no other variable from outside.
pub fn shell_command(directory: &Path, script: &str) -> Command {
    let program = star_program();
    let programs = program.parent().expect("a directory");
    let path = format!("{}:{}", programs.display(), env::var("PATH").expect("PATH is set"));
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(directory).env_clear().env("PATH", path).env("TEST_STAR_SYSTEM_CONFIG", "");
    shell.env("STAR_CACHE_DIR", directory.join("cache"));
    shell
}

/// Runs `star` in `directory` until it exits.
pub fn run(directory: &Path, args: &[&str]) -> Run {
    Run::of(&star(directory, args).output().expect("star is built"))
}

/// Runs `star` in `directory` until it exits, with `input` on its stdin.
pub fn run_with_input(directory: &Path, args: &[&str], input: &[u8]) -> Run {
    let mut child = star(directory, args).stdin(Stdio::piped()).spawn().expect("star is built");
    let mut stdin = child.stdin.take().expect("a pipe");
    let input = input.to_vec();
    let writer = std::thread::spawn(move || stdin.write_all(&input));
    let output = child.wait_with_output().expect("the program exits");
    // The program may exit without reading everything.
    let _ = writer.join().expect("the writer does not panic");
    Run::of(&output)
}

/// The result of a program that has exited.
#[derive(Debug)]
pub struct Run {
    /// The exit code, or `None` if a signal ended the program.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error output.
    pub stderr: String,
}

impl Run {
    /// Converts a program's output to text.
    pub fn of(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let run = Self { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) };
        // A shell names the crash of a command that is not its last.
        let is_named = |words: &&str| run.stdout.contains(words) || run.stderr.contains(words);
        if crashes::is_crash(output.status)
            || ["panicked at", "Aborted", "Bus error", "Segmentation fault"].iter().any(is_named)
        {
            crashes::report(&format!("a command ended with {}: {:.300}", output.status, run.stderr));
        }
        run
    }

    /// Panics unless the program exited with this code.
    #[track_caller]
    #[allow(clippy::return_self_not_must_use, reason = "many callers only check the code")]
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:#?}");
        self
    }

    /// Parses the standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.stdout.trim()).unwrap_or_else(|error| panic!("no JSON ({error}): {self:#?}"))
    }
}

/// Returns whether `text` equals `pattern`, in which `...` matches any text.
pub fn is_match(pattern: &str, text: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once("...") else { return pattern == text };
    text.strip_prefix(start).is_some_and(|text| {
        (0..=text.len()).filter_map(|skipped| text.get(skipped..)).any(|rest| is_match(pattern, rest))
    })
}
