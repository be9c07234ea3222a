//! `star`: one program to start servers, to use them, and to administer them.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: star_cli::Allocator = star_cli::Allocator;

fn main() -> ExitCode {
    star_cli::main()
}
