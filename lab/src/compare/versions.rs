//! Finds out the installed versions of the programs that `star compare` benchmarks, for the heading of its report.

use std::{io::ErrorKind, process::Command};

use crate::bench::SystemArg;

/// Returns the versions of Star and of the installed peers among `systems`, such as `star 1.2.3, redis 7.0.15`.
pub(super) fn describe(systems: &[SystemArg]) -> String {
    let mut programs = Vec::new();
    for system in systems.iter().map(|system| system.without_tls()) {
        if !programs.contains(&system) {
            programs.push(system);
        }
    }
    let peers = programs.iter().filter_map(|system| Some(format!("{} {}", system.name(), installed(*system)?)));
    std::iter::once(format!("star {}", star_core::VERSION)).chain(peers).collect::<Vec<_>>().join(", ")
}

/// Returns the program of an external system. CRAQ and the Raft store are part of this program.
fn program(system: SystemArg) -> Option<&'static str> {
    match system {
        SystemArg::Star | SystemArg::StarTls | SystemArg::StarJournal | SystemArg::Craq | SystemArg::Raft => None,
        SystemArg::Redis | SystemArg::RedisTls => Some("redis-server"),
        SystemArg::Valkey => Some("valkey-server"),
        SystemArg::Etcd => Some("etcd"),
        SystemArg::Nats => Some("nats-server"),
        SystemArg::Memcached => Some("memcached"),
    }
}

/// Returns whether a system needs a program that is not installed.
pub(super) fn is_missing(system: SystemArg) -> bool {
    let error = program(system).and_then(|program| Command::new(program).arg("--version").output().err());
    error.is_some_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Returns the version of an external system.
fn installed(system: SystemArg) -> Option<String> {
    let output = Command::new(program(system)?).arg("--version").output().ok()?;
    first_version(&String::from_utf8_lossy(&output.stdout)).map(str::to_owned)
}

fn first_version(text: &str) -> Option<&str> {
    text.split(|character: char| !character.is_ascii_digit() && character != '.')
        .find(|word| word.matches('.').count() == 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_found_in_each_program_s_output() {
        for (output, version) in [
            ("Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64", "7.0.15"),
            ("etcd Version: 3.4.23\nGit SHA: Not provided\nGo Version: go1.19.8", "3.4.23"),
            ("nats-server: v2.9.10\n", "2.9.10"),
            ("memcached 1.6.18\n", "1.6.18"),
        ] {
            assert_eq!(first_version(output), Some(version));
        }
        assert_eq!(first_version("unknown option"), None);
    }
}
