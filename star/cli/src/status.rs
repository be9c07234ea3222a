//! The statuses of servers, and the picture of the cluster that they give. The admin port shares this code.

pub use star_admin::status::{
    Arrival, ClusterStatus, PlaneLine, ServerLine, StarLine, UP, ask, ask_through, gather, gather_with, led_by,
};
pub(crate) use star_admin::status::{
    Health, buckets, memory, moves, newest, security, settings, single_client, status_texts, storage,
};
