//! The integration tests of this package, in one program.

#[macro_use]
#[path = "../../control/tests/suite/mod.rs"]
mod suite;

mod bad_disk;
mod conformance;
mod faults;
mod membership;
mod processes;
mod simulation;
mod slow_disk;
mod slow_network;
mod support;
