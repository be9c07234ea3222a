//! The integration tests of this package, in one program.

mod bench;
mod chaos;
mod chaos_status;
mod compare;
mod demo;
mod fault;
mod raft;
