//! The integration tests of this package, in one program.

mod bench;
mod chaos;
mod compare;
mod raft;
