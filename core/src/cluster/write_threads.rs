//! Names of a server's write threads. Each thread acts as a server: the first has the configured name `a`, the others `a.1`, `a.2` …

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

/// Returns the name of write thread `number` of the server `first`. No configured server can have this name.
pub fn write_thread_name(first: &str, number: usize) -> String {
    format!("{first}.{number}")
}

/// Returns the port of write thread `number`, if the first is at `addr` and the ports are `step` apart. `None` above 65535.
pub fn write_thread_port(addr: &str, number: usize, step: u16) -> Option<u16> {
    let first: u16 = addr.rsplit_once(':')?.1.parse().ok()?;
    first.checked_add(step.checked_mul(number.try_into().ok()?)?)
}

/// Finds the files or directories of a server's further write threads, by thread number. `first` is the path of the first thread's.
pub fn write_thread_paths(first: &Path) -> io::Result<BTreeMap<usize, PathBuf>> {
    let (Some(directory), Some(name)) = (first.parent(), first.file_name().and_then(|name| name.to_str())) else {
        return Ok(BTreeMap::new());
    };
    let entries = match directory.read_dir() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries?,
    };
    let mut found = BTreeMap::new();
    for entry in entries {
        let path = entry?.path();
        let file = path.file_name().and_then(|file| file.to_str());
        let number = file.and_then(|file| file.rsplit_once('.')?.1.parse::<usize>().ok());
        if let Some(number) = number.filter(|number| *number > 0 && file == Some(&write_thread_name(name, *number))) {
            found.insert(number, path);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::check_name;

    #[test]
    fn write_thread_names_differ_from_other_files_and_from_configured_servers() {
        let directory = tempfile::tempdir().expect("a directory");
        for name in ["a", "a.1", "a.12", "a.0", "a.01", "a.7.tmp", "a.damaged-1", "b.1", "aa.1", "a-1"] {
            std::fs::write(directory.path().join(name), "").expect("a file");
        }
        let found = write_thread_paths(&directory.path().join("a")).expect("a readable directory");
        assert_eq!(found.into_keys().collect::<Vec<_>>(), [1, 12]);
        assert!(check_name(&write_thread_name("a", 1)).is_err());
        assert!(
            write_thread_paths(&directory.path().join("none/a"))
                .expect("a missing directory is not an error")
                .is_empty()
        );
    }
}
