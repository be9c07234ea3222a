//! Adds the problem of a store that refuses writes. It follows from parts of the status that [`super::assess`] does not see.

use super::{Assessment, Level, Problem, ProblemKind, text::list};

impl Assessment {
    /// Reports that the memory of these servers is full. `lacks_index`: a key index would free some.
    #[doc(hidden)]
    pub fn add_full_stores(&mut self, servers: &[&str], lacks_index: bool) {
        if servers.is_empty() {
            return;
        }
        let cause = format!("the memory of {} is full, and writes have been refused", list(servers));
        let first_step = if lacks_index { "run `star index on`, " } else { "" };
        let action = format!("{first_step}delete objects, or give the store more memory");
        let problem = Problem::new(ProblemKind::StoreFull, servers, cause, action);
        if self.level == Level::Ok {
            self.level = Level::Degraded;
            self.summary = format!("Degraded: {problem}.");
        }
        self.problems.push(problem);
    }
}
