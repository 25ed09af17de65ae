//! The records that a member keeps of its parent and its children.

use opus_core::{Contact, Time};
use opus_model::Position;

use crate::{
    config,
    local::Local,
    price::Price,
    sums::BranchSums,
    wire::{Down, Hop, OfferKind, ParentOffer, Pressure, Up},
};

/// The edge towards the root.
#[derive(Clone, Debug)]
pub(crate) struct Parent {
    pub(crate) contact: Contact,
    pub(crate) rtt_us: u32,
    /// The parent's tree delay.
    pub(crate) delay_us: u32,
    pub(super) version: u32,
    /// Whether its chain of ancestors reaches the root.
    pub(super) rooted: bool,
    /// Its last request to find another parent, received at `pressure_at`.
    pub(super) pressure: Pressure,
    pub(super) pressure_at: Time,
    /// Its ancestors, nearest first.
    pub(super) path: Vec<Hop>,
    pub(super) path_serial: u32,
    pub(crate) price: Price,
    /// Cost of the edge above the parent, if it differs from the RTT. Accurate to a tenth.
    pub(super) edge_us: Option<u32>,
    /// Arrival time of its last heartbeat.
    pub(crate) last_heartbeat: Time,
    /// Whether it has evicted this member.
    pub(super) evicts: bool,
}

/// An edge away from the root.
#[derive(Clone, Debug)]
pub(crate) struct Child {
    pub(crate) contact: Contact,
    pub(crate) rtt_us: u32,
    pub(crate) direct_us: Option<u32>,
    pub(crate) position: Option<Position>,
    /// Slack of its branch as last reported, lowered by later claims and delay increases.
    pub(crate) slack_us: i64,
    /// The knob epoch in which the slack was computed.
    pub(super) epoch: u32,
    pub(crate) sums: BranchSums,
    /// See [`Up::next_best_us`].
    pub(crate) next_best_us: Option<u32>,
    pub(crate) slots: ChildSlots,
    pub(super) grounds: SlotGrounds,
    /// Whether it must switch to another parent.
    pub(super) evicted: bool,
    /// Number of requests to find another parent that it has received.
    pub(crate) requests: u16,
    /// `None` until its first heartbeat.
    pub(super) acked: Option<Acknowledged>,
    /// Arrival time of its last heartbeat.
    pub(crate) last_heartbeat: Time,
    /// Set while its claim is in transit. It occupies a slot until this time, but is not a child
    /// yet.
    pub(super) reserved: Option<Time>,
}

/// The grounds on which a child may hold an extra slot, or one of a sender's.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotGrounds {
    /// Whether it only forwards for other members.
    pub(super) is_helper: bool,
    /// Whether it was over its bound when it asked for the slot.
    pub(super) was_violator: bool,
}

/// A child's ability to take children of its own.
#[derive(Clone, Debug)]
pub(crate) struct ChildSlots {
    /// Its free slots, excluding the reserve.
    pub(super) free: u8,
    /// Its maximum number of children, if its owner's limits reduce that number.
    pub(crate) cap: Option<u8>,
    /// Whether any member of its branch has a free slot.
    pub(super) free_in_branch: bool,
}

/// Serial numbers of the path and the landmark set that a child has received.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledged {
    pub(super) path: u32,
    pub(super) landmarks: u32,
}

impl Parent {
    /// Creates the record from the heartbeat `down` that accepted this member.
    pub(crate) fn new(now: Time, contact: Contact, rtt_us: u32, down: &Down) -> Self {
        Self {
            contact,
            rtt_us,
            delay_us: down.delay_us,
            version: down.version,
            rooted: down.rooted,
            pressure: down.pressure,
            pressure_at: now,
            path: down.path.clone().unwrap_or_default(),
            path_serial: down.path_serial,
            price: down.price.unwrap_or_default(),
            edge_us: down.edge_us,
            last_heartbeat: now,
            evicts: down.evicts,
        }
    }

    /// The parent's current request. A request expires after one heartbeat interval.
    pub(crate) fn pressure(&self, local: &Local) -> Pressure {
        if self.pressure_at + config::HEARTBEAT > local.now {
            self.pressure
        } else {
            Pressure::None
        }
    }

    /// Cost of the edge to this parent.
    pub(crate) fn cost_us(&self, local: &Local) -> u32 {
        let prices = &local.prices;
        prices.cost_us(self.contact.id, self.price, self.rtt_us)
    }
}

impl Child {
    /// Creates the record of the member that sent `offer`.
    pub(crate) fn new(now: Time, contact: Contact, epoch: u32, offer: &ParentOffer) -> Self {
        Self {
            contact,
            rtt_us: offer.rtt_us.unwrap_or(0),
            direct_us: None,
            position: offer.position,
            slack_us: offer.slack_us,
            epoch,
            sums: BranchSums {
                covered: offer.stranded.unwrap_or(0),
                ..BranchSums::default()
            },
            next_best_us: None,
            slots: ChildSlots {
                free: 0,
                cap: offer.cap,
                free_in_branch: !offer.full,
            },
            grounds: SlotGrounds {
                is_helper: offer.lends,
                was_violator: offer.kind == OfferKind::Violator,
            },
            evicted: false,
            requests: 0,
            acked: None,
            last_heartbeat: now,
            reserved: None,
        }
    }

    pub(super) fn on_heartbeat(&mut self, now: Time, epoch: u32, up: &Up) {
        self.last_heartbeat = now;
        self.rtt_us = up.rtt_us;
        self.direct_us = up.direct_us.or(self.direct_us);
        self.position = up.position.or(self.position);
        self.slack_us = up.slack_us;
        self.epoch = epoch;
        self.sums = up.sums;
        self.next_best_us = up.next_best_us;
        self.slots = ChildSlots {
            free: up.slots,
            cap: up.cap,
            free_in_branch: up.slots > 0 || up.room,
        };
        self.acked = Some(Acknowledged {
            path: up.path_serial,
            landmarks: up.landmarks_serial,
        });
    }

    /// Whether the child has been accepted, as opposed to holding a reservation.
    pub(super) const fn is_live(&self) -> bool {
        self.reserved.is_none()
    }

    /// A helper may be the only parent of some homes, unless it feeds nobody or is demoted.
    pub(super) fn is_useful_helper(&self) -> bool {
        self.grounds.is_helper && self.slots.cap != Some(0)
    }

    /// Whether this child can offer a searching member neither a slot nor another candidate.
    pub(super) fn is_dead_end(&self) -> bool {
        self.slots.cap == Some(0) && !self.slots.free_in_branch
    }
}
