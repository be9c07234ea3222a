//! Reduces a server to a witness: one write thread with a minimal store, and no journal.

use star_journal::has_recoverable_data;
use tracing::info;

use super::options::ServerOptions;

/// The smallest size of a mapped store.
const STORE_BYTES: u64 = 1 << 20;

/// Returns the options with which a witness runs. They name none of the files that it had as an ordinary server, so those stay unchanged.
pub(super) fn reduce(mut options: ServerOptions) -> ServerOptions {
    info!("this server is a witness: it votes in the control plane, and holds no objects");
    if let Some(journal) =
        options.journal.take().or(options.unused_journal.take()).filter(|path| has_recoverable_data(path))
    {
        let journal = journal.display();
        info!(%journal, "a witness neither reads nor deletes the journal of its time as an ordinary server");
    }
    // Server names have no dots, so this is no other server's store.
    options.store_path.set_file_name(format!("{}.witness", options.name));
    ServerOptions {
        writers: 1,
        readers: 1,
        store_capacity_bytes: STORE_BYTES,
        store_entries_max: None,
        store_huge_pages: false,
        keeps_store: false,
        data_directories: Vec::new(),
        disk_capacity_bytes: 0,
        ..options
    }
}
