//! Pins the load generator to one core and the servers to the others, so that they share neither CPU time nor a core's caches.
//!
//! Without pinning, the scheduler's placement changes the cost of an operation by half, for all systems.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// A partition of the available cores. Pinning has no effect where the kernel refuses it.
#[derive(Clone, Debug)]
pub(crate) struct Cores {
    servers: CpuSet,
    load: CpuSet,
}

impl Cores {
    /// Partitions the cores that this thread may use. Returns `None` if there is only one.
    pub(crate) fn partition() -> Option<Self> {
        Self::split(sched_getaffinity(None).ok()?)
    }

    /// Gives the last core of `all` to the load generator, and the rest to the servers.
    fn split(all: CpuSet) -> Option<Self> {
        let mut servers = all;
        let mut load = CpuSet::new();
        let last = (0..CpuSet::MAX_CPU).rev().find(|core| all.is_set(*core))?;
        servers.unset(last);
        load.set(last);
        (servers.count() > 0).then_some(Self { servers, load })
    }

    /// Pins this thread to the servers' cores. Processes that it starts inherit them.
    pub(crate) fn pin_to_server_cores(&self) {
        let _ = sched_setaffinity(None, &self.servers);
    }

    /// Pins this thread to the load generator's core.
    pub(crate) fn pin_to_load_core(&self) {
        let _ = sched_setaffinity(None, &self.load);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_of(cores: &[usize]) -> CpuSet {
        let mut set = CpuSet::new();
        for core in cores {
            set.set(*core);
        }
        set
    }

    fn members(set: &CpuSet) -> Vec<usize> {
        (0..CpuSet::MAX_CPU).filter(|core| set.is_set(*core)).collect()
    }

    #[test]
    fn load_and_servers_share_no_core() {
        let cores = Cores::split(set_of(&[0, 2, 5])).expect("three cores can be split");
        assert_eq!((members(&cores.servers), members(&cores.load)), (vec![0, 2], vec![5]));
        assert!(Cores::split(set_of(&[3])).is_none());
    }

    #[test]
    fn pinning_sets_the_affinity_of_this_thread() {
        let affinity = || members(&sched_getaffinity(None).expect("the affinity of this thread"));
        let all = affinity();
        // The sets overlap, so that the test also runs on one core.
        let cores = Cores { servers: set_of(&all), load: set_of(&all[..1]) };
        cores.pin_to_load_core();
        assert_eq!(affinity(), all[..1]);
        cores.pin_to_server_cores();
        assert_eq!(affinity(), all);
    }
}
