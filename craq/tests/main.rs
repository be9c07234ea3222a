//! The integration tests of this package, in one program.

mod chain;
mod local_chain;
mod processes;
