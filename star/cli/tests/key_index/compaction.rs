//! Tests that deletes free the space of key indexes: on request, and on a disk that is completely full.

use std::io::Write;

use star_test_support::{PausePoint, run_on_tmpfs};

use super::*;

fn number(index: &Value, pointer: &str) -> u64 {
    index.pointer(pointer).and_then(Value::as_u64).unwrap()
}

#[test]
fn the_command_compacts_all_servers_and_fails_unless_each_has_confirmed() {
    let place = small_place(3);
    let mut running = filled(&place);
    place.run(&["index", "compact"]).expect(0);
    let before = place.addrs.iter().map(|addr| number(&index(addr), "/bytes")).collect::<Vec<_>>();

    // Too few for a checkpoint of their own.
    assert_eq!(connect(&place.addrs[0]).delete_prefix("dir-3/key-031").unwrap(), 100);
    let paused = PausePoint::new(place.path(), "index-compaction");
    let compacted = std::thread::scope(|scope| {
        let command = scope.spawn(|| place.run(&["--json", "index", "compact"]));
        wait_until("the deletes are in the index", || {
            pause();
            place.addrs.iter().all(|addr| number(&index(addr), "/compaction/pending_deletes") == 0)
        });
        let shown = place.run(&["--json", "index"]).expect(0).json();
        assert!(number(&shown, "/servers/b/compaction/reclaimable_bytes") > 0 && !command.is_finished(), "{shown}");
        drop(paused);
        command.join().unwrap()
    });
    let compacted = compacted.expect(0).json();
    for ((name, addr), before) in place.names.iter().zip(&place.addrs).zip(before) {
        assert!(number(&compacted["servers"][name], "/bytes") <= before - 100 * 64, "{before}: {compacted}");
        assert_eq!(number(&index(addr), "/compaction/reclaimable_bytes"), 0);
    }
    assert!(place.run(&["index"]).expect(0).stdout.contains("b: "));
    running.restart("b");
    check(&place.addrs[1], |number| (!(3_100..3_200).contains(&number)).then_some(0));

    running.kill("b");
    let failed = place.run(&["index", "compact"]).expect(1);
    assert!(failed.stderr.contains("server b: it does not answer"), "{}", failed.stderr);
}

#[test]
fn deletes_free_the_indexes_of_64_stars_after_another_program_took_all_bytes_on_a_small_disk() {
    run_on_tmpfs("key_index::compaction::on_a_full_disk", 200);
}

#[test]
#[ignore = "child process"]
fn on_a_full_disk() {
    let disk = PathBuf::from(std::env::var_os("STAR_TEST_SMALL").expect("the parent test mounts a disk"));
    let place =
        Place::new(1).with_cluster("stars = 64").with(&format!("[service]\ndirectory = \"{}/star\"", disk.display()));
    place.edit_config("[store]\n", "[store]\nentries_max = 3900\n");
    let mut running = filled(&place);
    let addr = &place.addrs[0];
    place.run(&["index", "compact"]).expect(0);
    let before = number(&index(addr), "/bytes");

    let mut foreign = fs::File::create(disk.join("foreign")).unwrap();
    for bytes in [1 << 20, 1] {
        while foreign.write_all(&vec![1; bytes]).is_ok() {}
    }
    let client = connect(addr);
    wait_until("writes are refused", || {
        client.set("probe", "value").is_err_and(|error| error.has_code(ErrorCode::NoSpace))
    });
    for directory in [0, 2, 4, 6] {
        assert_eq!(client.delete_prefix(&format!("dir-{directory}/")).unwrap(), 1_000);
    }
    let freed_min = 4_000 * value(0, 0).len() as u64;
    wait_until("the space returns", || {
        pause();
        let index = index(addr);
        number(&index, "/bytes") <= before - freed_min
            && number(&index, "/compaction/pending_deletes") + number(&index, "/compaction/reclaimable_bytes") == 0
    });
    place.run(&["index", "compact"]).expect(0);
    running.restart("a");
    check(addr, |number| (![0, 2, 4, 6].contains(&(number / 1_000))).then_some(0));
}
