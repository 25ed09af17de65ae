//! Delay measurements that the probe makes for dicast.
//!
//! dicast and the site manager share one probe, so each peer is measured only once. A result
//! carries the id of its request. The ids of dicast have their highest bit set; the site manager
//! counts from 1 and never reaches that bit.

use std::time::Duration;

use opus_core::Contact;
use opus_probe::Event;

/// Older delays are measured again, because the choice of a cluster is long-lived.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Set in the ids of dicast's measurements.
const DICAST_BIT: u64 = 1 << 63;

/// The probe command for an [`opus_dicast::Event::Measure`].
pub(super) fn request(id: u64, targets: &[Contact]) -> opus_probe::Command {
    opus_probe::Command::Measure {
        id: id | DICAST_BIT,
        targets: targets.iter().map(|target| target.id).collect(),
        age_max: AGE_MAX,
    }
}

/// The dicast command for a probe event, if the event concerns dicast.
pub(super) fn reply(event: &Event) -> Option<opus_dicast::Command> {
    match *event {
        Event::Measured { id, peer, path, .. } => {
            (id & DICAST_BIT != 0).then(|| opus_dicast::Command::Measured {
                id: id & !DICAST_BIT,
                peer,
                rtt_us: path.map(|path| path.rtt_min_us),
            })
        }
        Event::Moved(coordinate) => Some(opus_dicast::Command::Coordinate(coordinate.into())),
        // dicast has its own timeout for measurements and does not monitor links.
        Event::Refused { .. } | Event::Liveness { .. } | Event::LinkStates(_) => None,
    }
}

/// Whether a probe event concerns the site manager. All do, except for replies to dicast.
pub(super) fn concerns_site(event: &Event) -> bool {
    match event {
        Event::Measured { id, .. } | Event::Refused { id, .. } => id & DICAST_BIT == 0,
        Event::Moved(_) | Event::Liveness { .. } | Event::LinkStates(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use opus_core::NodeId;

    use super::*;

    fn measured(id: u64) -> Event {
        Event::Measured {
            id,
            peer: NodeId::from_index(1),
            path: None,
            coordinate: None,
        }
    }

    #[test]
    fn result_reaches_its_requester_with_the_original_id() {
        let targets = [Contact::bare(NodeId::from_index(1))];
        let opus_probe::Command::Measure { id, .. } = request(7, &targets) else {
            panic!("expected a measurement request");
        };
        let command = reply(&measured(id));
        let peer = NodeId::from_index(1);
        let rtt_us = None;
        let expected = opus_dicast::Command::Measured {
            id: 7,
            peer,
            rtt_us,
        };
        assert_eq!(command, Some(expected));
        assert!(!concerns_site(&measured(id)));
        assert_eq!(reply(&measured(7)), None);
        assert!(concerns_site(&measured(7)));
    }
}
