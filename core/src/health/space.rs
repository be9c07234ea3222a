//! Adds the problems of servers that lack space. They follow from parts of the status that [`super::assess`] does not see.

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
        self.add(Problem::new(ProblemKind::StoreFull, servers, cause, action));
    }

    /// Reports that stars lack a replica, because `server` has no space for it.
    #[doc(hidden)]
    pub fn add_missing_replicas(&mut self, server: &str, action: String) {
        let cause = format!("some stars have too few replicas, and {server} has no space for them");
        self.add(Problem::new(ProblemKind::FewReplicas, &[server], cause, action));
    }

    fn add(&mut self, problem: Problem) {
        if self.level == Level::Ok {
            self.level = Level::Degraded;
            self.summary = format!("Degraded: {problem}.");
        }
        self.problems.push(problem);
    }
}
