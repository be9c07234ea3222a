//! The integration tests of this package, in one program.

mod bad_files;
mod beyond_memory;
mod common;
mod conformance;
mod crash;
mod damage;
mod fill;
mod growth;
mod in_place;
mod inspect;
mod journal;
mod lengths;
mod list;
mod many;
mod notes;
mod owners;
mod pieces;
mod pins;
mod planted_bugs;
mod reboot;
mod release;
mod resize;
mod rooms;
mod time_namespace;
mod times;
mod torture;
