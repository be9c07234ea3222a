//! Which servers a subscription listens to, and which of them tells it of which star. Pure: servers are only named here.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use star_core::{
    KeyRef, StarId,
    message::{Position, SERVICE_LIST},
};

use super::{
    directory::{Attempt, Directory, Server},
    subscribe::{Answer, Event, WAIT},
};

/// Beyond the time that a server may keep a question, an answer is late after this.
const LATE_AFTER: Duration = Duration::from_secs(1);
/// A server that is late for so long is left for others, even if the views still name it.
const LEAVE_AFTER: Duration = Duration::from_secs(5);
/// Pauses before a server that failed is asked again.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How old the views may be while a star has no working server.
const VIEWS_AGE_MAX: Duration = Duration::from_millis(200);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Ears {
    all: Vec<Ear>,
    /// For each star the number of the ear that hears of it. Empty before the first view.
    stars: Vec<Option<u64>>,
    last: u64,
    views_age: Duration,
}

/// A server that is listened to.
#[derive(Debug)]
struct Ear {
    number: u64,
    server: Arc<Server>,
    /// Where it goes on; `None` before the first answer.
    position: Option<Position>,
    /// The stars of which the server is told every change, by its own word. Its first answer lists them.
    serves: BTreeSet<StarId>,
    is_asked: bool,
    /// How long the question under way has taken.
    waited: Duration,
    /// Questions that failed since the last answer.
    failures: u32,
}

impl Ear {
    fn late_by(&self) -> Option<Duration> {
        let wait = if self.position.is_some() { WAIT } else { Duration::ZERO };
        self.waited.checked_sub(wait + LATE_AFTER)
    }

    fn is_well(&self) -> bool {
        self.failures == 0 && self.late_by().is_none()
    }

    /// Whether it hears every change of a star from now on.
    fn hears(&self, star: StarId) -> bool {
        self.is_well() && self.serves.contains(&star)
    }
}

impl Ears {
    pub(super) fn hears_all(&self) -> bool {
        !self.stars.is_empty() && self.stars.iter().all(Option::is_some)
    }

    pub(super) fn hears_any(&self) -> bool {
        self.stars.iter().any(Option::is_some)
    }

    /// Whether to ask who serves what before the next [`Self::cover`].
    pub(super) fn wants_views(&mut self) -> bool {
        let is_open = !self.stars.is_empty() && (!self.hears_all() || self.all.iter().any(|ear| !ear.is_well()));
        let wants = self.stars.is_empty() && self.last == 0 && self.views_age > Duration::ZERO
            || is_open && self.views_age >= VIEWS_AGE_MAX;
        if wants {
            self.views_age = Duration::ZERO;
        }
        wants
    }

    /// Finds an ear for each star that has none, as few as it takes; `first`: the place of the server to prefer.
    pub(super) fn cover(&mut self, directory: &Directory, first: usize, events: &mut VecDeque<Event>) {
        self.stars.resize(directory.stars().count(), None);
        self.leave_the_late(directory);
        for (star, heard_by) in directory.stars().zip(&mut self.stars).filter(|(_, heard_by)| heard_by.is_none()) {
            if let Some(ear) = self.all.iter().find(|ear| ear.hears(star)) {
                *heard_by = Some(ear.number);
                say_missed(events);
            }
        }
        let is_awaited = |star: StarId| {
            let may = |ear: &Ear| ear.position.is_none() && ear.is_well() && directory.serves(&ear.server, star);
            self.all.iter().any(may)
        };
        let is_open = |star: &StarId| self.stars[usize::from(star.0)].is_none();
        let open: Vec<StarId> = directory.stars().filter(|star| is_open(star) && !is_awaited(*star)).collect();
        // Those that are listened to and do not serve it, whatever the views say.
        let tried: Vec<String> = self.all.iter().map(|ear| ear.server.client.addr().to_owned()).collect();
        for (server, stars) in directory.cover(&open, &tried, Attempt { first, number: 0 }) {
            let is_new = !tried.iter().any(|addr| addr == server.client.addr());
            if is_new && stars.iter().any(|star| directory.serves(&server, *star)) {
                self.last += 1;
                let (number, position, serves) = (self.last, None, BTreeSet::new());
                let (is_asked, waited, failures) = (false, Duration::ZERO, 0);
                self.all.push(Ear { number, server, position, serves, is_asked, waited, failures });
            }
        }
        let stars = &self.stars;
        let open: Vec<StarId> = directory.stars().filter(|star| stars[usize::from(star.0)].is_none()).collect();
        self.all.retain(|ear| {
            stars.contains(&Some(ear.number)) || open.iter().any(|star| directory.serves(&ear.server, *star))
        });
    }

    /// Stars of servers that do not answer go by the views.
    fn leave_the_late(&mut self, directory: &Directory) {
        for ear in self.all.iter().filter(|ear| ear.late_by().is_some()) {
            let is_left = |star: StarId| {
                let others =
                    directory.all().iter().filter(|one| !one.health.is_silent() && one.name != ear.server.name);
                let has_others = others.into_iter().any(|one| directory.serves(one, star));
                !directory.serves(&ear.server, star) || (has_others && ear.late_by() >= Some(LEAVE_AFTER))
            };
            for (star, heard_by) in (0..).map(StarId).zip(&mut self.stars) {
                if *heard_by == Some(ear.number) && is_left(star) {
                    *heard_by = None;
                }
            }
        }
    }

    /// Whom to ask now: the ear's number, its server, where it goes on, and the pause before.
    pub(super) fn whom_to_ask(&mut self) -> Vec<(u64, Arc<Server>, Option<Position>, Duration)> {
        let due = self.all.iter_mut().filter(|ear| !ear.is_asked);
        let ask = |ear: &mut Ear| {
            (ear.is_asked, ear.waited) = (true, Duration::ZERO);
            let pause = match ear.failures {
                0 => Duration::ZERO,
                failures => (PAUSE_MIN * (1 << failures.min(10))).min(PAUSE_MAX),
            };
            (ear.number, Arc::clone(&ear.server), ear.position, pause)
        };
        due.map(ask).collect()
    }

    /// An answer, or none any more that is of use.
    pub(super) fn take(&mut self, number: u64, answer: Answer, events: &mut VecDeque<Event>) {
        let Self { all, stars, .. } = self;
        let Some(ear) = all.iter_mut().find(|ear| ear.number == number) else { return };
        (ear.is_asked, ear.waited, ear.failures) = (false, Duration::ZERO, 0);
        ear.position = Some(answer.next);
        if answer.missed && stars.contains(&Some(number)) {
            say_missed(events);
        }
        let count = stars.len() as u16;
        for notice in answer.notices {
            if !notice.key.is_empty() {
                let star = KeyRef::new(&notice.key).star(count.max(1));
                if stars.get(usize::from(star.0)) == Some(&Some(number)) {
                    events.push_back(Event::Changed(notice));
                }
                continue;
            }
            if notice.version == SERVICE_LIST {
                ear.serves.clear();
                continue;
            }
            let star = StarId(notice.version.0 as u16);
            let Some(heard_by) = stars.get_mut(usize::from(star.0)) else { continue };
            if notice.value_bytes.is_none() {
                ear.serves.remove(&star);
                if *heard_by == Some(number) {
                    *heard_by = None;
                }
            } else {
                ear.serves.insert(star);
                if heard_by.is_none() {
                    *heard_by = Some(number);
                    say_missed(events);
                }
            }
        }
        // A list that came anew has not named what was lost before it.
        for (star, heard_by) in (0..).map(StarId).zip(stars) {
            if *heard_by == Some(number) && !ear.serves.contains(&star) {
                *heard_by = None;
            }
        }
    }

    /// A question failed. The first time may be the connection's fault alone, and then nothing is lost.
    pub(super) fn failed(&mut self, number: u64) {
        let Some(ear) = self.all.iter_mut().find(|ear| ear.number == number) else { return };
        (ear.is_asked, ear.waited) = (false, Duration::ZERO);
        ear.failures = ear.failures.saturating_add(1);
        if ear.failures > 1 {
            self.stars.iter_mut().filter(|heard_by| **heard_by == Some(number)).for_each(|heard_by| *heard_by = None);
        }
    }

    /// Questions were lost on the way, nobody knows which.
    pub(super) fn ask_all_again(&mut self) {
        self.all.iter_mut().for_each(|ear| ear.is_asked = false);
    }

    /// So much time was spent waiting for answers.
    pub(super) fn note_time(&mut self, spent: Duration) {
        self.views_age += spent;
        self.all.iter_mut().filter(|ear| ear.is_asked).for_each(|ear| ear.waited += spent);
    }
}

/// Once is enough until something else was said.
fn say_missed(events: &mut VecDeque<Event>) {
    if events.back() != Some(&Event::Missed) {
        events.push_back(Event::Missed);
    }
}

#[cfg(test)]
mod tests {
    use star_core::{Version, message::Notice};

    use super::*;
    use crate::directory::tests::directory;

    fn notice(key: &str, version: u64, value_bytes: Option<u64>) -> Notice {
        Notice { key: key.into(), version: Version(version), value_bytes }
    }

    fn answer(missed: bool, notices: Vec<Notice>) -> Answer {
        Answer { notices, missed, next: Position { life: 1, number: 1 } }
    }

    /// The list with which a server begins.
    fn list(stars: &[u64]) -> Answer {
        let all = std::iter::once(SERVICE_LIST.0).chain(stars.iter().copied());
        answer(false, all.map(|star| notice("", star, Some(0))).collect())
    }

    /// A key of this star, of two.
    fn key_of(star: u16) -> String {
        (0..99).map(|number| format!("k{number}")).find(|key| KeyRef::new(key).star(2) == StarId(star)).unwrap()
    }

    fn asked(ears: &mut Ears) -> Vec<(String, u64)> {
        ears.whom_to_ask().into_iter().map(|(number, server, ..)| (server.name.clone(), number)).collect()
    }

    #[test]
    fn every_star_is_heard_of_once_and_gaps_are_told() {
        let (mut ears, mut events) = (Ears::default(), VecDeque::new());
        let views = directory(3, &[&[0, 1], &[1, 2]]);
        ears.cover(&views, 0, &mut events);
        assert_eq!(asked(&mut ears), [("b".to_owned(), 1)], "one is enough");
        ears.take(1, list(&[0, 1]), &mut events);
        assert!(ears.hears_all());
        events.clear();
        let change = |star| notice(&key_of(star), 1, Some(1));
        ears.take(1, answer(false, vec![change(0), notice("", 1, None), change(1)]), &mut events);
        assert_eq!(
            events.drain(..).collect::<Vec<_>>(),
            [Event::Changed(change(0))],
            "of the other it hears nothing more"
        );
        ears.cover(&views, 0, &mut events);
        assert_eq!(asked(&mut ears), [("b".to_owned(), 1), ("c".to_owned(), 2)]);
        ears.take(2, list(&[1]), &mut events);
        ears.take(2, answer(false, vec![change(1), change(0)]), &mut events);
        assert_eq!(events.drain(..).collect::<Vec<_>>(), [Event::Missed, Event::Changed(change(1))]);
        ears.take(1, answer(false, vec![notice("", 1, Some(0)), change(1)]), &mut events);
        assert!(events.is_empty(), "c tells of that star");
        ears.take(1, answer(true, list(&[0, 1]).notices), &mut events);
        assert_eq!(events.drain(..).collect::<Vec<_>>(), [Event::Missed]);
    }

    #[test]
    fn views_without_members_are_requested_again() {
        let mut ears = Ears::default();
        ears.cover(&directory(1, &[&[], &[]]), 0, &mut VecDeque::new());
        assert!(asked(&mut ears).is_empty() && !ears.wants_views());
        ears.note_time(VIEWS_AGE_MAX);
        assert!(ears.wants_views());
    }

    #[test]
    fn a_server_that_fails_or_is_late_is_left_for_others() {
        let (mut ears, mut events) = (Ears::default(), VecDeque::new());
        let views = directory(2, &[&[0, 1], &[0, 1]]);
        ears.cover(&views, 0, &mut events);
        assert_eq!(asked(&mut ears), [("a".to_owned(), 1)]);
        ears.take(1, list(&[0, 1]), &mut events);
        ears.failed(1);
        assert!(ears.hears_all(), "perhaps it was the connection");
        ears.failed(1);
        ears.cover(&views, 0, &mut events);
        assert_eq!(asked(&mut ears), [("a".to_owned(), 1), ("b".to_owned(), 2)]);
        ears.take(2, list(&[0, 1]), &mut events);
        ears.cover(&views, 0, &mut events);
        assert!(ears.hears_all() && ears.all.len() == 1);
        assert_eq!(asked(&mut ears), [("b".to_owned(), 2)]);
        ears.note_time(WAIT + LATE_AFTER);
        ears.cover(&views, 0, &mut events);
        assert!(ears.hears_all() && ears.wants_views(), "it is still in the views, as far as is known");
        ears.cover(&directory(2, &[&[0], &[0]]), 0, &mut events);
        assert_eq!(asked(&mut ears), [("a".to_owned(), 3)]);
    }
}
