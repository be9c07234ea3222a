//! Tests that commands sync a large output file while they write it, so that they do not stall a journal on the same disk.

use std::{
    fs::{self, File},
    process::Command,
};

use star_test_support::{Place, star, star_program};

const MIB: usize = 1 << 20;

/// Runs a command with its stdout in the file `stdout`. Returns the bytes that it has written to `name` between syncs.
fn bytes_between_syncs(place: &Place, args: &[&str], name: &str) -> Vec<usize> {
    let mut command = Command::new("strace");
    for (variable, value) in star(place.path(), args).get_envs() {
        match value {
            Some(value) => command.env(variable, value),
            None => command.env_remove(variable),
        };
    }
    // With `-z`, no call is split over two lines.
    command.args(["-f", "-z", "-y", "-s", "0", "-o", "trace", "-e", "trace=write,fdatasync"]);
    command.arg(star_program()).args(args).current_dir(place.path());
    let status = command.stdout(File::create(place.path().join("stdout")).unwrap()).status().unwrap();
    assert!(status.success(), "{args:?}");

    let mut amounts = vec![0];
    for line in fs::read_to_string(place.path().join("trace")).unwrap().lines().filter(|line| line.contains(name)) {
        if line.contains("fdatasync(") {
            amounts.push(0);
        } else {
            *amounts.last_mut().unwrap() += line.rsplit_once("= ").unwrap().1.parse::<usize>().unwrap();
        }
    }
    amounts
}

#[test]
fn large_files_are_synced_while_they_grow_under_strace() {
    let place = Place::new(1);
    let _servers = place.up(&[]);
    let value: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(40 * MIB / 251);
    fs::write(place.path().join("input"), &value).unwrap();
    place.run(&["set", "films/long", "@input"]).expect(0);

    let commands: [(&[&str], &str); 5] = [
        (&["backup", "all.backup"], "/all.backup"),
        (&["backup", "-"], "/stdout"),
        (&["get", "films/long", "--output", "saved"], "/saved"),
        (&["get", "films/long"], "/stdout"),
        (&["cp", "--recursive", "star://films/", "copied"], "/copied/"),
    ];
    for (args, name) in commands {
        let amounts = bytes_between_syncs(&place, args, name);
        assert!(amounts.iter().sum::<usize>() >= value.len(), "{args:?}: {amounts:?}");
        assert!(amounts.iter().all(|bytes| *bytes <= 16 * MIB), "{args:?}: {amounts:?}");
    }
    for name in ["saved", "copied/long"] {
        assert!(fs::read(place.path().join(name)).unwrap() == value, "{name}");
    }

    // A pipe cannot be synced.
    assert!(star(place.path(), &["get", "films/long"]).output().unwrap().stdout == value);
}
