//! Gives each server of a benchmark an equal CPU quota, in a child of this process's own cgroup.
//!
//! The busiest server then limits its cluster, as with a machine for each server.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    str::FromStr,
};

use star_cli::{error::CliError, output};

/// The kernel's default period, which containers use too.
const PERIOD_US: u32 = 100_000;

/// A share of one core, written like `10%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quota {
    pub(crate) percent: u32,
}

impl FromStr for Quota {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let percent = text.trim_end_matches('%').trim().parse().ok().filter(|percent| (2..=6400).contains(percent));
        percent.map(|percent| Self { percent }).ok_or("expected a share of one core from 2% to 6400%, such as 10%")
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}%", self.percent)
    }
}

/// This process's cgroup in the hierarchy that has the CPU controller.
#[derive(Debug, PartialEq, Eq)]
struct OwnGroup {
    path: PathBuf,
    is_version_2: bool,
}

impl OwnGroup {
    /// Parses `/proc/self/cgroup`.
    fn parse(text: &str) -> Option<Self> {
        let lines = text.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let version_1 = lines.clone().find(|(controllers, _)| controllers.split(',').any(|name| name == "cpu"));
        let (controllers, path) =
            version_1.or_else(|| lines.clone().find(|(controllers, _)| controllers.is_empty()))?;
        let mount = Path::new(if controllers.is_empty() { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/cpu" });
        Some(Self { path: mount.join(path.trim_start_matches('/')), is_version_2: controllers.is_empty() })
    }
}

/// The cgroups of one run. Dropping it removes them, so the servers must have ended by then.
#[derive(Debug)]
pub(crate) struct Quotas {
    quota: Quota,
    own: OwnGroup,
    groups: Vec<PathBuf>,
    /// The child that this process has moved to, because in version 2 a group with controllers for its children has no processes.
    leaf: Option<PathBuf>,
}

impl Quotas {
    /// Checks that this process may create cgroups with a quota.
    pub(crate) fn new(quota: Quota) -> Result<Self, CliError> {
        let own = fs::read_to_string("/proc/self/cgroup").ok().and_then(|text| OwnGroup::parse(&text));
        let own = own.ok_or_else(|| refused(&"this process is in no cgroup with the CPU controller"))?;
        let mut quotas = Self { quota, own, groups: Vec::new(), leaf: None };
        let checked = quotas.enable_controller().and_then(|()| quotas.create_group());
        checked.map_err(|error| refused(&format_args!("{}: {error}", quotas.own.path.display())))?;
        Ok(quotas)
    }

    /// Moves a process into a new cgroup with the quota.
    pub(crate) fn limit(&mut self, pid: u32) -> Result<(), CliError> {
        let moved = self.create_group().and_then(|group| fs::write(group.join("cgroup.procs"), pid.to_string()));
        moved.map_err(|error| refused(&error))
    }

    fn enable_controller(&mut self) -> io::Result<()> {
        let control = self.own.path.join("cgroup.subtree_control");
        if !self.own.is_version_2 || fs::read_to_string(&control)?.split_whitespace().any(|name| name == "cpu") {
            return Ok(());
        }
        let leaf = self.own.path.join(format!("star-compare-{}", std::process::id()));
        fs::create_dir(&leaf)?;
        fs::write(self.leaf.insert(leaf).join("cgroup.procs"), "0")?;
        fs::write(control, "+cpu")
    }

    fn create_group(&mut self) -> io::Result<PathBuf> {
        let group = self.own.path.join(format!("star-compare-{}-{}", std::process::id(), self.groups.len()));
        fs::create_dir(&group)?;
        self.groups.push(group.clone());
        let quota_us = PERIOD_US / 100 * self.quota.percent;
        if self.own.is_version_2 {
            fs::write(group.join("cpu.max"), format!("{quota_us} {PERIOD_US}"))?;
        } else {
            fs::write(group.join("cpu.cfs_period_us"), PERIOD_US.to_string())?;
            fs::write(group.join("cpu.cfs_quota_us"), quota_us.to_string())?;
        }
        Ok(group)
    }
}

impl Drop for Quotas {
    fn drop(&mut self) {
        if self.leaf.is_some() {
            // If these fail, so does the removal below, which says so.
            let _ = fs::write(self.own.path.join("cgroup.subtree_control"), "-cpu");
            let _ = fs::write(self.own.path.join("cgroup.procs"), "0");
        }
        for group in self.groups.iter().chain(&self.leaf) {
            if let Err(error) = fs::remove_dir(group) {
                output::note(format!("cannot remove the cgroup {}: {error}", group.display()));
            }
        }
    }
}

fn refused(cause: &dyn fmt::Display) -> CliError {
    CliError::new(format!("cannot create a cgroup with a CPU quota: {cause}")).hint(
        "--cpu-quota needs root, and with cgroup version 2 a cgroup of its own: \
         systemd-run --scope -p Delegate=yes star compare ...",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_are_percentages_of_a_plausible_size() {
        for text in ["10%", "10", "10 %"] {
            assert_eq!(text.parse(), Ok(Quota { percent: 10 }));
        }
        for text in ["", "%", "0.1", "1%", "-5", "6401%"] {
            assert!(text.parse::<Quota>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_cpu_controller_is_found_in_either_version() {
        let group = |path: &str, is_version_2| Some(OwnGroup { path: path.into(), is_version_2 });
        let hybrid = "4:cpuset:/other\n3:cpu,cpuacct:/jobs/a:b\n0::/unified\n";
        assert_eq!(OwnGroup::parse(hybrid), group("/sys/fs/cgroup/cpu/jobs/a:b", false));
        assert_eq!(OwnGroup::parse("0::/user.slice/run.scope\n"), group("/sys/fs/cgroup/user.slice/run.scope", true));
        assert_eq!(OwnGroup::parse("2:memory:/\n"), None);
    }
}
