//! Which configuration file `service_manager` reads without `--config`.

use std::{fs, process::Command};

#[test]
fn the_variable_comes_before_the_file_of_the_machine() {
    let place = tempfile::tempdir().expect("a directory");
    for name in ["variable", "machine"] {
        fs::write(place.path().join(name), format!("[of_{name}]")).expect("a file");
    }
    for (variable, section) in [("~/variable", "of_variable"), ("", "of_machine")] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_service_manager"));
        command.arg("triton-directory").current_dir(place.path()).env("HOME", place.path());
        command.env("STAR_CONFIG", variable).env("TEST_STAR_SYSTEM_CONFIG", place.path().join("machine"));
        let output = command.output().expect("it runs");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && errors.contains(section), "{errors}");
    }
}
