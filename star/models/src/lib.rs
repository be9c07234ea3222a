//! Models for Triton in a Star cluster: pushed once, and loaded by every server that wants them.
//!
//! [`Models`] keeps the files of models in a cluster. [`Triton`] talks to an inference server over the `/v2` protocol.
//! [`Follower`] keeps a Triton at what is pushed. `DESIGN/integrations.md` has the layout in the store and its rules.

pub mod decoders;
mod error;
mod follow;
mod infer;
mod load;
mod npy;
mod onnx;
mod pbtxt;
mod record;
mod source;
mod store;
mod tensor;
mod triton;

pub use error::ModelError;
pub use follow::{Change, Follower};
pub use infer::Input;
pub use load::LoadRequest;
pub use record::{File, Model, Record};
pub use source::Source;
pub use store::{Models, Pushed, Stored};
pub use tensor::{Datatype, Tensor};
pub use triton::Triton;
