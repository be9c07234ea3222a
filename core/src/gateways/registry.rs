//! A server's table of gateways, which a file preserves across restarts.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use tracing::warn;

use super::{
    Entry, Heartbeat, Message,
    table::{GATEWAYS_MAX, Table},
};
use crate::{durable_file, error::ErrorCode, message::ResponseBody, time::Clock};

/// The gateways that a server knows. Its file is written when they change, and not for each heartbeat.
#[derive(Debug)]
pub struct Registry {
    file: Option<PathBuf>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    table: Table,
    /// What the file has, or was last meant to have.
    saved: Vec<Heartbeat>,
    is_saving: bool,
}

impl Registry {
    /// Reads the file. An unreadable one counts as empty, because running gateways report again within seconds.
    pub fn load(file: Option<PathBuf>) -> Self {
        let read = |path: &PathBuf| serde_json::from_slice(&fs::read(path).ok()?).ok();
        let saved: Vec<Heartbeat> = file.as_ref().and_then(read).unwrap_or_default();
        let table = Table::load(saved.clone(), Clock.now());
        Self { file, state: Mutex::new(State { table, saved, is_saving: false }) }
    }

    pub(crate) fn handle(self: &Arc<Self>, message: Message) -> ResponseBody {
        let mut state = self.state.lock();
        match message {
            Message::Heartbeat(heartbeat) => {
                if !state.table.record(*heartbeat, Clock.now()) {
                    let text = format!("this server has reached its limit of {GATEWAYS_MAX} listed gateways");
                    return ResponseBody::error(ErrorCode::Overloaded, text);
                }
            }
            Message::Forget(name) => state.table.forget(&name),
        }
        self.update(&mut state);
        ResponseBody::Done
    }

    pub(crate) fn entries(self: &Arc<Self>) -> Vec<Entry> {
        let mut state = self.state.lock();
        self.update(&mut state);
        state.table.entries(Clock.now())
    }

    /// Prunes the table. Another thread writes the file, so that a slow disk delays no request.
    fn update(self: &Arc<Self>, state: &mut State) {
        state.table.prune(Clock.now());
        if let Some(path) = self.file.as_ref().filter(|_| !state.is_saving && !state.table.expected().eq(&state.saved))
        {
            state.is_saving = true;
            let path = path.clone();
            let registry = Arc::clone(self);
            tokio::task::spawn_blocking(move || registry.save(&path));
        }
    }

    fn save(&self, path: &Path) {
        while let Some(heartbeats) = self.take_unsaved() {
            if let Err(error) = write(path, &heartbeats) {
                warn!(path = %path.display(), %error, "cannot save the list of gateways");
            }
        }
    }

    fn take_unsaved(&self) -> Option<Vec<Heartbeat>> {
        let mut state = self.state.lock();
        let expected: Vec<_> = state.table.expected().cloned().collect();
        state.is_saving = expected != state.saved;
        state.saved.clone_from(&expected);
        state.is_saving.then_some(expected)
    }
}

fn write(path: &Path, heartbeats: &[Heartbeat]) -> io::Result<()> {
    path.parent().into_iter().try_for_each(fs::create_dir_all)?;
    durable_file::replace(path, &path.with_extension("gateways-new"), &serde_json::to_vec(heartbeats)?)
}
