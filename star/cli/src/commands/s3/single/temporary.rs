//! A directory that is removed at exit, or after a crash by the next run.

use std::path::Path;

use crate::{error::CliError, processes::OwnDirectory};

pub(super) struct TemporaryDirectory(OwnDirectory);

impl TemporaryDirectory {
    pub(super) fn create(parent: &Path) -> Result<Self, CliError> {
        let created = std::path::absolute(parent).and_then(|parent| OwnDirectory::make(&parent, "s3"));
        created.map(Self).map_err(|error| {
            CliError::new(format!("cannot create a directory in {}: {error}", parent.display())).hint(
                "TMPDIR chooses the place of temporary files, and `--set store.directory=DIR` that of the mapped store",
            )
        })
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        self.0.remove();
    }
}
