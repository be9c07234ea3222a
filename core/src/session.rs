//! What a typed client needs to name its writes: an id for each shard, and the numbers that it has not done with.

use std::{
    collections::VecDeque,
    hash::{BuildHasher, Hasher, RandomState},
};

use crate::{
    error::{Failure, FailureKind},
    ids::{ClientId, RequestId, StarId},
    key::Key,
    message::RequestBody,
    time::Clock,
};

/// A number that no other process is likely to draw: the standard library seeds its hashes from the system.
pub fn random_number() -> u64 {
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_u64(Clock.now().0);
    hasher.write_u32(std::process::id());
    hasher.finish()
}

/// A client's ids, one for each shard. It begins with `born` 1, which a shard accepts until it first evicts a client.
#[derive(Clone, Debug)]
pub struct ClientIds {
    draw: u64,
    /// By shard. Empty until a server has offered an id.
    born: Vec<u64>,
}

impl ClientIds {
    /// Returns the ids of a new client, whose `draw` no other client may have.
    pub fn new(draw: u64) -> Self {
        Self { draw, born: Vec::new() }
    }

    /// Returns the ids of a new client with a random `draw`.
    pub fn random() -> Self {
        // Servers decode up to 63 bits on their fast path.
        Self::new(random_number() >> 1)
    }

    /// Returns the ids of another client that has had the same offers.
    #[must_use]
    pub fn with_draw(&self, draw: u64) -> Self {
        Self { draw, born: self.born.clone() }
    }

    /// Returns the id for a write to `key`.
    #[inline]
    pub fn of(&self, key: &Key) -> ClientId {
        let born = if self.born.is_empty() { 1 } else { self.born[usize::from(key.star(self.born.len() as u16).0)] };
        ClientId { born, draw: self.draw }
    }

    /// Gives a write its request id. Leaves other requests as they are.
    pub fn assign(&self, body: &mut RequestBody, number: u64, behind: u64) {
        let client = match body {
            RequestBody::SetMany { entries, .. } => {
                entries.iter_mut().for_each(|entry| entry.born = self.of(&entry.key).born);
                Some(ClientId { born: 1, draw: self.draw })
            }
            _ => body.key().map(|key| self.of(key)),
        };
        if let (Some(client), Some(id)) = (client, body.request_id_mut()) {
            *id = RequestId::Counted { client, number, behind };
        }
    }

    /// Takes the id that a refusal offers. Returns false if it offers none.
    pub fn renew(&mut self, refusal: &Failure) -> bool {
        let FailureKind::UnknownClient { star, stars, born } = refusal.kind else { return false };
        self.born_mut(star, stars).map(|own| *own = born).is_some()
    }

    /// Takes the id that a server's status offers, unless this client has had an offer for that shard.
    pub fn offer(&mut self, star: StarId, stars: u16, born: u64) {
        if let Some(own @ 1) = self.born_mut(star, stars) {
            *own = born;
        }
    }

    fn born_mut(&mut self, star: StarId, stars: u16) -> Option<&mut u64> {
        self.born.resize(stars.into(), 1);
        self.born.get_mut(usize::from(star.0))
    }
}

/// Numbers given one after another, and which of them are done with.
#[derive(Clone, Debug, Default)]
pub struct Numbers {
    /// The lowest number that is not done with.
    lowest: u64,
    /// For each number from `lowest` on that was given: whether it is done with. The first never is.
    done: VecDeque<bool>,
}

impl Numbers {
    /// The next `count` numbers, as the first of them and how far it is from the lowest that is not done with; `None` if
    /// that would be more than a [`RequestId::WINDOW`].
    pub fn take(&mut self, count: u64) -> Option<(u64, u64)> {
        let behind = self.done.len() as u64;
        if behind + count > RequestId::WINDOW {
            return None;
        }
        self.done.resize(self.done.len() + count as usize, false);
        Some((self.lowest + behind, behind))
    }

    /// How far a number that is not done with is from the lowest one.
    pub fn behind(&self, number: u64) -> u64 {
        number.saturating_sub(self.lowest)
    }

    /// These numbers will not be sent again; true if the lowest has moved.
    pub fn finish(&mut self, first: u64, count: u64) -> bool {
        for number in first..first + count {
            let place = number.checked_sub(self.lowest).and_then(|place| self.done.get_mut(place as usize));
            if let Some(done) = place {
                *done = true;
            }
        }
        let before = self.lowest;
        while self.done.front() == Some(&true) {
            self.done.pop_front();
            self.lowest += 1;
        }
        self.lowest != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_moves_over_what_is_done_with() {
        let mut numbers = Numbers::default();
        assert_eq!([1, 3, 1].map(|count| numbers.take(count)), [Some((0, 0)), Some((1, 1)), Some((4, 4))]);
        assert!(!numbers.finish(1, 3), "0 may still be sent again");
        assert_eq!([0, 4].map(|number| numbers.behind(number)), [0, 4]);
        assert_eq!(numbers.take(1), Some((5, 5)));
        assert!(numbers.finish(0, 1));
        assert_eq!(numbers.take(1), Some((6, 2)), "4 is the lowest now");
        assert!(!numbers.finish(0, 1), "done with long ago");
        assert!(numbers.finish(4, 3));
        assert_eq!(numbers.take(1), Some((7, 0)));
    }

    #[test]
    fn no_more_than_a_window_is_given() {
        let mut numbers = Numbers::default();
        assert_eq!(numbers.take(RequestId::WINDOW), Some((0, 0)));
        assert_eq!(numbers.take(1), None);
        numbers.finish(0, 1);
        assert_eq!(numbers.take(1), Some((RequestId::WINDOW, RequestId::WINDOW - 1)));
    }

    #[test]
    fn an_offer_changes_only_the_id_for_its_shard() {
        let keys = || (0..).map(|number| Key::new(format!("{number}")));
        let keys = [0, 1].map(|star| keys().find(|key| key.star(2) == StarId(star)).unwrap());
        let born = |ids: &ClientIds| keys.each_ref().map(|key| ids.of(key).born);
        let refusal = |star| {
            let kind = FailureKind::UnknownClient { star: StarId(star), stars: 2, born: 7 };
            Failure::new(crate::ErrorCode::Forgotten, "").with_kind(kind)
        };
        let mut ids = ClientIds::random();
        assert_ne!(ids.of(&keys[0]), ClientIds::random().of(&keys[0]));
        assert_eq!(born(&ids), [1, 1]);
        assert!(ids.renew(&refusal(1)) && !ids.renew(&refusal(2)));
        assert_eq!(born(&ids), [1, 7]);
        ids.offer(StarId(0), 2, 30);
        ids.offer(StarId(1), 2, 40);
        assert_eq!(born(&ids), [30, 7], "the shard may know this client by its present id");
    }
}
