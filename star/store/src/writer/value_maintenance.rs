//! Runs the background work on the value log in each turn: compaction, scrubbing and verification.

use star_core::{Clock, StarId, Time, planted::is_planted, store::ValueFault};
use star_journal::{ValueRead, pause::Point};

use super::{
    Journaling, MappedStore,
    tiering::{
        compaction::Conditions,
        in_flight::Purpose,
        verification::Checker,
        walk::{Reach, Step, Walk},
    },
};

/// The most keys that compaction or a verification visits in one turn.
const KEYS_PER_TURN: usize = 512;

impl MappedStore {
    /// Does the background work of one turn. Returns whether it was time for a review.
    pub(super) fn maintain_values(&mut self, now: Time) -> bool {
        self.end_loans();
        self.handle_lost_files();
        self.evict_in_background();
        self.warm_up();
        self.compact();
        self.scrub(now);
        self.continue_census();
        self.continue_marking();
        if self.tiering.verification.has_pass() {
            self.continue_verification(now);
        }
        let is_due = self.tiering.begin_review(now);
        if is_due {
            self.search_values();
            if !self.tiering.search.is_pending() {
                self.review_files(now);
            }
        }
        is_due
    }

    /// Returns whether work that is paced by the turns needs one before `until`. Other work requests its turns.
    pub fn has_paced_work(&self, until: Time) -> bool {
        self.tiering.scrubber.is_due(until) || self.tiering.verification.has_pass()
    }

    /// Moves some more values of the current round.
    fn compact(&mut self) {
        let Some(mut walk) = self.tiering.compaction.take_walk(&self.tiering.copies) else { return };
        let is_paused = self.tiering.pause_points.is_paused(Point::ValueCompaction);
        let mut visited = 0;
        while !is_paused
            && self.tiering.in_flight.get_mut().accepts_background_reads()
            && !self.tiering.copies.is_behind()
            && !self.awaits_flush()
        {
            if visited == KEYS_PER_TURN {
                self.request_turn();
                break;
            }
            visited += 1;
            let key = match walk.next(&self.keys, &self.cold, Reach::Values) {
                Step::Resident(key) => key,
                Step::Cold(key, record) => {
                    let is_moved = record.stored().is_some_and(|stored| {
                        self.tiering.compaction.empties(stored.spot.file)
                            && self.tiering.copies.has_record(&key, stored)
                    });
                    if !is_moved || !self.load_key(&key, &record) {
                        continue;
                    }
                    key
                }
                Step::Pending => break,
                Step::End => return,
            };
            let copy = self.disk_copy(&key).filter(|(_, stored)| self.tiering.compaction.empties(stored.spot.file));
            match copy {
                Some((block, _)) if !block.is_evicted() => drop(self.store_value(block, false)),
                Some((block, stored)) if !self.tiering.faults.is_damaged(&key) => {
                    self.read_value(&key, block, stored, Purpose::Background);
                }
                _ => {}
            }
        }
        self.tiering.compaction.resume(walk);
    }

    /// Removes the value files that nothing needs, and lets compaction end a round or begin one.
    fn review_files(&mut self, now: Time) {
        let unused = self.tiering.compaction.unused_files(now, &mut self.tiering.copies);
        let unreferenced = self.unreferenced_value_files(unused.into_iter());
        self.tiering.copies.remove_files(unreferenced);
        let Some(Journaling { engine, .. }) = &self.journaling else { return };
        // The snapshots that end a round also write the values that have no disk copy yet.
        let snapshot_bytes = self.snapshot_bytes_estimate() + self.tiering.unstored_bytes();
        let conditions = Conditions {
            is_disk_low: self.is_disk_low(),
            space_bytes: self.tiering.copies.spare_bytes().saturating_sub(snapshot_bytes),
            used_bytes: self.allocator.used_bytes(),
            key_bytes: &|| engine.usage().snapshot_bytes,
            is_held: &|file| engine.holds_value_file(file),
        };
        self.tiering.compaction.review(now, &mut self.tiering.copies, self.tiering.in_flight.get_mut(), &conditions);
    }

    /// Handles the checks that have ended, and starts as many as the scrubber's rate allows by now.
    fn scrub(&mut self, now: Time) {
        if self.tiering.verification.has_checks() {
            self.finish_checks();
        }
        let live_bytes = self.tiering.copies.live_total_bytes();
        let Some(mut turn) = self.tiering.scrubber.begin_turn(now, live_bytes, || self.objects + self.cold.count())
        else {
            return;
        };
        let Some(io_pool) = self.tiering.copies.io_pool() else { return };
        let advance = |walk: &mut Walk| {
            if live_bytes == 0 { Step::End } else { walk.next(&self.keys, &self.cold, Reach::Values) }
        };
        while let Some(step) = self.tiering.scrubber.next(&mut turn, advance) {
            // Damaged values are checked too: their file may be back.
            if let Some(check) = self.check_of(step) {
                self.tiering.scrubber.begin_check(&mut turn, check.stored.value_bytes);
                self.tiering.verification.begin_check(io_pool, check, Checker::Scrubber);
            }
        }
        if self.tiering.scrubber.end_turn(now, &turn) {
            io_pool.set_scrub_position(None);
        }
    }

    /// Returns the check of a visited key's value, if that has a copy on disk.
    fn check_of(&self, step: Step) -> Option<ValueRead> {
        match step {
            Step::Resident(key) => {
                let (block, stored) = self.disk_copy(&key)?;
                Some(self.read_of(key, block, stored))
            }
            Step::Cold(key, record) => {
                Some(ValueRead::new(key, record.version(), record.header().encoding, record.stored()?))
            }
            Step::Pending | Step::End => None,
        }
    }

    /// Handles the checks that have ended, also those of a verification.
    fn finish_checks(&mut self) {
        let Some(io_pool) = self.tiering.copies.io_pool() else { return };
        let mut position = None;
        for ValueRead { key, version, stored, value, .. } in io_pool.take_verified() {
            let is_unknown = value.is_err() && !is_planted("index-cold-damage-ignored") && !self.load_now(&key);
            let is_skipped = match (self.block_of_read(&key, version, stored), value) {
                (None, _) => is_unknown,
                (Some(_), Ok(_)) => {
                    self.tiering.faults.found_intact(&key);
                    false
                }
                (Some(block), Err(ValueFault::Damaged)) => {
                    self.found_damaged(&key, block);
                    false
                }
                (Some(_), Err(_)) => true,
            };
            if self.tiering.verification.end_check(is_skipped) == Some(Checker::Scrubber) {
                self.tiering.scrubber.end_check(is_skipped);
                position = Some(key);
            }
        }
        if let Some(io_pool) = self.tiering.copies.io_pool().filter(|_| position.is_some()) {
            io_pool.set_scrub_position(position);
        }
    }

    /// Implements [`star_core::store::Repair::verify_star`]. A repair counts only once a snapshot has made it durable.
    pub(super) fn request_verification(&mut self, star: StarId, bytes_per_second: u64) -> bool {
        self.handle_lost_files();
        let Some(journaling) = &self.journaling else { return true };
        let is_durable = self.tiering.faults.is_current(star)
            && journaling.engine.has_requested_snapshot(star)
            && !self.cold.is_damaged(star);
        self.tiering.verification.request(Clock.now(), star, bytes_per_second) && (is_durable || journaling.is_idle)
    }

    /// Starts as many checks of a verification as its rate allows.
    #[cold]
    fn continue_verification(&mut self, now: Time) {
        let Some(io_pool) = self.tiering.copies.io_pool() else { return };
        let mut visited = 0;
        while visited < KEYS_PER_TURN
            && let Some(step) = self.tiering.verification.next(now, &self.keys, &self.cold)
        {
            visited += 1;
            if let Some(check) = self.check_of(step) {
                self.tiering.verification.begin_check(io_pool, check, Checker::Verification);
            }
        }
        if visited == KEYS_PER_TURN {
            self.request_turn();
        }
        self.tiering.verification.end_turn(now);
    }
}
