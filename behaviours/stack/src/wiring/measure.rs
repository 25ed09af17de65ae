//! Delay measurements that the probe makes for dicast and for placement.
//!
//! dicast and the site manager share one probe, so each peer is measured only once. A result
//! carries the id of its request. The ids of dicast have their highest bit set; the site manager
//! counts from 1 and never reaches that bit.

use std::time::Duration;

use opus_core::{Contact, NodeId};
use opus_dicast::Dicast;
use opus_probe::Event;

/// Older delays are measured again, because the choice of a cluster is long-lived.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Set in the ids of dicast's measurements.
const DICAST_BIT: u64 = 1 << 63;

/// Polls with a measurement at the start of a [`Survey`], and after a change of the cell's size.
const FIRST_POLLS: u32 = 30;
const CHANGE_POLLS: u32 = 8;
/// Polls between two later measurements, with local demand and without.
const BUSY_POLLS: u32 = 2;
const IDLE_POLLS: u32 = 20;

/// Measures the members of the node's cell in turn. Placement needs their coordinates, and dicast
/// measures nothing in a network of one cell.
#[derive(Debug, Default)]
pub(super) struct Survey {
    polls: u32,
    /// The number of dialable members, and the poll at which it changed.
    size: usize,
    changed_at: u32,
    last: Option<NodeId>,
}

impl Survey {
    /// The member to measure now, if any, and the command for it.
    pub(super) fn poll(
        &mut self,
        dicast: &Dicast,
        has_demand: bool,
    ) -> Option<(Contact, opus_probe::Command)> {
        let own = dicast.agent_views().find(|view| view.level == 1);
        let members = own.unwrap_or(dicast.leaf()?.0).roster.iter();
        // A member behind a router takes its own measurements.
        let members = members.filter(|(_, it)| it.id() != dicast.id() && it.flags().fit);
        let members: Vec<_> = members.map(|(_, it)| &it.contact).collect();
        self.polls += 1;
        if std::mem::replace(&mut self.size, members.len()) != self.size {
            self.changed_at = self.polls;
        }
        let interval = if has_demand { BUSY_POLLS } else { IDLE_POLLS };
        let is_settled = self.polls > FIRST_POLLS.max(self.changed_at + CHANGE_POLLS);
        if is_settled && !self.polls.is_multiple_of(interval) {
            return None;
        }
        let last = self.last.unwrap_or(dicast.id());
        let next = *members.iter().min_by_key(|it| (it.id <= last, it.id))?;
        self.last = Some(next.id);
        let command = opus_probe::Command::Measure {
            // Only the coordinate matters. dicast ignores the result, because it lacks this id.
            id: u64::MAX,
            targets: vec![next.id],
            age_max: Duration::ZERO,
        };
        Some((next.clone(), command))
    }
}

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
        Event::Refused { .. }
        | Event::Liveness { .. }
        | Event::Unanswered { .. }
        | Event::LinkStates(_) => None,
    }
}

/// Whether a probe event concerns the site manager. All do, except for replies to dicast.
pub(super) fn concerns_site(event: &Event) -> bool {
    match event {
        Event::Measured { id, .. } | Event::Refused { id, .. } => id & DICAST_BIT == 0,
        Event::Moved(_)
        | Event::Liveness { .. }
        | Event::Unanswered { .. }
        | Event::LinkStates(_) => true,
    }
}

#[cfg(test)]
mod tests {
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
