//! `star chaos --round-trips`: each server at a site of its own, with the lease that the manual advises for such a network.
//!
//! The network faults of `--status` use the same links, without a delay.

use star_cli::{args::GlobalArgs, error::CliError, settings};
use star_core::config::Config;

use super::{ChaosArgs, ControlArg, faults::Kind, status::Fault};
use crate::network::Network;

/// The advised lease, in longest round trips.
const ROUND_TRIPS_PER_LEASE: u64 = 12;

/// The network between the sites, and the settings for it.
#[derive(Debug)]
pub(super) struct Sites {
    pub(super) network: Network,
    pub(super) settings: Vec<(String, String)>,
    /// The lease in default leases, rounded up. Faults and timeouts last that many times longer.
    pub(super) time_scale: u32,
}

impl Sites {
    /// Creates the network; `None` if the run needs none.
    pub(super) fn create(global: &GlobalArgs, args: &ChaosArgs) -> Result<Option<Self>, CliError> {
        if args.status.iter().any(|fault| fault.is_network()) {
            check_network_faults(args)?;
            let network = Network::with_round_trips(usize::from(args.servers), &[])?;
            return Ok(Some(Self { network, settings: Vec::new(), time_scale: 1 }));
        }
        let Some(longest_ms) = args.round_trips.iter().max() else { return Ok(None) };
        check(args)?;
        let default_ms = Config::default().control.lease_ttl_ms;
        let mut lease_ms = settings::load(global)?.control.lease_ttl_ms;
        let mut settings = Vec::new();
        if lease_ms == default_ms {
            lease_ms = default_ms.max(ROUND_TRIPS_PER_LEASE * u64::from(*longest_ms));
            settings.push(("control.lease_ttl_ms".to_owned(), lease_ms.to_string()));
            settings.push(("control.lease_drift_margin_ms".to_owned(), (lease_ms / 10).to_string()));
        }
        let network = Network::with_round_trips(usize::from(args.servers), &args.round_trips)?;
        Ok(Some(Self { network, settings, time_scale: lease_ms.div_ceil(default_ms) as u32 }))
    }
}

fn check_network_faults(args: &ChaosArgs) -> Result<(), CliError> {
    if args.control == ControlArg::Redis {
        return Err(CliError::usage("network faults have no namespace for Redis").hint("omit --control"));
    }
    if args.status.contains(&Fault::Thin) && (args.status.contains(&Fault::Memory) || args.fills_journal_disks()) {
        let text = "the fault `thin` writes too much for the small stores and disks of `memory`, `disk` and `disks`";
        return Err(CliError::usage(text).hint("use separate runs"));
    }
    Ok(())
}

fn check(args: &ChaosArgs) -> Result<(), CliError> {
    let servers = usize::from(args.servers);
    let pairs = servers * (servers - 1) / 2;
    let given = args.round_trips.len();
    if given != pairs {
        let text = format!("--round-trips has {given} values, but {servers} servers need {pairs}, one for each pair");
        return Err(CliError::usage(text).hint("for example: star chaos --servers 3 --round-trips 20,110,250"));
    }
    if args.control == ControlArg::Redis || args.faults.iter().any(|kind| matches!(kind, Kind::Replace | Kind::Resize))
    {
        let text = "--round-trips has no site for Redis, or for the servers that `replace` and `resize` add";
        return Err(CliError::usage(text).hint("use separate runs"));
    }
    Ok(())
}
