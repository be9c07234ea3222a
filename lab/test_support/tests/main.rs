//! The integration tests of this package.

mod planted;
