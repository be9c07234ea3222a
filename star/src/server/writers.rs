//! Plans a server's write threads, and divides its memory and limits among them. The plan includes surplus threads, whose data remains from
//! a start with more of them.
//!
//! The cluster sees each write thread as a separate server. The first has the configured name and address. The others are named `a.1`,
//! `a.2` …, which are not valid names in a configuration, and have their own ports.

use std::{collections::BTreeSet, path::Path};

use star_core::{
    cluster::{write_thread_name, write_thread_paths},
    server::make_room,
};
use star_host::HostError;
use star_journal::{DiskList, has_recoverable_data};
use tracing::info;

use super::options::{ServerOptions, StartError};

/// The lower bound of each thread's catch-up rate limit, in bytes per second.
const COPY_BYTES_MIN: u64 = 64 << 10;

/// The smallest size of a mapped store, which a witness has.
const WITNESS_STORE_BYTES: u64 = 1 << 20;

/// The settings of one write thread.
#[derive(Clone, Debug)]
pub(super) struct WriteThread {
    pub(super) options: ServerOptions,
    /// The thread's number; 0 for the first.
    pub(super) number: usize,
    /// The name of the first write thread; empty for that thread itself.
    pub(super) machine: String,
    /// Whether the thread is surplus: it starts only to hand over its stars, and then stops permanently.
    pub(super) retires: bool,
}

/// Returns the write threads to start. The one with the configured name comes first.
pub(super) fn plan(mut options: ServerOptions) -> Result<Vec<WriteThread>, StartError> {
    let count = options.writers.max(1);
    options.plan.initial_servers *= count;
    let first = |options| WriteThread { options, number: 0, machine: String::new(), retires: false };
    if options.is_witness {
        return Ok(vec![first(for_witness(options))]);
    }
    let leftover = threads_with_data(&options)?.into_iter().filter(|number| *number >= count);
    let others = (1..count).map(|number| (number, count)).chain(leftover.map(|number| (number, number + 1)));
    let mut writers = Vec::new();
    for (number, threads) in others {
        let machine = options.name.clone();
        let options = for_sibling(divide_resources(&options, threads), number);
        writers.push(WriteThread { options, number, machine, retires: number >= count });
    }
    writers.insert(0, first(divide_resources(&options, count)));
    Ok(writers)
}

/// Returns the options of one of `threads` write threads, with its share of the memory, reader threads and limits.
fn divide_resources(options: &ServerOptions, threads: usize) -> ServerOptions {
    let mut options = options.clone();
    if threads == 1 {
        return options;
    }
    let count = threads as u64;
    // An automatic size stays 0: such stores divide the machine's memory themselves.
    options.store_capacity_bytes /= count;
    options.store_entries_max = options.store_entries_max.map(|entries| (entries / count).max(1));
    options.readers = (star_readers::thread_count(options.readers) / threads).max(1);
    let node = &mut options.node;
    let limits = &mut options.limits;
    let frame_bytes = limits.frame_bytes_max as usize;
    node.buffer_bytes_max = (node.buffer_bytes_max / count).max(node.value_bytes_max as u64);
    node.catch_up_bytes_max /= count;
    node.assembly_bytes_max /= threads;
    if node.copy_bytes_per_second > 0 {
        node.copy_bytes_per_second = (node.copy_bytes_per_second / count).max(COPY_BYTES_MIN);
    }
    limits.unread_bytes_max = (limits.unread_bytes_max / threads).max(frame_bytes.min(limits.unread_bytes_max));
    limits.partial_bytes_max = (limits.partial_bytes_max / threads).max(frame_bytes.min(limits.partial_bytes_max));
    // A client connects to every thread, so each keeps the full limit if there are enough file descriptors.
    limits.connections_max = (make_room(limits.connections_max.saturating_mul(threads)) / threads).max(1);
    options
}

/// Changes the name and the paths to those of the write thread with this number.
fn for_sibling(mut options: ServerOptions, number: usize) -> ServerOptions {
    let name = write_thread_name(&options.name, number);
    // A new thread uses the disks that the first one has by now. If its list is unreadable, the start reports that.
    let list_of = |journal: &Path| DiskList::read(journal).ok();
    if let Some(disks) = options.journal.as_deref().and_then(list_of) {
        let mut roots = disks.roots_for_new_journal(&options.data_directories);
        // The thread's own directories may have moved to any configured path.
        if let Some(own) = options.journal.as_ref().and_then(|first| list_of(&first.with_file_name(&name))) {
            options.data_directories.retain(|root| !roots.contains(root) && own.found_under(root).is_some());
            roots.append(&mut options.data_directories);
        }
        options.data_directories = roots;
    }
    for path in
        [Some(&mut options.store_path), options.journal.as_mut(), options.unused_journal.as_mut()].into_iter().flatten()
    {
        path.set_file_name(&name);
    }
    options.name = name;
    options
}

/// Returns the numbers of the additional write threads that have a store or a journal.
fn threads_with_data(options: &ServerOptions) -> Result<BTreeSet<usize>, StartError> {
    let siblings = |path: &Path| write_thread_paths(path).map_err(HostError::from);
    let mut numbers: BTreeSet<usize> = siblings(&options.store_path)?.into_keys().collect();
    for journal in [&options.journal, &options.unused_journal].into_iter().flatten() {
        numbers.extend(
            siblings(journal)?.into_iter().filter(|(_, path)| has_recoverable_data(path)).map(|(number, _)| number),
        );
    }
    Ok(numbers)
}

/// Returns the options with which a witness runs. They name none of the files that it had as an ordinary server, so those stay unchanged.
fn for_witness(mut options: ServerOptions) -> ServerOptions {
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
        store_capacity_bytes: WITNESS_STORE_BYTES,
        store_entries_max: None,
        store_huge_pages: false,
        keeps_store: false,
        data_directories: Vec::new(),
        disk_capacity_bytes: 0,
        ..options
    }
}
