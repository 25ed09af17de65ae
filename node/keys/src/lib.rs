//! Key files of nodes and owners, for `opus-node` and for programs that sign as an owner.
//!
//! A key file holds one ed25519 [`Key`] and has mode 0600. It is never replaced, even if it is
//! corrupt, because only its owner may decide on a new identity. Its envelope, [`FileKind`], is
//! that of all the node's state files. [`replace_file`] writes any small file so that it survives
//! a power cut.
//!
//! The crate does not link libp2p. All functions that touch the disk block.

#![forbid(unsafe_code)]

mod envelope;
mod key;
mod replace;
mod staged;
pub mod sys;

pub use self::{
    envelope::{Defect, FileKind},
    key::{Key, KeyError, NODE_KEY_FILE, default_owner_key, random_secret, write_new},
    replace::{remove_unfinished, replace_file},
    staged::StagedFile,
};
