//! Connects a test to its cluster.

use star::{BlockingClient, Options};
use star_test_support::{Place, time_limit};

/// Returns the options of a client that retries as long as the test lasts.
pub(crate) fn client_options() -> Options {
    Options { give_up_after: time_limit(), ..Options::default() }
}

pub(crate) fn connect(place: &Place) -> BlockingClient {
    BlockingClient::connect(&place.addrs, client_options()).expect("a server answers")
}
