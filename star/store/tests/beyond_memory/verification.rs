//! Tests of both sides of dropping a moved star (shard): a member reads back its values, and the former member frees their space.

use star_core::{Key, StarId, store::prelude::*};

use crate::{
    beyond_memory::damage::{corrupt, filled, snapshot_all, usage},
    common::STARS,
};

#[test]
fn a_verification_finds_the_damage_of_its_star_before_it_ends() {
    let mut server = filled();
    let key = Key::new("key-3");
    let star = key.star(STARS);
    let other = StarId((star.0 + 1) % STARS);
    corrupt(&server, "key-3");
    server.idle_until("another star is verified", |server| server.store.verify_star(other, 0));
    assert_eq!(server.store.damaged_keys(None, 9), []);
    server.idle_until("its star is verified", |server| server.store.verify_star(star, 0));
    assert_eq!(server.store.damaged_keys(None, 9), [key]);
    server.store.forget_verification(star);
    assert!(!server.store.verify_star(star, 0));
}

#[test]
fn dropped_stars_give_their_space_back() {
    let mut server = filled();
    let before = usage(&server).value_bytes;
    for star in (1..STARS).map(StarId) {
        while server.store.drop_objects(star, 10) == 10 {
            server.end_turn();
        }
    }
    server.state.known.retain(|key, _| Key::new(key.as_str()).star(STARS) == StarId(0));
    snapshot_all(&mut server);
    server.store.reclaim_space();
    server.idle_until("compaction", |server| usage(server).value_bytes < before * 6 / 10);
    server.stop().start().read_all();
}

#[test]
fn a_lost_file_ends_the_result_until_its_values_are_marked_or_durable_again() {
    let mut server = filled();
    let newest = Key::new("key-799");
    let star = newest.star(STARS);
    server.idle_until("the star is verified", |server| server.store.verify_star(star, 0));
    for path in server.state.files("values-") {
        std::fs::File::options().write(true).open(path).unwrap().set_len(0).unwrap();
    }
    server.idle_until("the loss is noticed", |server| !server.store.verify_star(star, 0));
    server.idle_until("the star is verified again", |server| server.store.verify_star(star, 0));
    assert!(server.store.damaged_keys(None, usize::MAX).iter().any(|key| key.star(STARS) == star));
    assert!(server.stop().start().read("key-799"), "a value that was in memory is on disk again");
}
