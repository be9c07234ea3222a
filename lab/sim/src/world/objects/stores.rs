//! Checks the chunks, heads and catalogs in one server's store.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

use star_core::{
    ids::StarId,
    key::Key,
    object::{Catalog, FEED_RUN, RunId, Trailer, is_internal},
    store::{first_keys, prelude::*},
};

use super::{clocks::Clocks, ledger::Ledger, served_stars};
use crate::campaign::Star;

/// Longer than any short lifetime, so that nothing expires while the final checks run.
const SOON_MS: u64 = 60_000;

/// Lets `inspect` see the keys that are only on disk.
pub(super) fn with_all_keys<N: Deref<Target = Star>, T>(mut node: N, inspect: impl FnOnce(&mut N) -> T) -> T {
    node.store().hide_cold_keys(false);
    let result = inspect(&mut node);
    node.store().hide_cold_keys(true);
    result
}

/// Checks the modification times, that the catalogs match the objects, and that each readable head has all its chunks.
///
/// `has_min_copies`: a server outside a view may have applied uncommitted writes, to keep them during its catch-up.
pub(super) fn check(
    node: &Star,
    ledger: &mut Ledger,
    clocks: &Clocks,
    now: u64,
    has_min_copies: bool,
) -> Result<(), String> {
    let store = node.store();
    let stars = node.config().stars;
    let values: BTreeMap<&Key, &[u8]> = store.objects().map(|(key, _, value)| (key, value)).collect();
    let mut catalogs = vec![Catalog::default(); stars.into()];
    for key in values.keys() {
        let header = store.header_of(key).expect("a listed key has an object");
        let star = key.star(stars);
        catalogs[usize::from(star.0)].add(key, header.trailer);
        if has_min_copies && !node.replicas()[usize::from(star.0)].view().is_member(node.config().me) {
            continue;
        }
        // The segments of feeds have no time.
        let is_segment = ledger.has_feeds && is_internal(key.as_str()) && header.modified.ms().is_none();
        if header.trailer.is_none() && !is_segment {
            ledger.check_time(key, header.version, header.modified.ms())?;
        }
        if header.trailer.is_none() || is_internal(key.as_str()) {
            continue;
        }
        let Some(write) = ledger.identify(key, &header.info(), clocks, now)? else { continue };
        // A server that has just caught up may have deleted the chunks of a head that its log is about to replace.
        if !served_stars(node).any(|served| served == star) || store.look_up(key).1 {
            continue;
        }
        for (part, bytes) in ledger.writes[write].chunks(0..header.size()) {
            if values.get(&part.run.chunk_key(part.index, star, stars)).copied() != Some(&bytes[..]) {
                return Err(format!("a head has all its chunks: {key} lacks {part:?} of write {write}"));
            }
        }
    }
    match (0..stars).find(|star| *store.catalog(StarId(*star)) != catalogs[usize::from(*star)]) {
        Some(star) => Err(format!("the catalog of shard {star} differs from one that is built from the objects")),
        None => Ok(()),
    }
}

/// Describes a hold, an unreferenced chunk, or an object that is about to expire, in a star that the server serves.
pub(super) fn leftover(node: &Star, now_ms: u64) -> Option<String> {
    let store = node.store();
    let keys: Vec<Key> = served_stars(node).flat_map(|star| first_keys(store, star, usize::MAX)).collect();
    let trailer = |key: &Key| store.header_of(key)?.trailer;
    let referenced: BTreeSet<RunId> =
        keys.iter().filter_map(trailer).flat_map(Trailer::runs).map(|run| run.id).collect();
    keys.iter().find_map(|key| {
        let what = match RunId::of_chunk(key.as_str()) {
            Some(run) => (!referenced.contains(&run)).then_some("an unreferenced chunk"),
            None if trailer(key).is_some_and(|trailer| trailer.runs().iter().any(|run| run.id == FEED_RUN)) => None,
            None if is_internal(key.as_str()) => Some("a hold"),
            None => (trailer(key)?.expires_ms()? < now_ms + SOON_MS).then_some("a due object"),
        };
        Some(format!("{} is left at server {}: {key:?}", what?, node.config().me))
    })
}
