//! The integration tests of this package, in one program.

mod changes;
mod checkers;
mod craq;
mod disaster;
mod index_rules;
mod min_copies;
mod mixed;
mod moves;
mod object_rules;
mod objects;
mod planted;
mod rates;
mod reach;
mod settings;
mod sickness;
mod star;
mod toy;
mod view_rules;
mod voters;
mod witness;
mod world;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
