//! The words that `send` and `receive` share: their times, summaries and errors.

use std::time::Duration;

use opus_config::units::about;
use opus_fetch::offer::Offer;
use opus_text::terminal;
use opus_transfer::TransferError;
use serde_json::{Value, json};

use super::exit::Failure;

/// The names of a transfer that one line shows.
pub(super) const NAMES_SHOWN: usize = 3;

/// Reads a time such as `90 min`. A bare number is seconds, as in the other commands.
pub(super) fn parse_wait(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.trim().parse().map(Duration::from_secs);
    // In lower case, `M` is a minute and not a month.
    match seconds.or_else(|_| humantime::parse_duration(&text.to_ascii_lowercase())) {
        Ok(time) if !time.is_zero() => Ok(time),
        _ => Err("must be a time above zero, with the unit s, m, h or d"),
    }
}

/// Such as `notes.txt, photos (12 files, 3.4 MiB)`.
pub(super) fn describe(offer: &Offer) -> String {
    let shown = offer.names.iter().take(NAMES_SHOWN);
    let mut names = shown
        .map(|name| printable(name))
        .collect::<Vec<_>>()
        .join(", ");
    if offer.names.len() > NAMES_SHOWN {
        names = format!("{names} and {} more", offer.names.len() - NAMES_SHOWN);
    }

    let noun = if offer.files == 1 { "file" } else { "files" };
    format!("{names} ({} {noun}, {})", offer.files, about(offer.bytes))
}

/// A file's name as one line of plain text.
pub(super) fn printable(name: &[u8]) -> String {
    terminal::line(&String::from_utf8_lossy(name))
}

/// The fields that both commands print with `--json`.
pub(super) fn summary(offer: &Offer, ms: u64) -> Value {
    let names = offer.names.iter().map(|name| String::from_utf8_lossy(name));
    let names: Vec<_> = names.collect();
    json!({"names": names, "files": offer.files, "bytes": offer.bytes, "ms": ms})
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        let failure = Self::failed(terminal::line(&error.to_string()));
        match error {
            TransferError::Node(error) => error.into(),
            TransferError::Special(_) => {
                failure.help("send its content as standard input, with `-`")
            }
            TransferError::SameName(_) | TransferError::TooManyPaths => {
                failure.help("send their folder instead")
            }
            TransferError::Exists(_) => failure
                .help("receive into another folder, or use --update; the transfer stays on offer"),
            TransferError::OtherKind(_) => {
                failure.help("move it away; the transfer stays on offer")
            }
            TransferError::NoRoom { .. } => failure
                .help("make room, or receive into another folder; the transfer stays on offer"),
            TransferError::NoSingleFile => {
                failure.help("name a folder; the transfer stays on offer")
            }
            TransferError::Changed(_)
            | TransferError::Mismatch(_)
            | TransferError::SenderFailed(_)
            | TransferError::SenderLost(_) => {
                failure.help("run both commands again; the pieces that have arrived are kept")
            }
            TransferError::Io { .. }
            | TransferError::Unlisted(..)
            | TransferError::Reserved(_)
            | TransferError::Locked(_)
            | TransferError::Manifest(_)
            | TransferError::Protocol(_)
            | TransferError::Withdrawn => failure,
        }
    }
}
