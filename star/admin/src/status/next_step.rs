//! Names the next command after damage to a journal, ready to paste.

use star_core::{
    ClusterState, StarId, View,
    damage::{JournalFindings, shell_quoted},
    health::{Assessment, Detail, Problem, ProblemKind},
    status::WarningKind,
    storage::{DiskState, DiskStatus},
};

use super::{ClusterStatus, newest, storage::Storage};

const SAVED: &str = "saved.bak";
const AFTER_LOGGED_IO_ERROR: &str = "If its log shows an I/O error, check the disk and restart first";
const AFTER_IO_ERROR: &str =
    "its disk has returned an I/O error, and the data may be intact. Check the disk, and restart the server first";
const KEEPS_FILES: &str = "That serves what is readable, and keeps the damaged files. Then restore your latest backup";

/// Replaces the advice for damaged journals. `star` is the program with the flags that lead to this cluster.
pub fn name_next_steps(health: &mut Assessment, cluster: &ClusterStatus, storage: &Storage, star: &str) {
    if let mut action @ Some(_) = for_lost_control_plane(cluster, storage, star) {
        return health.replace_advice(|_| action.take());
    }
    let Some(state) = newest(&cluster.servers) else { return };
    let advisor = Advisor { cluster, state, storage, star };
    health.replace_advice(|problem| match problem.kind {
        ProblemKind::Unserved => advisor.for_blocked_stars(problem),
        ProblemKind::Disk => advisor.for_damaged_journal(problem).map(|action| advisor.after_io_error(problem, action)),
        _ => None,
    });
}

/// Returns the advice for the only server, if its control directory is lost or older than its journal.
fn for_lost_control_plane(cluster: &ClusterStatus, storage: &Storage, star: &str) -> Option<String> {
    let [server] = &cluster.servers[..] else { return None };
    let plane = server.own.as_ref()?.plane.as_ref().filter(|plane| plane.backend == "embedded")?;
    plane.warns_of(WarningKind::LostState).then_some(())?;
    let name = &server.name;
    let start = storage.findings.get(name)?.start_command.as_ref()?;
    let step = if start.contains(" --single ") {
        format!("`{start} --repair`")
    } else {
        format!("`{star} server recover --name {name}`, and then `{start}`")
    };
    Some(format!(
        "the control plane lost its state. If you can put the latest control directory back, do that and restart. Otherwise stop {name}, and run {step}. That \
         keeps all objects"
    ))
}

struct Advisor<'a> {
    cluster: &'a ClusterStatus,
    state: &'a ClusterState,
    storage: &'a Storage,
    star: &'a str,
}

impl Advisor<'_> {
    fn findings(&self, name: &str) -> Option<&JournalFindings> {
        // A server without a journal reports none.
        self.storage.findings.get(name).filter(|findings| !findings.directory.is_empty())
    }

    fn machine<'n>(&'n self, name: &'n str) -> &'n str {
        self.state.server_named(name).map_or(name, |record| record.machine_name())
    }

    fn start_command(&self, name: &str) -> String {
        let reported = self.findings(name).and_then(|findings| findings.start_command.clone());
        reported.unwrap_or_else(|| format!("star serve --name {}", self.machine(name)))
    }

    fn accept_loss(&self, name: &str) -> String {
        format!("stop {}, and run `{} --lose-objects`", self.machine(name), self.start_command(name))
    }

    /// Returns the command that merges the readable parts of all journals.
    fn salvage(&self) -> String {
        let names = self.state.data_servers().map(|record| record.name.as_str());
        let path =
            |name| self.findings(name).map_or_else(|| format!("JOURNAL_OF_{name}"), |it| shell_quoted(&it.directory));
        let paths: Vec<String> = names.map(path).collect();
        format!(
            "stop all servers, copy their journals to one machine, and run `star store salvage {} {SAVED}`",
            paths.join(" ")
        )
    }

    /// Iterates over the stars that wait for a damaged or missing journal. A disaster recovery has its own advice.
    fn blocked(&self) -> impl Iterator<Item = (&View, String)> {
        let views = self.state.stars.iter().filter(|view| self.state.recovering(view.star).is_none());
        views.filter_map(|view| Some((view, self.state.why_blocked(view)?)))
    }

    fn last_holders<'v>(&'v self, view: &'v View) -> impl Iterator<Item = &'v str> {
        view.last_holders.iter().filter_map(|id| Some(self.state.server(*id)?.name.as_str()))
    }

    /// Returns the advice for a write thread that lacks a data disk. That comes before any loss is accepted.
    fn for_failed_disk(&self, name: &str) -> Option<String> {
        let disks = self.storage.disks_of_threads.get(name)?;
        let DiskStatus { directory, .. } = disks.iter().find(|disk| disk.state == DiskState::Failed)?;
        let (star, machine, disk) = (self.star, self.machine(name), shell_quoted(directory));
        Some(format!(
            "{machine} cannot use its disk {directory}. Mount the newest copies of that disk and of the journal, and restart the server. \
             If the disk has a new path, first run `{star} disk move {disk} NEW --name {machine}`. If it is broken, run \
             `{star} disk remove {disk} --name {machine}`, and then follow the status again"
        ))
    }

    fn for_blocked_stars(&self, problem: &Problem) -> Option<String> {
        let Some(Detail::Blocked(star)) = problem.detail else { return None };
        let reason = self.state.why_blocked(self.state.stars.iter().find(|view| view.star == star)?)?;
        let views: Vec<&View> = self.blocked().filter(|(_, why)| *why == reason).map(|(view, _)| view).collect();
        let holders: Vec<&str> = self.last_holders(views.first()?).collect();
        if let Some(down) = problem.servers.first() {
            return Some(format!(
                "a journal is damaged or missing, and {down} may have an intact copy. Start it with `{}`. If it is permanently lost, run \
                 `{} server remove {down} --lose-objects`",
                self.start_command(down),
                self.star
            ));
        }
        let mut all_holders = views.iter().flat_map(|view| self.last_holders(view));
        if let Some(action) = all_holders.find_map(|name| self.for_failed_disk(name)) {
            return Some(action);
        }
        let find = |has: fn(&JournalFindings) -> bool| {
            holders.iter().find_map(|name| Some((*name, self.findings(name).filter(|findings| has(findings))?)))
        };
        if let Some((name, JournalFindings { directory, .. })) = find(|findings| findings.has_diverged) {
            return Some(format!(
                "two copies of the journal of {name} have diverged: {directory} and another one have each had writes. Keep both. To \
                 continue with the other, mount it and restart the server. To continue with this one, {}",
                self.accept_loss(name)
            ));
        }
        if let Some((name, JournalFindings { directory, .. })) = find(|findings| findings.is_older_copy) {
            return Some(format!(
                "{directory} is an older copy of the journal of {name}. Mount the newest one, and restart the server. If that is gone, {}",
                self.accept_loss(name)
            ));
        }
        let name = *holders.first()?;
        let is_alone = views.iter().all(|view| self.state.is_only_holder(view.star, name));
        let accept_loss = self.accept_loss(name);
        let step = if is_alone || find(|findings| findings.has_unusable_index).is_none() {
            format!("{accept_loss}. {KEEPS_FILES}")
        } else {
            format!(
                "{}. That reads damaged key indexes. Then start the servers, {name} with `{} --lose-objects`, and run `{} restore {SAVED}`",
                self.salvage(),
                self.start_command(name),
                self.star
            )
        };
        let what = match holders[..] {
            [_] => format!("the journal of {name} is damaged or missing"),
            _ => {
                format!("the journals of {} are damaged or missing. Wait a minute for their repair", holders.join(" "))
            }
        };
        Some(format!(
            "{what}. {AFTER_LOGGED_IO_ERROR}. If you can mount its disk or put the files back, do that and restart. Otherwise {step}"
        ))
    }

    /// Puts a restart before the advice for a damaged journal, if that may be enough.
    fn after_io_error(&self, problem: &Problem, action: String) -> String {
        let findings = problem.servers.first().and_then(|name| self.findings(name));
        if findings.is_some_and(|findings| findings.has_io_error) {
            format!("{AFTER_IO_ERROR}. If the error stays: {action}")
        } else {
            action
        }
    }

    /// Returns the advice on the original of a copied data disk, which comes before a restore.
    fn for_copied_disks(&self, name: &str) -> String {
        let copies = self.findings(name).map_or_default(|findings| findings.unused_copies.join(" and "));
        let has_data_disks = self.storage.disks_of_threads.get(name).is_some_and(|disks| disks.len() > 1);
        if !copies.is_empty() {
            format!(
                "keep {copies} mounted: the server repairs values from that unused copy of its disk. If some stay damaged, "
            )
        } else if has_data_disks {
            "if a data disk was copied, mount the original at a path in data_directories, and restart the server. Otherwise ".to_owned()
        } else {
            String::new()
        }
    }

    fn for_damaged_journal(&self, problem: &Problem) -> Option<String> {
        let name = problem.servers.first()?.as_str();
        let own = self.cluster.servers.iter().find(|line| line.name == name)?.own.as_ref()?;
        let journal = own.journal.filter(|journal| journal.damaged_values + journal.damaged_files > 0)?;
        if self.blocked().any(|(view, _)| self.last_holders(view).any(|holder| holder == name)) {
            return Some("follow the advice for the stars that are not served".to_owned());
        }
        // A failed data disk has its own advice, which may lose nothing.
        if self.storage.disks_of_threads.get(name)?.iter().any(|disk| disk.state == DiskState::Failed) {
            return None;
        }
        let damaged = self.damaged_indexes(name);
        if damaged.iter().any(|star| self.state.is_only_holder(*star, name)) {
            return Some(self.for_only_index(name));
        }
        if damaged.iter().any(|star| self.is_damaged_everywhere(*star)) {
            return Some(format!(
                "every replica of a star has a damaged key index. Start any server that is down. If no repair follows, {}. Then restore \
                 that into a new cluster",
                self.salvage()
            ));
        }
        let is_only_server = self.state.data_servers().all(|record| record.machine_name() == self.machine(name));
        let star = self.star;
        is_only_server.then(|| match journal.damaged_values {
            0 => format!("keep it running, because it writes the damaged files again, and run `{star} backup {SAVED}`"),
            _ => format!(
                "{}run `{star} restore BACKUP --damaged` with your latest backup. Without one, `{star} backup {SAVED}` lists the damaged \
                 keys: write them again, or delete them",
                self.for_copied_disks(name)
            ),
        })
    }

    fn for_only_index(&self, name: &str) -> String {
        let (star, accept_loss) = (self.star, self.accept_loss(name));
        if self.findings(name).is_some_and(|findings| findings.has_removed_table) {
            return format!(
                "a file of its key index was removed, but may still be open. Run `{star} backup {SAVED}` now. Then {accept_loss}, and \
                 then `{star} restore {SAVED} --overwrite`. Let no client write meanwhile"
            );
        }
        format!(
            "a part of its key index is unreadable, and has no other copy. To rebuild the index, {accept_loss}. {KEEPS_FILES}"
        )
    }

    fn damaged_indexes(&self, name: &str) -> &[StarId] {
        self.storage.key_indexes.get(name).map_or(&[], |index| &index.damaged_stars)
    }

    fn is_damaged_everywhere(&self, star: StarId) -> bool {
        let members = self.state.stars.get(usize::from(star.0)).into_iter().flat_map(|view| &view.members);
        let mut names = members.filter_map(|id| self.state.server(*id)).peekable();
        names.peek().is_some() && names.all(|record| self.damaged_indexes(&record.name).contains(&star))
    }
}
