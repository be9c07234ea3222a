//! Stores of several users of one machine: nobody reads what another user could have forged, and no server takes it up.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::{Path, PathBuf},
    process::Command,
};

use star_core::{Key, config::GroupAccess};
use star_objstore::{Answer, Claim, MappedStore, OpenError, Options, Reader};
use star_test_support::child_args;
use tempfile::TempDir;

use crate::common::{allow, options, set};

const ALICE: u32 = 1001;
const BOB: u32 = 1002;
const SHARED_GROUP: u32 = 2000;
const MIB: u64 = 1 << 20;

/// What a store says of the only key, or why it says nothing.
fn read(path: &Path) -> Result<String, OpenError> {
    let mut value = Vec::new();
    let answer = Reader::open(path)?.get(&Key::new("key"), &mut value);
    assert!(matches!(answer, Answer::Found { .. }), "{answer:?}");
    Ok(String::from_utf8(value).unwrap())
}

/// Leaves a store that answers readers for good.
fn leave_store(options: &Options, value: &str) -> Result<(), OpenError> {
    let mut store = MappedStore::create(options)?;
    assert!(set(&mut store, &Key::new("key"), 1, value.as_bytes()));
    allow(&mut store);
    std::mem::forget(store);
    Ok(())
}

/// Child process: what another user does.
#[test]
#[ignore = "child process"]
fn another_user() {
    let path = std::env::var_os("STAR_TEST_STORE").map(PathBuf::from).expect("the parent test sets this variable");
    let options = options(&path, MIB);
    let result = match std::env::var("STAR_TEST_PART").unwrap().as_str() {
        "read" => read(&path),
        "claim" => Claim::take(&path).map(|claim| claim.cluster()),
        "serve" => leave_store(&options, "of another").map(|()| "serves".to_owned()),
        "share" => {
            leave_store(&Options { group: GroupAccess::Read, ..options }, "shared").map(|()| "serves".to_owned())
        }
        part => panic!("{part}"),
    };
    println!("\nRESULT {}", result.unwrap_or_else(|error| error.to_string()));
}

/// A directory where every user may make files, like `/dev/shm`, and this program where every user may run it.
struct Machine {
    directory: TempDir,
    program: PathBuf,
}

impl Machine {
    /// Fails unless this process can switch to other users.
    fn new() -> Self {
        let status = Command::new("setpriv").args(["--reuid", "1001", "--clear-groups", "true"]).status();
        assert!(
            status.is_ok_and(|status| status.success()),
            "this test needs root and setpriv; use --skip as_another_user without them"
        );
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), Permissions::from_mode(0o1777)).unwrap();
        let program = directory.path().join("program");
        // Not by this process: what other tests start would have the program open for writing, and nobody could run it.
        assert!(Command::new("cp").arg(std::env::current_exe().unwrap()).arg(&program).status().unwrap().success());
        Self { directory, program }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Makes a directory of this user.
    fn directory(&self, name: &str, owner: u32, mode: u32) -> PathBuf {
        let path = self.path(name);
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        chown(&path, Some(owner), Some(owner)).unwrap();
        path
    }

    /// What comes of it when a user does this.
    fn run(&self, user: u32, group: u32, part: &str, store: &Path) -> String {
        let (user, group) = (user.to_string(), group.to_string());
        let output = Command::new("setpriv")
            .args(["--reuid", &user, "--regid", &group, "--clear-groups"])
            .arg(&self.program)
            .args(child_args("owners::another_user"))
            .envs([("STAR_TEST_PART", part.as_ref()), ("STAR_TEST_STORE", store.as_os_str())])
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let result = text.lines().find_map(|line| line.strip_prefix("RESULT "));
        result.unwrap_or_else(|| panic!("user {user} cannot {part}: {output:?}")).to_owned()
    }
}

fn permit(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn a_forged_store_is_not_read_from_as_another_user() {
    let machine = Machine::new();
    let store = machine.path("star/test/a");
    assert_eq!(machine.run(ALICE, ALICE, "serve", &store), "serves");
    for (mode, part) in [(0o644, "read"), (0o666, "read"), (0o666, "claim")] {
        permit(&store, mode);
        let refusal = machine.run(BOB, BOB, part, &store);
        assert!(refusal.contains("another user could have put it there"), "{part}: {refusal}");
    }
    permit(&store, 0o600);
    let refusal = read(&store).unwrap_err();
    assert!(matches!(refusal, OpenError::Untrusted { .. }), "root: {refusal}");
    assert!(refusal.to_string().contains("it belongs to user 1001"), "{refusal}");
    assert_eq!(machine.run(ALICE, ALICE, "read", &store), "of another");
}

#[test]
fn a_pipe_in_the_place_of_a_store_keeps_nobody_waiting_as_another_user() {
    let machine = Machine::new();
    let pipe = machine.path("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    permit(&pipe, 0o644);
    chown(&pipe, Some(ALICE), None).unwrap();
    let refusal = machine.run(BOB, BOB, "read", &pipe);
    assert!(refusal.contains("belongs to user 1001"), "{refusal}");
}

#[test]
fn the_stores_of_root_and_of_a_group_with_access_are_read_from_as_another_user() {
    let machine = Machine::new();
    let of_root = machine.path("root/test/a");
    leave_store(&options(&of_root, MIB), "of root").unwrap();
    permit(&of_root, 0o644);
    assert_eq!(machine.run(BOB, BOB, "read", &of_root), "of root");
    assert_eq!(read(&of_root).unwrap(), "of root");

    let shared = machine.path("star/test/a");
    assert_eq!(machine.run(ALICE, SHARED_GROUP, "share", &shared), "serves");
    assert_eq!(machine.run(BOB, SHARED_GROUP, "read", &shared), "shared");
    let refusal = machine.run(BOB, BOB, "read", &shared);
    assert!(refusal.contains("Permission denied"), "{refusal}");
}

/// Volumes of containers are often so. Another user can put a file there, but no forged one of the same owner.
#[test]
fn a_store_in_a_directory_that_every_user_may_write_is_read_from_as_another_user() {
    let machine = Machine::new();
    let store = machine.path("root/test/a");
    leave_store(&options(&store, MIB), "of root").unwrap();
    permit(&store, 0o644);
    permit(&machine.path("root"), 0o777);
    assert_eq!(machine.run(BOB, BOB, "read", &store), "of root");
}

#[test]
fn a_server_leaves_the_directory_of_another_user_alone_as_another_user() {
    let machine = Machine::new();
    let directory = machine.directory("star", ALICE, 0o777);
    let refusal = machine.run(BOB, BOB, "serve", &directory.join("test/a"));
    assert!(refusal.contains(&format!("{} belongs to user 1001", directory.display())), "{refusal}");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
}

#[test]
fn a_server_of_root_serves_in_the_directory_of_a_user_but_nothing_that_the_user_planted_as_another_user() {
    let machine = Machine::new();
    let directory = machine.directory("star", ALICE, 0o755);
    let own = options(&directory.join("test/own"), MIB);
    assert_eq!(machine.run(0, 0, "serve", &own.path), "serves");
    assert_eq!(MappedStore::open(&own).unwrap().1.objects, 1);

    let planted = options(&directory.join("planted/a"), MIB);
    assert_eq!(machine.run(ALICE, ALICE, "serve", &planted.path), "serves");
    let before = fs::read(&planted.path).unwrap();
    let refusal = MappedStore::open(&planted).unwrap_err();
    assert!(matches!(refusal, OpenError::Untrusted { .. }), "{refusal}");
    assert!(fs::read(&planted.path).unwrap() == before && fs::metadata(&planted.path).unwrap().uid() == ALICE);
    chown(&planted.path, Some(0), None).unwrap();
    assert_eq!(MappedStore::open(&planted).unwrap().1.objects, 1);
}
