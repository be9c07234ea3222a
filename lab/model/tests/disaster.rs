//! Checks every state of the disaster model within its bounds, and that each planted mistake is found.

use star_model::{
    Bounds,
    disaster::{Disaster, RecoveryMistake},
};
use stateright::{Checker, HasDiscoveries, Model};

const HELD: &str = "a surviving holder's writes are kept";
const COMMITS: &str = "a survivor's commits are kept";

/// The epochs, writes and crashes before the disaster.
const BOUNDS: [(u8, u8, u8); 2] = [(4, 1, 1), (3, 2, 0)];

fn model((epochs, writes, crashes): (u8, u8, u8), mistake: Option<RecoveryMistake>) -> Disaster {
    Disaster { before: Bounds { epochs, writes, crashes, lapses: 0, mistake: None }, mistake }
}

#[test]
fn each_mistake_is_found() {
    for mistake in RecoveryMistake::ALL {
        let property = match mistake {
            RecoveryMistake::SurvivorsNotAwaited
            | RecoveryMistake::LaterViewsIgnored
            | RecoveryMistake::HoldersNotPreferred => HELD,
            RecoveryMistake::CommitsIgnored => COMMITS,
            RecoveryMistake::EpochsNotSkipped => "no epoch is used twice",
            RecoveryMistake::MissingStarReset => "no star starts empty",
        };
        let is_found = |bounds| {
            let checker = model(bounds, Some(mistake)).checker().finish_when(HasDiscoveries::AnyOf([property].into()));
            checker.spawn_dfs().join().discovery(property).is_some()
        };
        assert!(BOUNDS.into_iter().any(is_found), "{mistake:?} does not break {property:?}");
    }
}

mod soak {
    use super::*;

    #[test]
    fn every_recovery_is_safe() {
        for bounds in BOUNDS {
            let checker = model(bounds, None).checker().spawn_dfs().join();
            checker.assert_properties();
            assert!(checker.unique_state_count() > 10_000, "{}", checker.unique_state_count());
        }
    }
}
