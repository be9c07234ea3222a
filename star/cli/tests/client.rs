//! Connects a test to its cluster.

use star::{BlockingClient, Options};
use star_test_support::Place;

pub(crate) fn connect(place: &Place) -> BlockingClient {
    BlockingClient::connect(&place.addrs, Options::default()).expect("a server answers")
}
