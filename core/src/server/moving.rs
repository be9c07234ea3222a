//! Clients that only read: their connections move to threads that answer from the store, and back when a client wants
//! something else.

use std::{
    net::TcpStream,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bytes::BytesMut;

/// So many reads in a row make a connection move again that came back: at first, and at most.
const READS_MIN: u32 = 4;
const READS_MAX: u32 = 1 << 16;

/// A stay at a reader thread with so many reads was worth its two moves.
const READS_WORTH_MOVING: u32 = 1024;

/// Takes connections on which clients read.
pub type ReaderDoor = Box<dyn Fn(Moving)>;

/// A client's connection between two threads. Whoever has it is the only one who reads from it and writes to it.
#[derive(Debug)]
pub struct Moving {
    /// The socket, which does not block.
    pub stream: TcpStream,
    /// What has come in and is not handled yet.
    pub input: BytesMut,
    /// Answers that the socket has not taken yet.
    pub output: Vec<u8>,
    /// What the server knows of it.
    pub pass: Pass,
}

/// Goes with a connection that moves. While it is there, the connection counts as open.
#[derive(Debug)]
pub struct Pass {
    pub(super) habit: Habit,
    pub(super) away: Arc<Away>,
}

impl Pass {
    /// Counts reads that the other thread has answered.
    pub fn note_reads(&mut self, count: u32) {
        self.habit.reads_away = self.habit.reads_away.saturating_add(count);
        self.away.reads.fetch_add(count.into(), Relaxed);
    }

    /// Whether the server's thread wants the connection back with its next request.
    pub fn is_recalled(&self) -> bool {
        self.away.is_recalled()
    }

    /// A recall says nothing about the client, so it does not make the next stay longer.
    pub(super) fn habit_on_return(&self) -> Habit {
        if self.is_recalled() { self.habit } else { self.habit.after_return() }
    }
}

/// What the server's thread shares with all connections that other threads have.
#[derive(Debug, Default)]
pub(super) struct Away {
    reads: AtomicU64,
    is_recalled: AtomicBool,
}

impl Away {
    /// Reads that were answered since the last call.
    pub(super) fn take_reads(&self) -> u64 {
        self.reads.swap(0, Relaxed)
    }

    pub(super) fn recall(&self, is_recalled: bool) {
        self.is_recalled.store(is_recalled, Relaxed);
    }

    pub(super) fn is_recalled(&self) -> bool {
        self.is_recalled.load(Relaxed)
    }
}

/// Whether a client only reads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Habit {
    reads_wanted: u32,
    reads: u32,
    /// Reads that a reader thread answered since the last move.
    reads_away: u32,
}

impl Habit {
    /// The client sent a request.
    pub(super) fn note(&mut self, is_read: bool) {
        self.reads = if is_read { self.reads.saturating_add(1) } else { 0 };
    }

    /// Whether its next read may be answered elsewhere.
    pub(super) fn only_reads(self) -> bool {
        self.reads >= self.reads_wanted
    }

    /// It came back: if that was soon, it stays four times as long as the last time.
    fn after_return(self) -> Self {
        let reads_wanted = if self.reads_away < READS_WORTH_MOVING { self.reads_wanted * 4 } else { 0 };
        Self { reads_wanted: reads_wanted.clamp(READS_MIN, READS_MAX), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_reads_moves_at_once_and_later_only_after_many_reads() {
        let mut habit = Habit::default();
        assert!(habit.only_reads(), "what comes first says what the client wants");
        let mut stays = Vec::new();
        for _ in 0..12 {
            habit = habit.after_return();
            habit.note(false);
            stays.push((1..100_000).find(|_| {
                habit.note(true);
                habit.only_reads()
            }));
        }
        assert_eq!((stays[0], stays[1], stays[11]), (Some(4), Some(16), Some(65_536)));

        // A key that is being written, once in a long while, does not keep the client away from reader threads.
        let mut pass = Pass { habit, away: Arc::default() };
        pass.note_reads(READS_WORTH_MOVING);
        assert_eq!(pass.habit_on_return().reads_wanted, READS_MIN);
    }

    #[test]
    fn a_recalled_client_may_move_again_at_once() {
        let pass = Pass { habit: Habit::default(), away: Arc::default() };
        assert!(!pass.habit_on_return().only_reads());
        pass.away.recall(true);
        assert!(pass.habit_on_return().only_reads());
    }
}
