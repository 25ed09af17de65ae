//! The files of hosted applications. An owner reads a folder or a component as a [`Package`], and
//! passes it to the local node. Nodes store its pieces in a [`PieceDir`], which replicas read.
//!
//! The crate moves nothing between nodes; `opus_fetch` does. All file operations block.

mod name_hash;
mod package;
mod piece_dir;
pub mod rules;
mod secrets;
mod upload;

pub use self::{
    name_hash::NameHash,
    package::{Package, PackageError, PackageOptions},
    piece_dir::{Inventory, PieceDir},
    secrets::{SecretFiles, SecretKind},
    upload::{UploadError, set_release, upload},
};
