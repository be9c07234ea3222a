//! The integration tests of this package, in one program.

#[macro_use]
mod suite;

mod agent;
mod conformance;
mod consent;
mod extended_lease;
mod first_lease;
mod key_use;
mod last_lease;
mod late;
mod leaving;
mod redis;
mod sentinel;
mod settings;
mod single_agent;
mod support;
