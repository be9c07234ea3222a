//! Who takes part in the control plane, and how that changes while it runs. `DESIGN/raft.md` has the rules.
//!
//! Every server announces itself to the Raft leader (`discovery`). The leader makes each one a learner, and keeps 1, 3 or 5 of
//! them as voters (`reconcile`, by the rules in `star_control::voters`).

pub(crate) mod announcement;
pub(crate) mod directory;
pub(crate) mod discovery;
pub(crate) mod reconcile;
