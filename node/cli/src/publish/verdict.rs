//! Decides from the receivers' verdicts whether `publish` has succeeded.

use std::collections::BTreeMap;

use crate::exit::Failure;

/// Whole receivers beyond which none are counted. A node keeps 256 receipts, and up to two for one.
const COUNTED_MAX: usize = 128;

/// Receivers that an error names.
const NAMED_MAX: usize = 8;

/// `receivers`: whether each known node has the whole stream. `required`: how many must have it.
///
/// Errors: a receiver lacks a part of the stream, or too few have it.
pub(super) fn judge(
    receivers: &BTreeMap<String, bool>,
    is_left_behind: bool,
    required: u64,
) -> Result<(), Failure> {
    let lacking = receivers.iter().filter(|(_, is_whole)| !**is_whole);
    let lacking: Vec<&str> = lacking.map(|(node, _)| node.as_str()).collect();
    if is_left_behind || !lacking.is_empty() {
        let mut names = lacking[..lacking.len().min(NAMED_MAX)].join(", ");
        if lacking.is_empty() {
            names.push_str("a receiver");
        } else if lacking.len() > NAMED_MAX {
            names.push_str(" and others");
        }

        let message =
            format!("the stream is unconfirmed at {names}, which failed or was left behind");
        let help = "send it again; to wait longer, raise stall_ms or patience_ms in [delivery]";
        return Err(Failure::failed(message).help(help));
    }

    let whole = receivers.len();
    if (whole as u64) < required && whole < COUNTED_MAX {
        let message = format!("only {whole} of {required} receivers have the whole stream");
        return Err(Failure::failed(message).help("start `opus-node subscribe`, and send it again"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_enough_whole_receivers_and_no_other_succeed() {
        let whole = BTreeMap::from([("desk".to_owned(), true)]);
        let mut mixed = whole.clone();
        mixed.insert("laptop".to_owned(), false);
        assert_eq!(judge(&whole, false, 1), Ok(()));

        for (verdict, text) in [
            (judge(&mixed, false, 1), "unconfirmed at laptop,"),
            (judge(&whole, true, 1), "unconfirmed at a receiver,"),
            (judge(&whole, false, 2), "only 1 of 2"),
        ] {
            let message = verdict.unwrap_err().message;
            assert!(message.contains(text), "{message}");
        }
    }
}
