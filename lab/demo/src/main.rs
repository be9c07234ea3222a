//! `star demo` as a program of its own, for `make run`. It compiles much sooner than `star-lab`, and needs `star` beside it.

use std::process::ExitCode;

use clap::Parser;
use star_cli::args::GlobalArgs;
use star_demo::DemoArgs;

#[global_allocator]
static ALLOCATOR: star_cli::Allocator = star_cli::Allocator;

/// Store a directory tree in a temporary cluster, and verify every object on every server
#[derive(Debug, Parser)]
#[command(name = "star-demo", version = star_core::VERSION)]
struct Cli {
    #[command(flatten)]
    demo: DemoArgs,
    #[command(flatten)]
    global: GlobalArgs,
}

fn main() -> ExitCode {
    let Cli { demo, global } = star_cli::args::parse();
    match star_demo::run(&global, &demo) {
        Ok(exit) => exit.into(),
        Err(error) => error.report(global.json).into(),
    }
}
