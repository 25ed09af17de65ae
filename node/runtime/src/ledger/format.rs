//! The format of the ledger's file.

use opus_config::state::FileKind;
use opus_market::ledger::RECORD_BYTES_MAX;

/// The file holds one record in each envelope.
pub(super) const KIND: FileKind = FileKind {
    name: "ledger",
    tag: *b"LEDG",
    version: 1,
    bytes_max: RECORD_BYTES_MAX,
};
