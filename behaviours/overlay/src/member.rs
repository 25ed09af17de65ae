//! The state of one membership, and what can be read off it.

use std::collections::BTreeMap;

use opus_core::{BoundedMap, Contact, NodeId, OverlayId, Time};
use opus_model::{Bearings, Position};

use crate::{
    Event, Kind,
    attach::Search,
    capacity::Limits,
    census::Census,
    command::Sums,
    commit::{Pending, Transit},
    explore::TOKENS_FIRST,
    flip::{Moved, Token},
    landmarks::{DIRECTORY, Landmarks},
    local::{Local, Timer},
    pool::Pool,
    price::Price,
    room::Refused,
    spanner::Mesh,
    tree,
    view::{Place, View},
    wire::{
        ALPHA_MILLI, Body, HINTED_HOPS, HOPS_MAX, Hop, Message, Pressure, SLACK_US_MAX, Standing,
        UNBOUNDED,
    },
};

/// Entries of a view by the logarithm of the members.
const VIEW_LOGS: usize = 3;
/// The same of a spanner.
const MESH_LOGS: usize = 4;

/// See `rises`.
pub(crate) const RISES_MAX: u8 = 2;

/// Views and lists until the root has counted the members: of 256.
const MEMBERS_UNKNOWN: u32 = 256;

/// This node as a member of one overlay.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) overlay: OverlayId,
    pub(crate) root: Contact,
    /// Most children.
    pub(crate) cap: u8,
    /// Restrictions by the owner's limits and policy.
    pub(crate) limits: Limits,
    pub(crate) alpha_milli: u32,
    pub(crate) epoch: u32,
    /// Direct round trip to the root.
    pub(crate) direct_us: Option<u32>,
    /// Delay over the tree; the last one while there is no parent.
    pub(crate) delay_us: u32,
    pub(crate) parent: Option<Parent>,
    /// At most `cap`. Overflow: offers are refused as full.
    pub(crate) children: BTreeMap<NodeId, Child>,
    /// Rises with each new parent.
    pub(crate) version: u32,
    /// Of the last offer.
    pub(crate) serial: u32,
    /// Rises whenever the path told to children changes.
    pub(crate) path_serial: u32,
    /// The one change under way.
    pub(crate) pending: Option<Pending>,
    /// A flip that is being looked into.
    pub(crate) token: Option<Token>,
    /// Children that moved away lately, oldest first.
    pub(crate) moved: Vec<Moved>,
    /// Runs while there is no parent, or while the parent evicts this member.
    pub(crate) search: Option<Search>,
    /// Claims and offers whose verdict must find its way down.
    pub(crate) transits: BoundedMap<(NodeId, u32), Transit>,
    pub(crate) view: View,
    pub(crate) pool: Pool,
    /// Early ticks left.
    pub(crate) haste: u8,
    pub(crate) ticks: u32,
    /// Questions for a standing left in this tick.
    pub(crate) asks: u8,
    /// As the root counts them.
    pub(crate) members: u32,
    /// Slack last told to the parent.
    pub(crate) told_slack_us: i64,
    /// Nobody within the bound was found, and the node has heard so.
    pub(crate) stuck: bool,
    /// Ticks since the last change of parent or knob.
    pub(crate) idle: u32,
    /// How often a dearer edge may still be taken for a shorter way under this knob. Flips go by
    /// cost alone: without an end the two could undo each other for ever.
    pub(crate) rises: u8,
    /// No flip is tried before.
    pub(crate) flips_from: Time,
    /// Measurements of strangers that this member may still ask for.
    pub(crate) tokens: u32,
    /// Of those in the views, whom other overlays of this node had measured: they cost a token too.
    pub(crate) gifts: u32,
    /// Ticks at rest so far.
    pub(crate) rested: u32,
    /// Whom all measure.
    pub(crate) landmarks: Landmarks,
    /// As others are judged by.
    pub(crate) place: Place,
    /// Ticks in a row over the bound.
    pub(crate) strain: u32,
    /// The nearest violator that was refused lately for want of room.
    pub(crate) refused: Option<Refused>,
    /// When a child was last asked to move.
    pub(crate) pressed: Time,
    /// What it did of late, and the floor under its cost.
    pub(crate) census: Census,
    /// Of an overlay with many senders.
    pub(crate) mesh: Option<Mesh>,
    told: Option<Edges>,
}

/// The edge towards the root.
#[derive(Clone, Debug)]
pub(crate) struct Parent {
    pub(crate) contact: Contact,
    pub(crate) rtt_us: u32,
    /// The parent's delay over the tree.
    pub(crate) delay_us: u32,
    pub(crate) version: u32,
    /// Whether it hangs on the root.
    pub(crate) rooted: bool,
    /// Whether it asks this member to move, and since when.
    pub(crate) pressure: Pressure,
    pub(crate) pressed: Time,
    /// From the parent's parent to the root.
    pub(crate) path: Vec<Hop>,
    pub(crate) path_serial: u32,
    pub(crate) price: Price,
    /// What the edge above the parent costs, if not what its round trip says; a tenth is passed
    /// over.
    pub(crate) edge_us: Option<u32>,
    pub(crate) heard: Time,
}

/// An edge away from the root.
#[derive(Clone, Debug)]
pub(crate) struct Child {
    pub(crate) contact: Contact,
    pub(crate) rtt_us: u32,
    pub(crate) direct_us: Option<u32>,
    pub(crate) position: Option<Position>,
    /// Of its branch, lowered by claims in between.
    pub(crate) slack_us: i64,
    /// The epoch in which the slack was reckoned.
    pub(crate) epoch: u32,
    pub(crate) sums: Sums,
    /// This member is its cheapest possible parent; what the next best would cost.
    pub(crate) next_best_us: Option<u32>,
    pub(crate) slots: u8,
    /// Most children of its own, if its owner's limits reduce that number.
    pub(crate) cap: Option<u8>,
    /// Whether its branch has a free child slot.
    pub(crate) room: bool,
    /// Whether it only forwards for others.
    pub(crate) lends: bool,
    /// Whether it must move to another parent.
    pub(crate) evicted: bool,
    /// How often it was asked to move.
    pub(crate) asked: u16,
    /// The last path it confirmed.
    pub(crate) path_serial: Option<u32>,
    /// The last landmarks it confirmed.
    pub(crate) landmarks_serial: Option<u32>,
    pub(crate) heard: Time,
    /// Its claim is under way until then: it takes a slot, but is no child yet.
    pub(crate) reserved: Option<Time>,
}

impl Child {
    /// A child, not only a claim to become one.
    pub(crate) const fn is_live(&self) -> bool {
        self.reserved.is_none()
    }
}

impl Parent {
    /// What the parent asks at present; a request holds for one beat.
    pub(crate) fn pressure(&self, local: &Local) -> Pressure {
        if self.pressed + local.config.beat > local.now {
            self.pressure
        } else {
            Pressure::None
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Edges {
    parent: Option<NodeId>,
    children: Vec<NodeId>,
    path: Vec<NodeId>,
    mesh: Vec<NodeId>,
}

impl Member {
    pub(crate) fn new(
        local: &Local,
        overlay: OverlayId,
        root: Contact,
        kind: Kind,
        cap: u8,
    ) -> Self {
        let is_root = root.id == local.id;
        let direct_us = if is_root { Some(0) } else { local.rtt(root.id) };
        let (alpha_milli, mesh) = match kind {
            Kind::Last { alpha_milli } => (alpha_milli, None),
            Kind::Spanner { k_milli } => (UNBOUNDED, Some(Mesh::new(local, k_milli))),
        };
        Self {
            overlay,
            root,
            cap: cap.clamp(1, 64),
            limits: Limits::new(cap.clamp(1, 64)),
            alpha_milli,
            epoch: u32::from(is_root),
            direct_us,
            delay_us: 0,
            parent: None,
            children: BTreeMap::new(),
            version: 0,
            serial: 0,
            path_serial: 1,
            pending: None,
            token: None,
            moved: Vec::new(),
            search: None,
            transits: BoundedMap::new(local.config.claims_max),
            view: View::default(),
            pool: Pool::new(if is_root {
                DIRECTORY
            } else {
                local.config.pool_max
            }),
            haste: local.config.ticks_early,
            ticks: 0,
            asks: 0,
            members: 0,
            told_slack_us: 0,
            stuck: false,
            idle: 0,
            rises: RISES_MAX,
            flips_from: Time::ZERO,
            tokens: TOKENS_FIRST,
            gifts: 0,
            rested: 0,
            landmarks: Landmarks::default(),
            place: Place {
                direct_us,
                alpha_milli,
                bearings: Bearings::default(),
            },
            strain: 0,
            refused: None,
            pressed: Time::ZERO,
            census: Census::default(),
            mesh,
            told: None,
        }
    }

    pub(crate) fn send(&self, local: &mut Local, to: NodeId, body: Body) {
        let message = Message {
            overlay: self.overlay,
            epoch: self.epoch,
            body,
        };
        local.send(to, message);
    }

    /// Tells the node of changed edges; at the end of each mutation.
    pub(crate) fn tell_edges(&mut self, local: &mut Local) {
        let edges = Edges {
            parent: self.parent.as_ref().map(|parent| parent.contact.id),
            children: self.live_children().map(|(id, _)| id).collect(),
            path: self.path().collect(),
            mesh: self
                .mesh
                .iter()
                .flat_map(Mesh::links)
                .map(|(id, _)| id)
                .collect(),
        };
        if self.told.as_ref() == Some(&edges) {
            return;
        }
        self.told = Some(edges.clone());
        let Edges {
            parent,
            children,
            path,
            mesh,
        } = edges;
        local.event(Event::Edges {
            overlay: self.overlay,
            parent,
            children,
            path,
            mesh,
        });
    }

    /// Sets a timer of this overlay.
    pub(crate) fn set_timer(&self, local: &mut Local, timer: fn(OverlayId) -> Timer, at: Time) {
        local.timers.set(timer(self.overlay), at);
    }

    /// A life sign from the parent or a new epoch: more early ticks, beginning soon.
    pub(crate) fn hurry(&mut self, local: &mut Local, ticks: u8) {
        if self.is_frugal() {
            return;
        }
        self.haste = self.haste.max(ticks);
        let at = local.now + local.jittered(local.config.tick_early);
        local.timers.set_earliest(Timer::Tick(self.overlay), at);
    }

    pub(crate) fn is_root(&self, local: &Local) -> bool {
        self.root.id == local.id
    }

    /// Whether this member hangs, over its ancestors, on the root.
    pub(crate) fn rooted(&self, local: &Local) -> bool {
        self.is_root(local) || self.parent.as_ref().is_some_and(|parent| parent.rooted)
    }

    pub(crate) fn has_edge(&self, peer: NodeId) -> bool {
        self.parent.as_ref().is_some_and(|p| p.contact.id == peer)
            || self.children.contains_key(&peer)
            || self.pending.as_ref().is_some_and(|p| p.target == peer)
            || self.mesh.as_ref().is_some_and(|mesh| mesh.has(peer))
    }

    /// Whether the tree here hangs on `peer`: by an edge, or because it is the root.
    pub(crate) fn relies_on(&self, peer: NodeId) -> bool {
        self.has_edge(peer) || self.root.id == peer
    }

    /// Whether `peer` is in a view or among the strangers.
    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        self.view.get(peer).is_some() || self.pool.contains(peer)
    }

    pub(crate) fn live_children(&self) -> impl Iterator<Item = (NodeId, &Child)> {
        self.children
            .iter()
            .filter(|(_, child)| child.is_live())
            .map(|(&id, child)| (id, child))
    }

    /// From the parent to the root.
    pub(crate) fn path(&self) -> impl Iterator<Item = NodeId> {
        let parent = self.parent.iter();
        parent.flat_map(|parent| {
            std::iter::once(parent.contact.id).chain(parent.path.iter().map(|hop| hop.contact.id))
        })
    }

    /// The same as children are told it.
    pub(crate) fn hops(&self) -> Vec<Hop> {
        let Some(parent) = &self.parent else {
            return Vec::new();
        };
        let first = Hop {
            contact: parent.contact.clone(),
            delay_us: parent.delay_us,
            version: parent.version,
            cost_us: parent.edge_us,
        };
        let mut hops: Vec<Hop> = std::iter::once(first)
            .chain(parent.path.iter().cloned())
            .take(HOPS_MAX)
            .collect();
        for hop in hops.iter_mut().skip(HINTED_HOPS) {
            hop.contact = Contact::bare(hop.contact.id);
        }
        hops
    }

    /// The knob: alpha, or k of a spanner; thousandths.
    pub(crate) fn knob_milli(&self) -> u32 {
        self.mesh
            .as_ref()
            .map_or(self.alpha_milli, |mesh| mesh.k_milli)
    }

    /// Sets the knob. Beneath a spanner the tree has no bound.
    pub(crate) fn set_knob(&mut self, now: Time, milli: u32) {
        match &mut self.mesh {
            Some(mesh) => mesh.turn(now, milli.min(*ALPHA_MILLI.end())),
            None => self.alpha_milli = milli,
        }
    }

    pub(crate) fn bound_us(&self) -> Option<u32> {
        self.direct_us
            .map(|direct_us| tree::bound_us(self.alpha_milli, direct_us))
    }

    /// Whether it hears too late. Nobody hears sooner than directly from the root, however that was
    /// measured.
    pub(crate) fn violates(&self) -> bool {
        let parent = self.parent.as_ref().map(|parent| parent.contact.id);
        let indirect = parent.is_some_and(|parent| parent != self.root.id);
        let bound = self.bound_us();
        indirect && bound.is_some_and(|bound_us| self.delay_us > bound_us)
    }

    /// How much later this member may hear without breaking anyone in its branch. A slack of
    /// another epoch counts 0: the knob may have been lowered since.
    pub(crate) fn slack_us(&self, local: &Local) -> i64 {
        self.slack_without_us(local, None)
    }

    /// The same as if the branch of `child` were not here.
    pub(crate) fn slack_without_us(&self, local: &Local, child: Option<NodeId>) -> i64 {
        let own = match self.bound_us() {
            _ if self.is_root(local) => SLACK_US_MAX,
            Some(bound_us) => i64::from(bound_us) - i64::from(self.delay_us),
            None => 0,
        };
        let others = self.children.iter().filter(|&(&id, _)| Some(id) != child);
        let below = others.map(|(_, child)| {
            if child.epoch == self.epoch {
                child.slack_us
            } else {
                child.slack_us.min(0)
            }
        });
        below.fold(own, i64::min)
    }

    /// Slots as others are told them: none while this member could not answer an offer.
    pub(crate) fn open_slots(&self, local: &Local) -> u8 {
        if self.rooted(local) {
            self.slots(false)
        } else {
            0
        }
    }

    pub(crate) fn standing(&self, local: &Local, to: NodeId) -> Standing {
        Standing {
            hint: local.hint.clone(),
            position: local.position,
            bearings: self.bearings_told(),
            direct_us: self.direct_us,
            delay_us: self.delay_us,
            rooted: self.rooted(local),
            slots: self.open_slots(local),
            version: self.version,
            path: self.path().take(HOPS_MAX).map(|id| id.folded()).collect(),
            price: local.prices.told(to),
            cap: self.limited_cap(),
            leaf: self.limits.leaf,
        }
    }

    /// The price of another member, as far as known.
    pub(crate) fn price_of(&self, id: NodeId) -> Price {
        let parent = self.parent.as_ref().filter(|p| p.contact.id == id);
        let of_view = || self.view.get(id).map(|peer| peer.price);
        parent.map(|p| p.price).or_else(of_view).unwrap_or_default()
    }

    /// Capacity of each view.
    pub(crate) fn view_capacity(&self, local: &Local) -> usize {
        let members = if self.members == 0 {
            MEMBERS_UNKNOWN
        } else {
            self.members.max(2)
        };
        let log = (members - 1).ilog2() as usize + 1;
        let logs = if self.mesh.is_some() {
            MESH_LOGS
        } else {
            VIEW_LOGS
        };
        (logs * log).clamp(local.config.view_min, local.config.view_max)
    }
}

#[cfg(test)]
impl Member {
    pub(crate) fn state_len(&self) -> usize {
        let lists = self.children.len() + self.transits.len() + self.path().count();
        let mesh = self.mesh.as_ref().map_or(0, Mesh::state_len);
        lists + self.view.iter().count() + self.pool.len() + mesh
    }
}
