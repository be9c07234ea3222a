//! Plans `star cp` without `--recursive`: copies of single files or objects.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use star::StarClient;

use super::{
    directory::Confined,
    exclude::Exclude,
    files::FileState,
    job::Job,
    location::{Direction, folder_prefix},
    queue::Queue,
    tree::refuse_private,
};
use crate::{
    error::{CliError, Exit},
    output::printable,
    value,
};

/// Checks all sources, and then copies them.
pub(super) async fn copy(direction: &Direction, exclude: &Exclude, queue: &mut Queue) -> Result<(), CliError> {
    let mut jobs = Vec::new();
    match direction {
        Direction::Upload { paths, key } => {
            let is_folder = paths.len() > 1 || key.is_empty() || key.ends_with('/');
            for path in paths.iter().filter(|path| !exclude.matches(last_name(&path.to_string_lossy()), false)) {
                jobs.push(upload(path, key, is_folder)?);
            }
        }
        Direction::Download { keys, path } => {
            let is_folder = keys.len() > 1 || path.is_dir() || path.to_string_lossy().ends_with('/');
            for key in keys.iter().filter(|key| !exclude.matches(last_name(key), false)) {
                jobs.push(download(&queue.context.client, key, path, is_folder).await?);
            }
        }
    }
    let mut targets = BTreeSet::new();
    if let Some(job) = jobs.iter().find(|job| !targets.insert(job.target())) {
        let text = format!("two sources would be copied to {}", printable(&job.target()));
        return Err(CliError::usage(text).hint("copy them one at a time, to different names"));
    }
    queue.context.progress.set_length(jobs.iter().map(Job::size).sum());
    queue.context.progress.set_style(value::bar_style());
    for job in jobs {
        queue.push(job).await?;
    }
    Ok(())
}

fn last_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn upload(path: &Path, key: &str, is_folder: bool) -> Result<Job, CliError> {
    let name = printable(&path.to_string_lossy());
    let found = fs::metadata(path).map_err(|error| CliError::from(error).context(format!("cannot read {name}")))?;
    if found.is_dir() {
        return Err(CliError::usage(format!("{name} is a directory")).hint("add -r to copy the files below it"));
    }
    if !found.is_file() {
        return Err(
            CliError::usage(format!("{name} is not a regular file")).hint("stream it with `star set KEY @FILE`")
        );
    }
    refuse_private(path)?;
    let key = match path.file_name().and_then(|name| name.to_str()) {
        _ if !is_folder => key.to_owned(),
        Some(file_name) => folder_prefix(key) + file_name,
        None => {
            let error = CliError::new(format!("the name of {name} is not valid UTF-8, so it cannot be a key"));
            return Err(error.hint("copy it alone, and name its whole key"));
        }
    };
    Ok(Job::Upload { path: PathBuf::from(path), follow: true, state: FileState::of(&found), key, existing: None })
}

async fn download(client: &StarClient, key: &str, path: &Path, is_folder: bool) -> Result<Job, CliError> {
    let found = if key.is_empty() { None } else { client.stat(key).await? };
    let Some(info) = found else {
        let error = CliError::new(format!("key {key:?} not found")).exit(Exit::NotFound);
        let has_keys_below = !client.list(&folder_prefix(key), None, 1).await?.keys.is_empty();
        return Err(if has_keys_below { error.hint("add -r to copy the keys below it") } else { error });
    };
    refuse_private(&if is_folder { path.join(last_name(key)) } else { path.to_owned() })?;
    Ok(if is_folder {
        Job::Download { key: key.to_owned(), info, target: Confined::new(path, last_name(key)) }
    } else {
        Job::DownloadAs { key: key.to_owned(), info, path: path.to_owned() }
    })
}
