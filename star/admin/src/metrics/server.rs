//! The metrics that come from a server's status.

use star_core::{
    config::Config,
    security::Refusal,
    status::ServerStatus,
    storage::{DiskState, DiskStatus, KeyIndexStatus},
    store::JournalUsage,
};

use super::Exposition;

/// Adds what all write threads of a server share.
pub(super) fn add_shared(out: &mut Exposition, status: &ServerStatus, config: &Config) {
    if let Some(record) = status.record() {
        out.add_with("star_server_info", "A server's zone.", &[("zone", record.zone_name())], 1);
        out.add(
            "star_server_witness",
            "Whether the server only votes, and holds no star.",
            u8::from(record.is_witness()),
        );
    }
    let is_leader = status.plane.as_ref().is_some_and(|plane| plane.leader.as_ref() == Some(&status.name));
    out.add("star_control_leader", "Whether the server leads the embedded control plane.", u8::from(is_leader));
    if status.journal.is_some()
        && let Ok(disk) = rustix::fs::statvfs(config.journal_directory().join(&config.cluster.name).join(&status.name))
    {
        out.add("star_disk_size_bytes", "The size of the journal's file system.", disk.f_blocks * disk.f_frsize);
        out.add(
            "star_disk_available_bytes",
            "The free space of the journal's file system.",
            disk.f_bavail * disk.f_frsize,
        );
    }
    let is_required = status.security.as_ref().is_some_and(|security| security.is_required);
    out.add("star_keys_required", "Whether the server refuses clients without a key.", u8::from(is_required));
    let Some(security) = &status.security else { return };
    for reason in Refusal::ALL.map(Refusal::name) {
        let count = security.refused.get(reason).unwrap_or(&0);
        out.add_with("star_refusals_total", "Refused keys, certificates and frames.", &[("reason", reason)], count);
    }
    if security.certificate_expires_s > 0 {
        super::add_certificate_expiry(out, &[], security.certificate_expires_s);
    }
}

/// Adds the disks of a server apart from that of its log.
pub(super) fn add_data_disks(out: &mut Exposition, disks: &[DiskStatus]) {
    for disk in disks.iter().filter(|disk| !disk.has_log) {
        let labels = [("disk", disk.directory.as_str())];
        let has_failed = u8::from(disk.state == DiskState::Failed);
        out.add_with("star_data_disk_failed", "Whether a data disk has failed.", &labels, has_failed);
        out.add_with("star_data_disk_size_bytes", "The size of a data disk.", &labels, disk.size_bytes);
        out.add_with("star_data_disk_available_bytes", "The free space of a data disk.", &labels, disk.free_bytes);
    }
}

pub(super) fn add_write_thread(out: &mut Exposition, status: &ServerStatus) {
    let ServerStatus { counters, store, stars, .. } = status;
    let served = || stars.iter().filter(|star| star.serving);
    let led = served().filter(|star| star.leader == status.id).count() as u64;
    let behind = stars.iter().map(|star| star.writes_behind).sum();
    out.add("star_lease_remaining_seconds", "The time left on the lease.", status.lease_ms as f64 / 1e3);
    let oldest_s = status.oldest_write_ms() as f64 / 1e3;
    out.add("star_oldest_write_seconds", "For how long the oldest uncommitted write has waited.", oldest_s);
    for (name, help, value) in [
        ("star_leases_lost_total", "Leases that expired or were lost.", counters.leases_lost),
        ("star_takeovers_total", "Completed view changes, one for each star.", counters.takeovers),
        ("star_stars_served", "Stars of which the server is a serving member.", served().count() as u64),
        ("star_stars_led", "Stars that the server leads.", led),
        ("star_writes_committed_total", "Writes applied, whichever server accepted them.", counters.committed),
        ("star_dirty_reads_total", "Reads of a key with a write in flight.", counters.reads_dirty),
        ("star_retransmissions_total", "Times that replication messages were sent again.", counters.repairs),
        ("star_catch_up_objects_total", "Objects copied from other servers.", counters.objects_taken),
        ("star_catch_up_writes_behind", "Committed writes that a learner has yet to fetch.", behind),
        ("star_write_buffer_bytes", "Accepted values that are not committed yet.", status.buffer_bytes),
        ("star_store_objects", "Objects in the store.", store.objects),
        ("star_store_used_bytes", "Memory that the store uses.", store.used_bytes),
        ("star_store_capacity_bytes", "Memory that the store may use.", store.capacity_bytes),
        ("star_store_full_total", "Times that the store had no space for a value.", counters.no_space),
        ("star_journal_logs_repaired_total", "Damaged logs completed from other servers.", counters.logs_repaired),
        ("star_replica_differences_total", "Objects found to differ between replicas.", counters.replica_differences),
        ("star_replicas_repaired_total", "Shards copied again because they differed.", counters.replicas_repaired),
    ] {
        out.add(name, help, value);
    }
    status.journal.iter().for_each(|journal| add_journal(out, journal));
}

/// Adds the metrics of a write thread's key index.
pub(super) fn add_key_index(out: &mut Exposition, index: &KeyIndexStatus) {
    out.add("star_index_cold_keys", "Keys that are only in the key index on disk.", index.cold_keys);
    out.add("star_index_size_bytes", "The size of the key index's files.", index.bytes);
    out.add("star_index_blocking_reads_total", "Reads of the key index by the write thread.", index.blocking_reads);
    if let Some(compaction) = &index.compaction {
        let reclaimable = "The estimated size of deleted and replaced objects in the key index.";
        out.add("star_index_reclaimable_bytes", reclaimable, compaction.reclaimable_bytes);
        let remaining = "What the running compactions of the key index have yet to pass.";
        out.add("star_index_compaction_remaining_bytes", remaining, compaction.remaining_bytes);
    }
}

fn add_journal(out: &mut Exposition, journal: &JournalUsage) {
    for (kind, bytes) in
        [("log", journal.log_bytes), ("snapshots", journal.snapshot_bytes), ("values", journal.value_bytes)]
    {
        out.add_with("star_journal_size_bytes", "The size of the journal's files.", &[("kind", kind)], bytes);
    }
    for (kind, count) in [("values", journal.damaged_values), ("files", journal.damaged_files)] {
        out.add_with("star_journal_damaged", "Damage that is not repaired yet.", &[("kind", kind)], count);
    }
    out.add("star_journal_sync_seconds", "The recent latency of a sync.", journal.sync_us as f64 / 1e6);
    out.add("star_journal_disk_full", "Whether the disk is down to its reserve.", u8::from(journal.is_tight));
    out.add("star_journal_disk_slow", "Whether the disk is too slow for a replica.", u8::from(journal.is_slow));
    out.add("star_journal_repairs_total", "Repaired values and files.", journal.repairs);
    out.add("star_scrub_passes_total", "Completed checks of all files of the journal.", journal.scrub_passes);
    if journal.scrub_passes > 0 {
        out.add("star_scrub_age_seconds", "The time since the last completed check.", journal.scrub_age_s);
    }
}
