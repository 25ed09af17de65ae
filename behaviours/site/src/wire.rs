//! Messages of the protocol `site`, their limits and their validation.

use opus_apps::{Permit, SignedApp};
use opus_core::{Contact, Limits, Malformed, NodeId, OverlayId, Wire};
use opus_model::Position;
use opus_probe::state::LinkStates;
use opus_relay::FlowId;
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteArray, ByteBuf};

pub use self::{
    join::{FormerSource, JoinRefusal},
    member::{Edition, MemberRow, MemberState, Role, Uplink},
    programs::{Census, Program, Programs, SenderRow},
};
pub(crate) use self::{
    join::{JoinRequest, ProxiedWelcome, Welcome},
    programs::is_valid_name,
};
use crate::routes::RouteMessage;

mod join;
mod member;
mod programs;

/// Maximum entries in a digest page, and applications in a pull. Each is answered with a message of
/// up to 8 KiB, and 16 of these fit into a send queue.
pub(crate) const PAGE_MAX: usize = 16;
/// Maximum rows in a report.
pub(crate) const ROWS_MAX: usize = 64;
/// Maximum contacts in a welcome: 2 log2 of 4,096 members, with some headroom.
pub(crate) const SAMPLE_MAX: usize = 32;
/// Maximum overlays in a `Carry`, which is the most that a node can be in.
pub(crate) const CARRIED_MAX: usize = 64;
/// Maximum contacts in a `Mates`, which is the size of the overlay machine's smallest view.
pub(crate) const CELL_CONTACTS_MAX: usize = 8;
/// Maximum senders in an overlay, as limited by the relay.
pub(crate) const SENDERS_MAX: usize = opus_relay::Config::SENDERS;
/// Maximum length of a program's name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// Maximum cell members in an `Enlisted`.
pub(crate) const NAMED_MAX: usize = 4;
/// Maximum peers in an `Enlist`: the mesh links plus the links that plans use.
pub(crate) const PEERS_MAX: usize = 48;
/// Maximum frames in a `Served`, which is more than a node forwards in a minute.
const SERVED_MAX: u64 = 1 << 30;
/// Maximum of `missed`, which counts per ten thousand frames.
const MISSED_MAX: u16 = 10_000;
/// Bits of a root epoch below the boot count.
pub(crate) const EPOCH_SHIFT: u32 = 16;
/// Maximum epoch. The limit leaves room for a successor's epoch.
pub(crate) const EPOCH_MAX: u64 = 1 << 62;

/// A message between two site managers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// A page of the sender's directory, ordered by overlay.
    Digest {
        /// At most `PAGE_MAX`.
        entries: Vec<DigestEntry>,
        /// Whether further pages can be pulled.
        more: bool,
        /// With the first page: a hash of all entries. A receiver with the same needs no more.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hash: Option<u64>,
    },
    /// Requests applications, and the digest page after `after`.
    Pull {
        /// At most `PAGE_MAX`.
        items: Vec<OverlayId>,
        /// The last overlay of the page, if more follow.
        after: Option<OverlayId>,
    },
    /// Requests one application, followed by `Refreshed`.
    Refresh {
        /// Its overlay.
        overlay: OverlayId,
    },
    /// Ends the reply to `Refresh`, even if the sender lacks the application.
    Refreshed,
    /// The spec and/or root announcement of one application. Sent in reply to a pull, and after a
    /// change.
    Have {
        /// The signed spec.
        signed: Option<ByteBuf>,
        /// The root announcement.
        root: Option<RootAnnouncement>,
    },
    /// Asks whether the receiver roots the overlay for a live source. Members and standby sources
    /// repeat it as a heartbeat.
    Ask {
        /// The overlay.
        overlay: OverlayId,
        /// Whether a standby source asks, which waits until no program sends.
        #[serde(rename = "s", default, skip_serializing_if = "std::ops::Not::not")]
        standby: bool,
        /// From a member: the edition of its census. The root sends the current one if it differs.
        #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
        edition: Option<Edition>,
        /// Whether the holder of a site asks, which needs no tree.
        #[serde(rename = "h", default, skip_serializing_if = "std::ops::Not::not")]
        holder: bool,
    },
    /// Reply to `Ask`.
    Answer {
        /// The overlay.
        overlay: OverlayId,
        /// Whether the sender keeps the root role.
        held: bool,
        /// Present if the sender keeps frames of its ended source, and will join the next root.
        #[serde(rename = "f", default, skip_serializing_if = "Option::is_none")]
        former: Option<FormerSource>,
    },
    /// To the root: requests admission to the overlay.
    Join(JoinRequest),
    /// To a proxy: asks it to pass the sender's join to the root.
    JoinVia(JoinRequest),
    /// From a proxy to the root: another node's join.
    JoinFor(JoinRequest),
    /// From the root: admits the receiver.
    Welcome(Welcome),
    /// Refuses a `Join`.
    Refuse {
        /// The overlay.
        overlay: OverlayId,
        /// The reason.
        why: JoinRefusal,
        /// The root announcement that the sender knows.
        root: Option<RootAnnouncement>,
        /// To a proxy: the node whose join it has passed on.
        #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
        member: Option<NodeId>,
    },
    /// To the parent: member states on their way to the root.
    Report {
        /// The overlay.
        overlay: OverlayId,
        /// Edition of the sender list that the child holds.
        senders: Edition,
        /// At most `ROWS_MAX`.
        rows: Vec<MemberRow>,
    },
    /// To the cell's agent: all overlays that the sender carries.
    Carry {
        /// The sender's position.
        place: Option<Position>,
        /// In ascending order, at most `CARRIED_MAX`.
        overlays: Vec<OverlayId>,
    },
    /// From the agent, for an overlay that the receiver newly listed: other cell members that carry
    /// it.
    Mates {
        /// The overlay.
        overlay: OverlayId,
        /// The nearest, at most `CELL_CONTACTS_MAX`.
        members: Vec<Contact>,
    },
    /// From the parent or the root: the sender list.
    Senders {
        /// The overlay.
        overlay: OverlayId,
        /// The list's edition.
        edition: Edition,
        /// Whether all members should receive two copies of each frame.
        #[serde(rename = "t", default, skip_serializing_if = "std::ops::Not::not")]
        twice: bool,
        /// The senders, and the number of sinks.
        #[serde(rename = "c")]
        census: Census,
        /// The permits of the senders' nodes, as many as fit. At most `SENDERS_MAX`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        permits: Vec<Permit>,
    },
    /// From parent to child: the root is unreachable.
    Lost {
        /// The overlay.
        overlay: OverlayId,
        /// The lost root, since the child may follow its successor already.
        #[serde(rename = "r")]
        root: NodeId,
    },
    /// From the root of a timed overlay: asks the receiver to be a relay node. Repeated every 20 s.
    Enlist {
        /// The overlay.
        overlay: OverlayId,
        /// The assignment.
        enlistment: Enlistment,
    },
    /// Reply to `Enlist`.
    Enlisted {
        /// The overlay.
        overlay: OverlayId,
        /// The sender's position.
        place: Option<Position>,
        /// Nearby candidates for further relay nodes, at most `NAMED_MAX`.
        mates: Vec<Contact>,
        /// Whether the sender refuses or resigns because of its policy or limits.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        refused: bool,
    },
    /// To the roots that enlisted the sender: the state of its links.
    Links {
        /// All links that the sender monitors.
        states: Box<LinkStates>,
        /// Bit `i` is set if QUIC has measured link `i`.
        #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
        quic: Option<u64>,
        /// The same for TCP.
        #[serde(rename = "c", default, skip_serializing_if = "Option::is_none")]
        tcp: Option<u64>,
    },
    /// From a source: the receiver's part of a flow's plan.
    Install {
        /// Clamped and checked when decoded.
        part: Box<opus_relay::Install>,
    },
    /// Acknowledges an `Install`.
    Installed {
        /// The flow.
        flow: FlowId,
        /// The plan's epoch.
        epoch: u64,
    },
    /// To the root: recent delivery counts of the sender's sinks.
    Served {
        /// The overlay.
        overlay: OverlayId,
        /// Frames that were due.
        due: u64,
        /// Frames that arrived in time.
        on_time: u64,
    },
    /// A message about the replicas of a service.
    Route {
        /// The service's overlay.
        overlay: OverlayId,
        /// The message.
        word: RouteMessage,
    },
}

/// The assignment of a relay node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enlistment {
    /// Key of the frame tags.
    pub key: ByteArray<32>,
    /// Prior loss and outage probabilities for links with few samples, in billionths.
    pub prior: Option<[u32; 2]>,
    /// Peers whose links the node should monitor, at most `PEERS_MAX`.
    pub peers: Vec<Contact>,
    /// Bytes per second of one copy of the frames, or 0 if not yet measured.
    pub rate: u32,
}

/// One application in a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestEntry {
    /// Its overlay.
    pub overlay: OverlayId,
    /// The spec's version.
    pub version: u64,
    /// Rank of its root announcement, if there is one.
    pub root: Option<Rank>,
    /// See [`opus_apps::Precedence`].
    pub tie: u64,
}

/// Announces the root of an overlay. The announcement with the higher [`Rank`] wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootAnnouncement {
    /// The overlay.
    pub overlay: OverlayId,
    /// The root's id and address.
    pub root: Contact,
    /// The root's `boots << 16 | counter`, or one more than the epoch that it overrides.
    pub epoch: u64,
    /// The root's `boots`, if the epoch does not show them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boots: Option<u64>,
    /// Whether the root has withdrawn, after its source left and the drain time passed.
    pub gone: bool,
    /// Increases when only the root's address changes.
    pub revision: u32,
    /// The root's permit and signature, if the spec requires a permit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<Box<opus_apps::Proof>>,
}

/// Sort key of root announcements: epoch, root, withdrawal flag and revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank(pub u64, pub NodeId, pub bool, pub u32);

impl RootAnnouncement {
    /// The root's count of starts.
    pub(crate) fn boots(&self) -> u64 {
        self.boots.unwrap_or(self.epoch >> EPOCH_SHIFT)
    }

    /// The first announcement of `root` in `epoch`, without a proof.
    pub(crate) const fn new(overlay: OverlayId, root: Contact, epoch: u64) -> Self {
        Self {
            overlay,
            root,
            epoch,
            gone: false,
            revision: 0,
            boots: None,
            proof: None,
        }
    }

    /// Returns the announcement's sort key.
    pub const fn rank(&self) -> Rank {
        Rank(self.epoch, self.root.id, self.gone, self.revision)
    }

    fn check(&self) -> Result<(), Malformed> {
        check_epoch(self.epoch)?;
        self.root.check()
    }
}

impl Message {
    /// Returns the request with which a source claims the root role.
    pub(crate) const fn claim(overlay: OverlayId) -> Self {
        Self::Ask {
            overlay,
            standby: false,
            edition: None,
            holder: false,
        }
    }

    /// Returns the message's cost against the sender's rate limit: about one for each reply that it
    /// requests.
    pub(crate) fn cost(&self) -> u32 {
        match self {
            Self::Pull { items, .. } => {
                1 + u32::try_from(items.len()).expect("validation limits a pull to one page")
            }
            Self::Carry { overlays, .. } => {
                1 + u32::try_from(overlays.len())
                    .expect("validation limits the list to CARRIED_MAX")
            }
            // One peer must not use up a proxy's allowance at the root.
            Self::JoinVia(_) => 16,
            Self::Refresh { .. } => 2,
            Self::Digest { .. }
            | Self::Have { .. }
            | Self::Ask { .. }
            | Self::Answer { .. }
            | Self::Refreshed
            | Self::Join(_)
            | Self::JoinFor(_)
            | Self::Welcome(_)
            | Self::Refuse { .. }
            | Self::Report { .. }
            | Self::Mates { .. }
            | Self::Senders { .. }
            | Self::Lost { .. }
            | Self::Enlist { .. }
            | Self::Enlisted { .. }
            | Self::Links { .. }
            | Self::Install { .. }
            | Self::Installed { .. }
            | Self::Served { .. }
            | Self::Route { .. } => 1,
        }
    }
}

impl Wire for Message {
    /// The largest message is an 8 KiB spec with its root announcement. A report of 64 rows has the
    /// most items.
    const LIMITS: Limits = Limits {
        bytes: 12 << 10,
        depth: 8,
        items: 1_536,
        text_keys: true,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Digest { entries, .. } => check_digest(entries),
            Self::Pull { items, .. } => limit(items.len(), PAGE_MAX),
            Self::Have { signed, root } => {
                limit(
                    signed.as_ref().map_or(0, |signed| signed.len()),
                    SignedApp::LIMITS.bytes,
                )?;
                root.as_ref().map_or(Ok(()), RootAnnouncement::check)
            }
            // `Links`, `Install` and `Installed` are clamped when they are unpacked.
            Self::Refresh { .. }
            | Self::Refreshed
            | Self::Ask { .. }
            | Self::Answer { .. }
            | Self::Lost { .. }
            | Self::Links { .. }
            | Self::Install { .. }
            | Self::Installed { .. } => Ok(()),
            Self::Join(join) | Self::JoinVia(join) | Self::JoinFor(join) => {
                join.programs.check()?;
                join.contact.check()
            }
            Self::Welcome(welcome) => {
                check_epoch(welcome.epoch)?;
                limit(welcome.accepted.len(), SENDERS_MAX)?;
                check_contacts(&welcome.members, SAMPLE_MAX)
            }
            Self::Refuse { root, .. } => root.as_ref().map_or(Ok(()), RootAnnouncement::check),
            Self::Report { rows, .. } => check_rows(rows),
            Self::Carry { place, overlays } => {
                *place = place.map(Position::clamped);
                check_overlays(overlays)
            }
            Self::Mates { members, .. } => check_contacts(members, CELL_CONTACTS_MAX),
            Self::Senders {
                edition,
                census,
                permits,
                ..
            } => {
                check_epoch(edition.epoch.max(edition.number))?;
                limit(permits.len(), SENDERS_MAX)?;
                census.check()
            }
            Self::Enlist { enlistment, .. } => check_contacts(&enlistment.peers, PEERS_MAX),
            Self::Enlisted { place, mates, .. } => {
                *place = place.map(Position::clamped);
                check_contacts(mates, NAMED_MAX)
            }
            Self::Served { due, on_time, .. } => {
                *due = (*due).min(SERVED_MAX);
                *on_time = (*on_time).min(*due);
                Ok(())
            }
            Self::Route { word, .. } => word.check(),
        }
    }
}

fn check_digest(entries: &[DigestEntry]) -> Result<(), Malformed> {
    limit(entries.len(), PAGE_MAX)?;
    let is_sorted = entries.is_sorted_by(|one, next| one.overlay < next.overlay);
    is_sorted
        .then_some(())
        .ok_or(Malformed::Invalid("digest is not sorted"))
}

fn check_overlays(overlays: &[OverlayId]) -> Result<(), Malformed> {
    limit(overlays.len(), CARRIED_MAX)?;
    let is_sorted = overlays.is_sorted_by(|one, next| one < next);
    is_sorted
        .then_some(())
        .ok_or(Malformed::Invalid("overlays are not sorted"))
}

fn check_contacts(contacts: &[Contact], max: usize) -> Result<(), Malformed> {
    limit(contacts.len(), max)?;
    contacts.iter().try_for_each(Contact::check)
}

pub(crate) fn check_epoch(epoch: u64) -> Result<(), Malformed> {
    if epoch > EPOCH_MAX {
        return Err(Malformed::Invalid("epoch too high"));
    }
    Ok(())
}

fn check_rows(rows: &mut [MemberRow]) -> Result<(), Malformed> {
    for row in rows.iter_mut() {
        row.place = row.place.map(Position::clamped);
        row.missed = row.missed.min(MISSED_MAX);
    }
    limit(rows.len(), ROWS_MAX)
}

fn limit(count: usize, max: usize) -> Result<(), Malformed> {
    if count > max {
        return Err(Malformed::Invalid("list too long"));
    }
    Ok(())
}
