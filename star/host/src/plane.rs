//! The control plane as a server has it: a client of it, and its own part if it keeps one.

use std::{path::PathBuf, time::Duration};

use star_control::{Plane, PlaneError, RedisOptions, RedisPlane, embedded::ClusterTimes};
use star_core::cluster::ServerInfo;
use star_raft::{Member, RaftHost, RaftOptions, remote_client};

use super::HostError;

/// Where views and leases are kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlOptions {
    /// At the servers themselves.
    Embedded {
        /// The 1, 3 or 5 servers that bootstrap it: see [`Member::choose`].
        members: Vec<Member>,
        /// Where a member keeps its part of it: a directory of its own, on a disk.
        directory: PathBuf,
    },
    /// At this Redis: `redis://[[user]:password@]host:port[/database]`.
    Redis(String),
}

impl ControlOptions {
    /// Bootstrapped by the first 5, 3 or 1 of these servers. `directory`: of the server that is set up.
    pub fn embedded(servers: &[ServerInfo], directory: PathBuf) -> Self {
        let servers: Vec<_> = servers.iter().map(|server| Member::new(&server.name, &server.addr)).collect();
        Self::Embedded { members: Member::choose(&servers).to_vec(), directory }
    }

    /// A client for programs that are none of the cluster's servers, to be used on one runtime. `ttl_max`: the longest
    /// lease that is asked for.
    pub fn client(&self, cluster: &str, ttl_max: Duration) -> Result<Plane, PlaneError> {
        Ok(match self {
            Self::Embedded { members, .. } => {
                Plane::Embedded(remote_client(members, ClusterTimes::for_leases(ttl_max)))
            }
            Self::Redis(url) => {
                Plane::Redis(RedisPlane::new(RedisOptions { ttl_max, ..RedisOptions::new(url, cluster) })?)
            }
        })
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub struct ControlPlane {
    /// Asks the control plane.
    pub client: Plane,
    /// The part of the embedded control plane that is kept here.
    pub member: Option<RaftHost>,
    /// Whether other servers of this process ask that part as well: then it ends with the last of them.
    pub is_shared: bool,
}

impl ControlPlane {
    /// What the server `name` needs of the control plane; starts the part that it keeps, if any.
    pub fn start(options: &ControlOptions, cluster: &str, name: &str, ttl_max: Duration) -> Result<Self, HostError> {
        match options {
            ControlOptions::Embedded { members, directory } if members.iter().any(|member| member.name == name) => {
                let part = RaftOptions::new(cluster, name, members.clone(), directory, ttl_max);
                let member = RaftHost::start(part)?;
                Ok(Self {
                    client: Plane::Embedded(member.client(ClusterTimes::for_leases(ttl_max))),
                    member: Some(member),
                    is_shared: false,
                })
            }
            _ => Ok(Self { client: options.client(cluster, ttl_max)?, member: None, is_shared: false }),
        }
    }

    /// Like [`Self::start`], but the server replicates an embedded control plane also if it is not among those that bootstrap it.
    /// `adjust` completes the options of that replica, whose only seed is `me`.
    pub fn join(
        options: &ControlOptions,
        cluster: &str,
        me: Member,
        ttl_max: Duration,
        adjust: impl FnOnce(&mut RaftOptions),
    ) -> Result<Self, HostError> {
        let ControlOptions::Embedded { members, directory } = options else {
            return Self::start(options, cluster, &me.name, ttl_max);
        };
        // Programs for older releases give a further server the options of the first one, whose directory it did not use.
        let is_of_other = members.iter().any(|other| other.name != me.name && directory.ends_with(&other.name));
        let is_founder = members.iter().any(|member| member.name == me.name);
        if !is_founder && directory.as_os_str().is_empty() {
            return Self::start(options, cluster, &me.name, ttl_max);
        }
        let directory = if is_of_other && !is_founder { directory.with_file_name(&me.name) } else { directory.clone() };
        let mut part = RaftOptions::new(cluster, &me.name, members.clone(), directory, ttl_max);
        part.seeds.push(me);
        adjust(&mut part);
        let member = RaftHost::start(part)?;
        let client = Plane::Embedded(member.client(ClusterTimes::for_leases(ttl_max)));
        Ok(Self { client, member: Some(member), is_shared: false })
    }

    /// What another server of this process needs, which keeps no part.
    pub fn beside(&self, options: &ControlOptions, cluster: &str, ttl_max: Duration) -> Result<Self, HostError> {
        let client = match &self.member {
            Some(member) => Plane::Embedded(member.client(ClusterTimes::for_leases(ttl_max))),
            None => options.client(cluster, ttl_max)?,
        };
        Ok(Self { client, member: None, is_shared: false })
    }

    /// Ends the part that is kept here. Whoever asks the plane through this server alone must have ended before.
    pub(crate) fn stop(self) {
        if let Some(member) = self.member.filter(|_| !self.is_shared) {
            member.stop();
        }
    }
}
