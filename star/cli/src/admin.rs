//! Connects the admin port, which is the package `star-admin`, to the command line and to the code of `star keys`.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use star::Transport;
pub(crate) use star_admin::{AdminPort, DefaultPort, GATEWAY_PORT, Login, Options, SERVER_PORT, dial_address};
use star_admin::{KeyOperation, Program};
use star_core::{
    config::Config,
    security::{KeyFile, KeyRecord, Keyring, LastUses},
};
use star_s3::buckets::DenyStore;

use crate::{
    args::GlobalArgs,
    commands::{keys::admin::Admin, s3::deny_rules::DenyRules},
    connection,
    error::CliError,
};

/// Returns the options of a port that shows neither a server nor a gateway of this process.
pub(crate) fn options(global: &GlobalArgs, config: &Config, default_port: DefaultPort) -> Options {
    Options::new(Box::new(ThisProgram { global: global.clone(), config: config.clone() }), config, default_port)
}

struct ThisProgram {
    global: GlobalArgs,
    config: Config,
}

impl ThisProgram {
    fn with_admin<'a, T: 'a>(
        &'a self,
        work: impl AsyncFnOnce(Admin<'a>) -> Result<T, CliError> + 'a,
    ) -> KeyOperation<'a, T> {
        let run = async move { work(Box::pin(Admin::connect(&self.global, self.config.clone())).await?).await };
        let describe = |error: CliError| match error.hint_text() {
            Some(hint) => format!("{}; {hint}", error.message()),
            None => error.message(),
        };
        run.map(move |result| result.map_err(|error| describe(error).into())).boxed_local()
    }
}

impl Program for ThisProgram {
    fn servers(&self) -> Vec<(String, String)> {
        connection::servers(&self.global.connect, &self.config)
    }

    fn client_options(&self, give_up_after: Duration) -> star::Options {
        connection::without_frame_limit(connection::options(&self.config, give_up_after, Transport::Tcp))
    }

    fn keyring(&self) -> KeyOperation<'_, Keyring> {
        self.with_admin(async |admin| Ok(admin.read().await?.1))
    }

    fn add_key<'a>(&'a self, key: &'a KeyRecord) -> KeyOperation<'a, KeyFile> {
        self.with_admin(async move |admin| {
            let file = admin.key_file(key).await?;
            Box::pin(admin.insert(key, false)).await?;
            Ok(file)
        })
    }

    fn revoke_key<'a>(&'a self, id: &'a str) -> KeyOperation<'a, ()> {
        self.with_admin(async move |admin| admin.remove(id).await.map(drop))
    }

    fn replace_key<'a>(&'a self, old: &'a KeyRecord, new: &'a KeyRecord) -> KeyOperation<'a, bool> {
        self.with_admin(async move |admin| {
            let replace = |keyring: &mut Keyring| {
                if let Some(key) = keyring.keys.iter_mut().find(|key| **key == *old) {
                    key.clone_from(new);
                }
                Ok(())
            };
            Ok(Box::pin(admin.change_keys(replace)).await?.keys.contains(new))
        })
    }

    fn key_file<'a>(&'a self, key: &'a KeyRecord) -> KeyOperation<'a, KeyFile> {
        self.with_admin(async move |admin| admin.key_file(key).await)
    }

    fn last_uses(&self) -> KeyOperation<'_, LastUses> {
        self.with_admin(async |admin| admin.last_uses().await)
    }

    fn deny_store(&self) -> Arc<dyn DenyStore> {
        Arc::new(DenyRules::new(&self.global, &self.config))
    }
}
