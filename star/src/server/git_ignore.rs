//! Keeps a server's directories out of Git.

use std::path::Path;

use star_core::git_ignore::{self, EVERYTHING};

use super::ServerOptions;

/// Marks the key folder, and the cluster's directories for journals, values and the control plane.
pub(super) fn mark_directories(options: &ServerOptions) {
    options.key_folder.ignore_in_git();
    let parents = options.journal.iter().chain(&options.protocol_file).filter_map(|path| path.parent());
    let disks = options.data_directories.iter().map(|disk| disk.join(&options.cluster));
    // Options that do not come from a configuration may have a journal in any directory.
    for directory in parents.map(Path::to_owned).chain(disks).filter(|path| path.ends_with(&options.cluster)) {
        git_ignore::add(&directory, &[EVERYTHING]);
    }
}
