//! The integration tests of this package, in one program.

mod open_loop;
mod redis;
