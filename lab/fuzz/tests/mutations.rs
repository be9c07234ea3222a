//! Runs each fuzz target on its seeds, on its earlier findings, and on seeded mutations of the seeds.

use std::{fs, panic, path::Path};

use star_fuzz::{TARGETS, Target};
use star_history::random::Random;

/// Boundary values as binary integers, varints and text.
const BOUNDARIES: [&[u8]; 9] = [
    &[0; 8],
    &[0xff; 8],
    &[0xff; 4],
    b"\xff\xff\xff\xff\x0f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"0",
    b"65535",
    b"4294967295",
    b"18446744073709551615",
];

fn mutate(input: &mut Vec<u8>, other: &[u8], random: &mut Random) {
    let mut below = |bound: usize| random.below(bound.max(1) as u64) as usize;
    let at = below(input.len());
    let boundary = BOUNDARIES[below(BOUNDARIES.len())];
    let from = below(other.len());
    let digits = input[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (removed, inserted) = match below(8) {
        0 | 1 => (1, vec![input.get(at).unwrap_or(&0) ^ (1 << below(8))]),
        2 => (1, vec![below(256) as u8]),
        3 => (boundary.len(), boundary.to_vec()),
        4 => (digits.max(1), boundary.to_vec()),
        5 => (1 + below(16), Vec::new()),
        6 => (0, other[from..].iter().take(1 + below(32)).copied().collect()),
        _ => (input.len(), other[from..].to_vec()),
    };
    input.splice(at..input.len().min(at + removed), inserted);
}

/// Runs a target, and saves the input if it fails.
fn run(target: &Target, input: &[u8]) -> bool {
    panic::catch_unwind(|| (target.run)(input)).unwrap_or_else(|_| {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-{}", target.name));
        fs::write(&path, input).unwrap();
        panic!("target {0} failed; fix the cause and move {1} to lab/fuzz/findings/{0}/", target.name, path.display())
    })
}

#[test]
fn mutated_inputs_are_decoded_or_rejected() {
    let seed = std::env::var("FUZZ_SEED").map_or(1, |seed| seed.parse().expect("FUZZ_SEED is a number"));
    let percent =
        std::env::var("FUZZ_PERCENT").map_or(25, |percent| percent.parse().expect("FUZZ_PERCENT is a number"));
    for target in TARGETS {
        eprintln!("target {}", target.name); // An abort leaves no other trace of it.
        let seeds = (target.seeds)();
        let mut random = Random::new(seed);
        assert!(!seeds.is_empty(), "target {} has no seeds", target.name);
        for (number, seed) in seeds.iter().enumerate() {
            assert!(run(target, seed), "target {} rejects its seed {number}", target.name);
        }
        for _ in 0..(target.mutations * percent).div_ceil(100) {
            let mut input = random.pick(&seeds).clone();
            for _ in 0..=random.below(3) {
                let other = random.pick(&seeds);
                mutate(&mut input, other, &mut random);
            }
            run(target, &input);
        }
    }
}

#[test]
fn earlier_findings_stay_fixed() {
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("findings")).unwrap() {
        let name = entry.unwrap().file_name();
        let target = TARGETS.iter().find(|target| name == target.name).expect("each directory names a target");
        for input in target.findings() {
            run(target, &input);
        }
    }
}
