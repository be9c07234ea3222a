//! Tests that no file of integration tests is left out. Cargo does not discover them, because each package links them into one program.

use std::{fs, path::Path};

#[test]
fn every_file_of_integration_tests_is_compiled() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the repository");
    let workspace = fs::read_to_string(root.join("Cargo.toml")).expect("the workspace's manifest");
    let members = workspace.split(['[', ']']).nth(3).expect("the list of members").split('"').skip(1).step_by(2);
    let mut checked = 0;
    for package in members.map(|member| root.join(member)) {
        let manifest = fs::read_to_string(package.join("Cargo.toml")).expect("a manifest");
        if !manifest.contains("autotests = false") {
            continue;
        }
        let modules = fs::read_to_string(package.join("tests/main.rs")).expect("the package's test program");
        for entry in fs::read_dir(package.join("tests")).expect("a directory") {
            let path = entry.expect("an entry").path();
            let name = path.file_stem().expect("a name").to_string_lossy();
            let is_rust = path.extension().is_some_and(|extension| extension == "rs")
                || ["mod.rs", "main.rs"].iter().any(|file| path.join(file).exists());
            let is_declared = modules.lines().any(|line| line == format!("mod {name};"))
                || manifest.contains(&format!("[[test]]\nname = \"{name}\""));
            assert!(!is_rust || is_declared || name == "main", "add {} to tests/main.rs", path.display());
            checked += 1;
        }
    }
    assert!(checked > 100, "only {checked} files were found");
}
