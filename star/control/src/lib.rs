//! The control plane: who is in the cluster, which view each star has, and who holds a lease.
//!
//! * What is kept: [`view`] and [`document`], which clients know too.
//! * [`agent`] is the part of a server that registers it, keeps its lease, and tells it the views. It is pure code, and so are
//!   its parts: [`mod@plan`] finds the next views, [`lease`] says when a lease counts, [`reach`] which servers cannot be reached.
//! * [`AgentTask`] runs an agent against a control plane: the trait [`ControlPlane`] in [`plane`].
//! * The backends are [`embedded`], with its state machine in [`machine`] and its membership rules in [`voters`], and [`redis`].

pub mod agent;
pub mod clock;
pub mod embedded;
pub mod key_index;
pub mod key_use;
pub mod lease;
pub mod machine;
pub mod placement;
pub mod plan;
pub mod plane;
pub mod reach;
pub mod redis;
pub mod settings;
pub mod space;
mod task;
pub mod voters;

pub use agent::{Agent, AgentConfig, AgentError, ControlEvent, ServerReport, StoreFacts};
pub use embedded::EmbeddedClient;
pub use lease::{LeaseConfig, LeaseKeeper, LeaseRequests, LeaseState};
pub use machine::Machine;
pub use plan::{PlanConfig, plan};
pub use plane::{Acquired, CasOutcome, ControlPlane, Lease, Plane, PlaneError, Renewed, Revision, Versioned};
pub use reach::ReachKeeper;
pub use redis::{RedisFiles, RedisOptions, RedisPlane};
pub use star_core::{document, view};
pub use task::{AgentTask, ReportChannels};
pub use view::{Claim, ClusterState, Offer, Past, Resumed, ServerRecord, Standing, View};
