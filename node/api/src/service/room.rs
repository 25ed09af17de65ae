//! The warning on a source without room for its file, for `doctor` and `publish`.

use opus_apps::{Behind, Delivery};
use opus_config::units::about;
use opus_relay::SPOOLED_BYTES_MAX;

/// The cause and the remedy, for a file of `bytes` under the spec's table `delivery`.
pub fn explain_room(bytes: u64, delivery: Option<Delivery>) -> (String, String) {
    let effect = match delivery.map_or(Behind::Wait, |delivery| delivery.behind) {
        Behind::Wait => "the slowest receiver holds up the others",
        Behind::Skip => "slow and late receivers miss parts of it",
    };
    let fix = if bytes > SPOOLED_BYTES_MAX {
        let max = about(SPOOLED_BYTES_MAX);
        format!("split the file, since no node stores one of more than {max}")
    } else {
        "free some disk space, or: opus-node limit --disk SIZE".to_owned()
    };

    let size = about(bytes);
    let cause = format!("the node has no room for a file of {size}, so {effect}");
    (cause, fix)
}
