//! Tests that a store can always be rebuilt from its journal (write-ahead log and snapshots), however full it was, and also with less
//! memory than before.

use star_core::{Key, store::prelude::*};

use crate::{
    beyond_memory::server::{Server, Settings, Stopped},
    common::{STARS, mix},
};

const SMALL: Settings = Settings {
    capacity_bytes: 1 << 20,
    entries_max: None,
    slack_bytes: 1 << 20,
    commit_lag: 0,
    scrub_rate: 0,
    idle_after: super::server::NEVER,
};

/// Writes new keys until the store has refused twenty.
fn fill_up(server: &mut Server, next: &mut u64, bytes: usize) {
    let mut refused = 0;
    while refused < 20 {
        *next += 1;
        refused += usize::from(!server.try_set(&format!("key-{next}"), *next, bytes + mix(*next) as usize % 64));
        if next.is_multiple_of(100) {
            server.end_turn();
        }
    }
}

#[test]
fn a_store_with_a_smaller_share_starts_and_refuses_writes_until_it_fits() {
    let mut server = Stopped::new(Settings { capacity_bytes: 4 << 20, ..SMALL }).start();
    fill_up(&mut server, &mut 0, 500);
    let mut stopped = server.stop();
    stopped.settings = SMALL;
    let mut server = stopped.start();
    server.read_all();
    assert!(!server.try_set("new", 1, 500));
    let keys: Vec<String> = server.state.known.keys().skip(100).cloned().collect();
    keys.iter().for_each(|key| server.delete(key));
    fill_up(&mut server, &mut 1_000_000, 500);
    let used_bytes = server.store.usage().used_bytes;
    assert!(used_bytes.abs_diff(SMALL.capacity_bytes) < 1_000, "{used_bytes}");
}

mod soak {
    use super::*;

    #[test]
    fn a_store_that_is_filled_and_churned_always_starts_again() {
        let mut grown = 0;
        for seed in 0..12 {
            let pick = |salt: u64, count: u64| mix(seed * 1_000 + salt) % count;
            let entries_max = [None, Some(1_024), Some(4_096)][pick(0, 3) as usize];
            let commit_lag = [0, 50, 3_000][pick(1, 3) as usize];
            let mut server = Stopped::new(Settings { entries_max, commit_lag, ..SMALL }).start();
            let file_bytes = server.store.file_bytes();
            let mut next = 0;
            for round in 0..4 {
                for number in 0..pick(10 + round, 100) {
                    server.try_set(&format!("large-{number}"), next + 1, 9_000);
                }
                fill_up(&mut server, &mut next, [10, 150, 400, 900][pick(20 + round, 4) as usize]);
                let keys: Vec<String> = server.state.known.keys().cloned().collect();
                // Emptying some stars lets the others grow, so that snapshots of different moments exceed the store.
                let is_deleted = |key: &&String| match pick(30 + round, 2) {
                    0 => u64::from(Key::new(key.as_str()).star(STARS).0) % 2 == round % 2,
                    _ => Key::new(key.as_str()).hash().is_multiple_of(3),
                };
                keys.iter().filter(is_deleted).for_each(|key| server.delete(key));
                fill_up(&mut server, &mut next, [10, 150, 400, 900][pick(40 + round, 4) as usize]);
                server = server.stop().start();
                grown += usize::from(server.store.file_bytes() > file_bytes);
                assert_eq!(server.store.usage().capacity_bytes, SMALL.capacity_bytes, "seed {seed}");
                server.read_all();
            }
        }
        assert!(grown > 0, "no replay needed more than the run");
    }
}
