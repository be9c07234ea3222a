//! Builds the site record of a running cluster.

use std::{collections::BTreeMap, time::Duration};

use star::StarClient;
use star_control::ServerRecord;
use star_core::{bounded, config::Config, security::Secret, text};

use super::{
    FOLDER_FILES, FORMAT, Keys, Server, Site,
    survey::{STALL_MAX, Survey, retry},
};
use crate::{
    args::GlobalArgs,
    commands::{keys::admin::read_small, s3::SingleSite},
    error::CliError,
    output, settings,
};

/// A client's machine may never reach a control plane in Redis, so each run would wait this long.
const PLANE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the site record. What this caller cannot read is named in it and in a warning, so that the objects are still saved.
pub(crate) async fn collect(global: &GlobalArgs, client: &StarClient) -> Result<Option<Vec<u8>>, CliError> {
    let config = settings::load(global)?;
    let mut survey = Box::pin(Survey::read(client)).await?;
    let mut unsaved = Vec::new();
    let mut report = |what: &str, error: CliError| unsaved.push(format!("{what}: {}", error.message()));

    let mut keys = None;
    let mut single = None;
    if survey.has_key_folder() {
        match Box::pin(retry(STALL_MAX, async || read_keys(global, &config, &survey).await)).await {
            Ok(found) => {
                match SingleSite::read(&config.key_folder(), &found.keyring()?) {
                    Ok(site) => single = site,
                    Err(error) => report("the keys of `star s3 --single`", error),
                }
                keys = Some(found);
            }
            // The caller can wait for the cluster, and try again.
            Err(error) if error.is_plane_unreachable() => return Err(error),
            Err(error) => report("the client keys and the key folder", error),
        }
    }
    // Without the folder, the servers would count a refusal or a client without a key.
    if keys.is_some() || !survey.has_key_folder() {
        // This adds the settings that no status has.
        let connected = Box::pin(retry(PLANE_TIMEOUT, async || survey.plane(global, &config).await)).await;
        if let Err(error) = connected {
            report("some settings of the servers", error);
        }
    }
    let config_file = read_config_file(global, &config, &survey).unwrap_or_else(|error| {
        report("the configuration file", error);
        None
    });

    for what in &unsaved {
        output::note(format!("warning: this run does not save {what}"));
    }
    let site = Site {
        format: FORMAT,
        name: survey.state.name().to_owned(),
        servers: survey.state.present().filter(|record| record.machine.is_empty()).map(server).collect(),
        is_closed: survey.is_closed(),
        is_open: survey.is_open,
        lacks_keys: keys.is_none() && survey.has_key_folder(),
        settings: survey.settings,
        config_file,
        keys,
        single,
        unsaved,
    };
    Ok(Some(serde_json::to_vec(&site)?))
}

fn server(record: &ServerRecord) -> Server {
    Server {
        name: record.name.clone(),
        addr: record.addr.clone(),
        zone: record.zone.clone(),
        is_witness: record.is_witness(),
    }
}

async fn read_keys(global: &GlobalArgs, config: &Config, survey: &Survey) -> Result<Keys, CliError> {
    let admin = survey.admin(global, config).await?;
    let export = String::from_utf8(admin.read().await?.1.encrypt(&admin.contents.secret))?;
    let mut folder = BTreeMap::new();
    // Files are opened by name, because a mounted Kubernetes Secret consists of links and hidden directories.
    for name in FOLDER_FILES {
        let path = admin.folder.path().join(name);
        if path.exists() {
            folder.insert(name.to_owned(), Secret::new(text::decode_pem(&read_small(&path)?)));
        }
    }
    Ok(Keys { folder, export })
}

/// Returns this command's configuration file, unless it is of another cluster than the one that --connect names.
fn read_config_file(global: &GlobalArgs, config: &Config, survey: &Survey) -> Result<Option<Secret>, CliError> {
    let file = settings::file(global).filter(|path| path.is_file() && config.cluster.name == survey.state.name());
    Ok(file.map(|path| bounded::read_text(&path)).transpose()?.map(Secret::new))
}
