//! The integration tests of this package, in one program.

#[path = "../../star/cli/tests/support/mod.rs"]
mod support;

mod bench;
mod chaos;
mod compare;
mod raft;
