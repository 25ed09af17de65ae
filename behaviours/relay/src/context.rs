//! The node state that all flows share, and the timers and output queues in it.

use std::{
    borrow::Cow,
    collections::{HashMap, VecDeque},
    hash::BuildHasherDefault,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Offence, Time, Timers};
use opus_crowd::Crowd;

use crate::{
    bulk::{disk::Disk, partners::Partners, piece},
    command::{Delivery, Event, Notice},
    config::{self, Config},
    flow::{FlowName, FlowRef},
    hasher::IdHasher,
    header::{BODY_BYTES, FrameKind, Header, is_authentic, resealed},
    peer::{PeerIndex, PendingControl, table::Peers},
    policy::Policy,
    sealing::{Opened, Seals},
};

/// Maximum pending events; the driver drains them after each call. Overflow: the oldest is dropped.
const EVENTS_MAX: usize = 4_096;

/// Named deadlines of the forwarding core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Periodic work of all flows: digests, tops, hold expiry and stall detection.
    Tick,
    /// Expiry of kept frames.
    Sweep,
    /// A gap in a complete flow or in a mesh is old enough to report.
    Gap(FlowRef),
    /// A frame in the reorder buffer has waited long enough.
    Reorder(FlowRef),
    /// An acknowledgement for a planned flow is overdue.
    AckTimeout(FlowRef),
    /// A delayed acknowledgement for a planned flow is due.
    DelayedAck(FlowRef),
    /// A timed flow of a mesh may have fallen silent.
    Silence(FlowRef),
    /// Keepalives are due or overdue in the overlay of this slot.
    Keepalive(u16),
    /// Queries that measure the line are due.
    Line,
    /// The senders in the overlay of this slot may sign frames again.
    Signing(u16),
    /// The crowd of the overlay in this slot has work.
    Crowd(u16),
    /// A piece of a local stream has gathered frames for long enough.
    Pack(FlowRef),
}

impl Timer {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tick => "digests and holds",
            Self::Sweep => "kept frames",
            Self::Silence(_) => "silent flow",
            Self::Keepalive(_) => "keepalives",
            Self::Signing(_) => "limit of signed frames",
            Self::Crowd(_) => "partners",
            Self::Pack(_) => "unfinished piece",
            Self::Line => "line queries",
            Self::Gap(_) => "gap in a flow",
            Self::Reorder(_) => "missing timed frame",
            Self::AckTimeout(_) => "missing acknowledgement",
            Self::DelayedAck(_) => "acknowledgement due",
        }
    }
}

/// Output queues of the forwarding core.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub(crate) events: VecDeque<Event>,
    /// Bounded by each sink's `unconsumed_frames`.
    pub(crate) deliveries: VecDeque<Delivery>,
    /// Bounded like `events`.
    pub(crate) notices: VecDeque<Notice>,
    pub(crate) disk: Disk,
    /// The keys for new frames and for deliveries.
    pub(crate) seals: Seals,
}

impl Outputs {
    pub(crate) fn emit(&mut self, event: Event) {
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        if self.notices.len() >= EVENTS_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }
}

/// The flows of all open overlays, by their tags.
pub(crate) type FlowTags = HashMap<u64, FlowRef, BuildHasherDefault<IdHasher>>;

/// The shared node state that a flow can use while it handles one input.
pub(crate) struct Ctx<'a> {
    pub(crate) now: Time,
    pub(crate) me: NodeId,
    pub(crate) config: &'a Config,
    pub(crate) tags: &'a FlowTags,
    /// The overlay's crowd, once it has had bulk or a greeting.
    pub(crate) partners: &'a mut Option<Box<Partners>>,
    pub(crate) peers: &'a mut Peers,
    pub(crate) out: &'a mut Outputs,
    pub(crate) timers: &'a mut Timers<Timer>,
    /// Whether the tick timer is set.
    pub(crate) ticking: &'a mut bool,
    /// Bytes in all retransmission buffers.
    pub(crate) ring_bytes: &'a mut usize,
    /// Bytes of kept frames that each flow may hold when memory is short.
    pub(crate) keep_share: usize,
    /// This node's parent in the overlay.
    pub(crate) parent: Option<PeerIndex>,
    /// The overlay's delivery policy.
    pub(crate) policy: Policy,
    pub(crate) keys: TagKeys,
    pub(crate) line: LineLoad,
}

/// The keys of an overlay's frame tags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TagKeys {
    pub(crate) current: [u8; 32],
    /// The previous key, still needed for a former source's frames in flight, and when it was
    /// replaced.
    pub(crate) former: Option<([u8; 32], Time)>,
}

/// The state of this node's line.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LineLoad {
    /// The rate at which the line takes pieces, bytes per second.
    pub(crate) piece_rate: u64,
    /// Whether frames wait for this node's line. Repeats would then only displace other frames.
    pub(crate) is_full: bool,
}

impl Ctx<'_> {
    pub(crate) fn crowd(&mut self) -> Option<&mut Crowd> {
        self.partners.as_mut().map(|partners| &mut partners.crowd)
    }

    /// Schedules a tick in one digest interval, unless one is pending.
    pub(crate) fn arm_tick(&mut self) {
        if !*self.ticking {
            *self.ticking = true;
            self.timers
                .set(Timer::Tick, self.now + self.config.complete.digest_interval);
        }
    }

    /// Whether a flow that holds `own` bytes must drop kept frames, while others hold `others`.
    ///
    /// Flows share half of the buffers equally for these. Until the next sweep has trimmed those
    /// above their share, all stop at five eighths, which leaves space for frames in flight.
    pub(crate) fn is_keeping_too_much(&self, own: usize, others: usize) -> bool {
        let buffers = &self.config.buffers;
        let eighths = if own > self.keep_share { 4 } else { 5 };
        own > buffers.share_bytes / 2 && own + others > buffers.total_bytes / 8 * eighths
    }

    /// The bytes that follow `header` in a new frame: `payload`, sealed and signed if it must be.
    pub(crate) fn content<'p>(
        &mut self,
        name: &FlowName,
        header: &Header,
        payload: &'p [u8],
    ) -> Cow<'p, [u8]> {
        let sealed = self.out.seals.seal(name.id.overlay, header, payload);
        let content = sealed.map_or(Cow::Borrowed(payload), Cow::Owned);
        if self.policy.is_signed {
            self.config.keys.sign(header, &content).into()
        } else {
            content
        }
    }

    /// What programs receive of an accepted data `frame`.
    pub(crate) fn open(&mut self, name: &FlowName, frame: &Bytes) -> Opened {
        let trailer = self.policy.trailer_bytes() + piece::trailer_bytes(frame);
        let content = frame.slice(BODY_BYTES..frame.len() - trailer);

        let mut missing = None;
        let report = |event| missing = Some(event);
        let opened = self.out.seals.open(self.now, name, frame, content, report);

        if let Some(event) = missing {
            let overlay = name.id.overlay;
            self.out.emit(Event::Seal { overlay, event });
        }
        opened
    }

    /// Verifies the tag of `frame` against the current and the previous key. A signed overlay has
    /// verified the signature instead.
    pub(crate) fn is_authentic(&self, frame: &[u8]) -> bool {
        self.policy.is_signed
            || is_authentic(&self.keys.current, frame)
            || self
                .keys
                .former
                .as_ref()
                .is_some_and(|(key, _)| is_authentic(key, frame))
    }

    /// A copy of `frame` under the current key, if it is of this `age` and has the previous one.
    /// A neighbour that joined since the change would take the original for a forgery.
    pub(crate) fn under_current_key(&self, frame: &[u8], age: Duration) -> Option<Bytes> {
        let (former, rekeyed_at) = self.keys.former.as_ref()?;
        let may_have_it = age + config::GRACE >= self.now - *rekeyed_at;
        may_have_it.then(|| resealed(former, &self.keys.current, frame))?
    }

    /// Queues a control frame for `peer`. Returns `false` if its channel is down.
    pub(crate) fn queue_control(&mut self, peer: PeerIndex, pending: PendingControl) -> bool {
        let state = self.peers.get_mut(peer);
        if !state.up {
            return false;
        }
        state.control.push_back(pending);
        self.peers.wake(peer);
        true
    }

    /// Writes a single-hop control frame for the flow with `tag`.
    pub(crate) fn write_control(
        &mut self,
        peer: PeerIndex,
        tag: u64,
        control: ControlHeader,
        payload: &[u8],
        out: &mut BytesMut,
    ) {
        let state = self.peers.get_mut(peer);
        let hop_flags = state.sender.hop_flags();
        let header = Header {
            flags: control.flags,
            seq: control.seq,
            ..Header::control(self.now, state.sender.next_hop(), control.kind, tag)
        };
        let mut head = header.write(payload.len());
        head[17] = hop_flags;
        out.extend_from_slice(&head);
        out.extend_from_slice(payload);
    }

    pub(crate) fn offence(&mut self, peer: PeerIndex, offence: Offence) {
        let peer: NodeId = self.peers.get(peer).id;
        self.out.emit(Event::Offence { peer, offence });
    }
}

/// Header fields that vary between control frames.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ControlHeader {
    pub(crate) kind: FrameKind,
    pub(crate) flags: u16,
    pub(crate) seq: u64,
}
