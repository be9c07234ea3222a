//! The integration tests of this package, in one program.

mod catch_up;
mod evicted_clients;
mod fewer_replicas;
mod forgotten_client;
mod histories;
mod in_place;
mod leaving;
mod local_cluster;
mod long_lease;
mod memory;
mod mock_server;
mod objects;
mod plane;
mod reaching;
mod readers;
mod rooms;
mod slow_links;
mod slow_socket;
mod space;
mod subscribe;
mod support;
mod unknown_outcome;
mod writers;
