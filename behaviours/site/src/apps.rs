//! The applications that this node knows, and the local programs attached to them.

mod attachments;
mod directory;
pub(crate) mod sync;

pub(crate) use self::{
    attachments::{Attachment, Attachments},
    directory::{Directory, KnownApp},
};
