//! The integration tests of this package, in one program.

mod disaster;
mod exhaustive;
