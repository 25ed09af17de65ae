//! The applications that this node knows, and the local programs attached to them.

mod attachments;
mod directory;
mod eviction;
mod local;
mod names;
mod refresh;
pub(crate) mod sync;

pub(crate) use self::{
    attachments::{Attachment, Attachments},
    directory::{Directory, KnownApp},
};
pub use self::{
    local::{DirectoryCommand, LocalDirectory},
    refresh::RefreshProgress,
};
