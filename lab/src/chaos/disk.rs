//! A small disk for one server's part of the control plane, to be filled.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use star_cli::error::CliError;

/// Room for the part, and not for much more.
const SIZE: &str = "size=4m";
/// More than fits.
const FILL_BYTES: usize = 8 << 20;

/// See the module. It goes away with this value.
#[derive(Debug)]
pub(super) struct FullDisk {
    directory: PathBuf,
}

impl FullDisk {
    /// Mounts it at this directory, which is made. The error says why that is impossible.
    pub(super) fn mount(directory: PathBuf) -> Result<Self, String> {
        fs::create_dir_all(&directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        run(Command::new("mount").args(["-t", "tmpfs", "-o", SIZE, "none"]).arg(&directory))?;
        Ok(Self { directory })
    }

    /// Leaves no room.
    pub(super) fn fill(&self) -> Result<(), CliError> {
        match fs::write(self.filling(), vec![0; FILL_BYTES]) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            Err(error) => {
                Err(CliError::from(error).context("cannot fill the file system of the fault `disk`".to_owned()))
            }
            Ok(()) => Err(CliError::new("the file system of the fault `disk` did not fill up".to_owned())),
        }
    }

    /// Takes away what fills it.
    pub(super) fn make_room(&self) -> Result<(), CliError> {
        Ok(fs::remove_file(self.filling())?)
    }

    fn filling(&self) -> PathBuf {
        self.directory.join("filling")
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        // The directory is removed with those of the servers, whose files may be open still.
        let _ = run(Command::new("umount").arg("-l").arg(&self.directory as &Path));
    }
}

/// Runs a program of the system; the error is what it says.
pub(super) fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| format!("{}: {error}", command.get_program().display()))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()) }
}
