//! The file `gateways`: what a node knows about its gateway entries besides their settings.

use std::{
    collections::BTreeMap,
    sync::{Mutex, OnceLock, atomic::AtomicU64},
};

use opus_config::state::FileKind;
use opus_core::OverlayId;
use opus_member::{LoginBook, LoginRecord};
use serde::{Deserialize, Serialize};

use super::stored::{Stored, StoredFile};

pub(super) type EntryFile = StoredFile<StoredEntries>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredEntries {
    /// The service and the port of each entry whose setting has no port, by `APP=URL`.
    pub(super) ports: BTreeMap<String, (OverlayId, u16)>,
    /// This node's records of logins in an open network.
    #[serde(default)]
    pub(super) logins: Vec<LoginRecord>,
}

/// The records of all gateways, as last read from the roster or from the file.
#[derive(Debug, Default)]
pub(super) struct LoginCache {
    /// The name for which permits are signed.
    pub(super) network: OnceLock<String>,
    /// The book, with the revision from which it was read.
    pub(super) book: Mutex<Option<(u64, LoginBook)>>,
    /// The revision in an open network.
    pub(super) writes: AtomicU64,
}

impl Stored for StoredEntries {
    const KIND: FileKind = FileKind {
        name: "gateways",
        tag: *b"GATE",
        version: 1,
        // Far more than the entries that fit into the settings.
        bytes_max: 16 << 20,
    };
}
