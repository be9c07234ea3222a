//! `star repo site`: writes the files with which a new cluster starts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::json;
use star_core::config::FILE_NAME;
use star_core::security::Secret;
use star_core::text::decode_pem;

use super::{FOLDER_FILES, LIMITS, STARS, Site, config_file};
use crate::{
    args::GlobalArgs,
    atomic_file::{AtomicFile, create_private_directory},
    commands::s3::SingleSite,
    error::{CliError, CliResult},
    output,
    restart::path_word,
};

const KEY_FOLDER: &str = "keys";
/// For `star keys import`, if `star restore --site` refuses the cluster.
pub(super) const EXPORT_FILE: &str = "client-keys.bak";

/// Writes the key folder and the configuration. If one of the files exists with other content, it writes nothing.
pub(crate) fn write_files(
    global: &GlobalArgs,
    saved: Option<&[u8]>,
    directory: &Path,
    is_revoked: impl Fn(&Secret) -> bool,
) -> CliResult {
    let mut site = Site::decode(saved)?;
    if let Some(single) = &mut site.single {
        single.remove_keys(is_revoked);
    }
    let mut files = contents(&site)?;
    files.iter_mut().for_each(|(path, _)| *path = directory.join(&*path));
    let exists = |path: &Path| path.symlink_metadata().is_ok();
    let is_same = |bytes: &[u8], text: &str| decode_pem(bytes).lines().eq(text.lines());
    let has = |path: &Path, text: &str| path.is_file() && fs::read(path).is_ok_and(|bytes| is_same(&bytes, text));
    if let Some((path, _)) = files.iter().find(|(path, text)| exists(path) && !has(path, text)) {
        return Err(CliError::new(format!("{} exists, and is unreadable or has other content", path.display()))
            .hint("nothing was written. Name a new directory"));
    }
    for (path, text) in files.iter().filter(|(path, _)| !exists(path)) {
        let written = create_private_directory(&std::path::absolute(path.parent().unwrap_or(directory))?)
            .and_then(|()| AtomicFile::create(path)?.finish_with(text.as_bytes()));
        written.map_err(|error| CliError::new(format!("cannot write {}: {error}", path.display())))?;
    }

    for what in &site.unsaved {
        output::note(format!("warning: this run did not save {}", output::printable(what)));
    }
    if site.is_closed && site.keys.is_none() {
        output::note("warning: the cluster required keys. Create a key folder for the new one with `star keys init`");
    }
    let steps = next_steps(&site, directory);
    let numbered: Vec<_> = steps.iter().enumerate().map(|(index, step)| format!("{}. {step}", index + 1)).collect();
    let paths: Vec<_> = files.iter().map(|(path, _)| path.to_string_lossy()).collect();
    let fields = json!({
        "status": "OK", "files": paths, "required": site.is_closed, "unsaved": site.unsaved, "next_steps": steps,
    });
    let name = output::printable(&site.name);
    let text = format!("wrote the files of the cluster {name} to {}\n{}", directory.display(), numbered.join("\n"));
    output::result(global, &fields, text)
}

/// Returns the relative path and the content of each file. The configuration is last, so that it never exists without the keys.
fn contents(site: &Site) -> Result<Vec<(PathBuf, String)>, CliError> {
    let mut files = Vec::new();
    if let Some(keys) = &site.keys {
        keys.keyring()?;
        for name in FOLDER_FILES {
            let path = Path::new(KEY_FOLDER).join(name);
            files.extend(keys.folder.get(name).map(|text| (path, text.expose().to_owned())));
        }
        files.push((EXPORT_FILE.into(), format!("{}\n", keys.export)));
    }
    match &site.single {
        Some(single) => files.extend(single.files()?.into_iter().map(|(name, text)| (name.into(), text))),
        None => files.push((FILE_NAME.into(), config_file::text(site)?)),
    }
    Ok(files)
}

fn next_steps(site: &Site, directory: &Path) -> Vec<String> {
    let config = path_word(&directory.join(FILE_NAME));
    let restore = format!("Run `star --config {config} restore --site`, with the same --repo and --run.");
    if let Some(single) = &site.single {
        let is_needed = |(key, number): &(&String, &u64)| match key.as_str() {
            STARS => **number != u64::from(SingleSite::DEFAULT_STARS),
            key => LIMITS.contains(&key) && config_file::differs_from_default(key, **number),
        };
        let flags = site.settings.iter().filter(is_needed).map(|(key, number)| format!(" --set {key}={number}"));
        let start = format!(
            "Start `star s3 --single --data {}{}`, without --bucket. {}",
            path_word(directory),
            flags.collect::<Vec<_>>().concat(),
            single.describe_admin_keys()
        );
        return vec![start, restore];
    }
    let mut steps = vec![format!(
        "Adapt the addresses and directories in {config}. If the old cluster still runs, name none of its servers, nor its Redis."
    )];
    if site.is_closed && site.keys.is_none() {
        steps.push(format!("Put the old key folder beside it, or run `star --config {config} keys init`."));
    }
    let what = if site.is_closed || site.keys.is_some() { "that file and the folder `keys`" } else { "that file" };
    steps.push(format!("Copy {what} to every server, and start the servers with empty directories."));
    steps.push(restore);
    steps
}
