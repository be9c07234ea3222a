//! Hands connections to the thread of the embedded control plane.

use bytes::BytesMut;

use crate::{network::DetachedStream, security::Access};

/// Takes connections to the control plane that this server keeps: those whose first frame is one of kind `Control`. Not a
/// byte of them was read.
pub type ControlDoor = Box<dyn Fn(std::net::TcpStream)>;

/// Like [`ControlDoor`], also for connections with TLS.
pub type ControlHandoff = Box<dyn Fn(ControlConnection)>;

/// A connection to the control plane, in transit from the server's thread.
#[derive(Debug)]
pub struct ControlConnection {
    /// The stream.
    pub stream: DetachedStream,
    /// Bytes received and decrypted, but not processed yet.
    pub input: BytesMut,
    /// Authorizes each of its frames.
    pub access: Access,
}

/// A connection to an open server.
impl From<std::net::TcpStream> for ControlConnection {
    fn from(socket: std::net::TcpStream) -> Self {
        Self { stream: socket.into(), input: BytesMut::new(), access: Access::default() }
    }
}
