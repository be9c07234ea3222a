//! Runs the target that `STAR_FUZZ_TARGET` names under libFuzzer. `fuzz/run.sh` starts it.
//!
//! With `STAR_FUZZ_SEEDS=<directory>`, it instead writes each target's seeds to `<directory>/<target>/`, and prints the targets' names.
#![no_main]

use std::{env, fs, path::Path, process, sync::LazyLock};

use star_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("STAR_FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        let names: Vec<_> = TARGETS.iter().map(|target| target.name).collect();
        eprintln!("error: set STAR_FUZZ_TARGET to one of {}", names.join(", "));
        process::exit(2)
    })
});

fn write_seeds(corpus: &Path) -> std::io::Result<()> {
    for target in TARGETS {
        let directory = corpus.join(target.name);
        fs::create_dir_all(&directory)?;
        for (number, seed) in (target.seeds)().into_iter().chain(target.findings()).enumerate() {
            fs::write(directory.join(format!("seed-{number}")), seed)?;
        }
        println!("{}", target.name);
    }
    Ok(())
}

libfuzzer_sys::fuzz_target!(
    init: {
        if let Some(corpus) = env::var_os("STAR_FUZZ_SEEDS") {
            write_seeds(corpus.as_ref()).expect("the corpus is writable");
            process::exit(0);
        }
        LazyLock::force(&TARGET);
    },
    |input: &[u8]| {
        (TARGET.run)(input);
    }
);
