//! The writes that the head has decided, so that it decides none twice.

use std::collections::BTreeSet;

/// Which writes of one origin need no decision any more. They come in order but for those that were lost.
#[derive(Debug, Default)]
pub(crate) struct Decided {
    /// Those with lower numbers.
    below: u64,
    /// Those among the others.
    after: BTreeSet<u64>,
}

impl Decided {
    /// The origin says that its writes below `oldest` are finished.
    pub(crate) fn finished_below(&mut self, oldest: u64) {
        if oldest > self.below {
            self.below = oldest;
            self.after = self.after.split_off(&oldest);
            self.close_up();
        }
    }

    /// Notes a write as decided; false if it was before.
    pub(crate) fn take(&mut self, number: u64) -> bool {
        if number == self.below {
            self.below += 1;
        } else if number < self.below || !self.after.insert(number) {
            return false;
        }
        self.close_up();
        true
    }

    fn close_up(&mut self) {
        while self.after.first() == Some(&self.below) {
            self.after.pop_first();
            self.below += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_decided_once_whatever_the_order() {
        let mut decided = Decided::default();
        decided.finished_below(100);
        assert!(!decided.take(99), "finished before");
        assert!(decided.take(100) && decided.take(102) && !decided.take(102));
        assert_eq!((decided.below, decided.after.len()), (101, 1));
        assert!(decided.take(101) && !decided.take(101));
        assert_eq!((decided.below, decided.after.len()), (103, 0));
        assert!(decided.take(110));
        decided.finished_below(110);
        assert_eq!((decided.below, decided.after.len()), (111, 0));
    }
}
