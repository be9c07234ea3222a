//! Talking to servers: a [`TcpClient`] for one address, and a [`ConnectionStub`] for the servers of a cluster by name.
//!
//! A client keeps a small pool of connections; each carries many requests at a time, told apart by the ids of their
//! compact frames (see [`crate::message::frame`]).

mod client;
mod connection;
mod dial;
mod error;
mod resolve;
mod stream;
mod stub;

pub use client::{ClientOptions, TcpClient};
pub use connection::Call;
pub use dial::{DialError, dial};
pub use error::NetworkError;
pub use resolve::address;
pub use star_types::{error::Cause, status::is_name};
pub use stream::{DetachedStream, Stream, StreamReader, StreamWriter};
pub use stub::ConnectionStub;
