//! Generates hostile messages for this crate's tests and the fuzzer. Values come from small sets
//! that include the machine's own state, so many messages pass the first checks.

use std::time::Duration;

use opus_core::{ClusterRef, LEVELS_MAX, NodeId, pack::Few, testing::Draw};
use opus_model::{OptionalPosition, Position};

use crate::{
    Definition, Dicast, Echo, Message,
    aggregate::{AuditRow, KeyId, Snapshot, ValueChange, ValueReport},
    cluster::{EntryStatus, MemberEntry, Roster, SLOTS_MAX, View},
    label::{Colocate, Label, LabelCount, MemberFlags},
    wire::{
        Accusation, AgentHeartbeat, Audit, AuditReply, ClusterTags, EntryUpdate, Fenced, Grant,
        Heartbeat, Hello, IndirectPing, Join, Leave, Merge, Merged, PingResult, Pong, Push,
        PushAck, Redirect, Reshape, Reshaped, RoleClaim, RoleTransfer, SlotAdjustment, Specs,
        SplitDelays, SplitProbe, Takeover, ViewDelta, ViewDigest, Welcome, Widths,
    },
};

/// Number of slots in a cluster, as a `u8`.
const SLOTS: u8 = 64;
const _: () = assert!(SLOTS as usize == SLOTS_MAX);

/// Maximum outputs caused by one message: a few messages for each of the 64 members of several
/// clusters.
pub const OUTPUTS_MAX: usize = 2_000;

/// The clusters that the machine knows.
pub fn known(machine: &Dicast) -> Vec<ClusterRef> {
    let mut known: Vec<_> = machine.agent_views().map(|view| view.cluster).collect();
    known.extend(machine.leaf().map(|(view, _)| view.cluster));
    known.extend(machine.path().iter().map(|ancestor| ancestor.cluster));
    known.extend((1..3).filter_map(|level| Some(machine.parent_view(level)?.0.cluster)));
    known
}

/// Draws a message for a machine that knows these clusters. It may be invalid.
pub fn message(draw: &mut Draw<'_>, known: &[ClusterRef]) -> Message {
    MessageGenerator { draw, known }.message()
}

/// The range from which a number is drawn.
enum DrawRange {
    /// The few values in use; the common case.
    Few,
    /// All valid values.
    Valid,
    /// All values of the type.
    Any,
}

struct MessageGenerator<'a, 'b> {
    draw: &'a mut Draw<'b>,
    known: &'a [ClusterRef],
}

impl MessageGenerator<'_, '_> {
    fn message(&mut self) -> Message {
        match self.draw.below(5) {
            0 => self.membership(),
            1 => self.values(),
            2 => self.role_change(),
            3 => self.audit(),
            _ => self.tree_change(),
        }
    }

    fn cluster(&mut self) -> ClusterRef {
        let at = usize::from(self.draw.any::<u8>());
        let known = self.known.get(at % (self.known.len() + 1)).copied();
        let cluster = known.unwrap_or_else(|| ClusterRef {
            id: u64::from(self.draw.small()),
            epoch: self.draw.small(),
        });
        if self.draw.share(3) {
            cluster.next()
        } else {
            cluster
        }
    }

    fn tag(&mut self) -> u16 {
        self.cluster().tag()
    }

    fn cluster_tags(&mut self) -> ClusterTags {
        let count = self.draw.below(u32::from(LEVELS_MAX) + 1);
        Few((0..count).map(|_| self.tag()).collect())
    }

    fn pong(&mut self) -> Pong {
        Pong {
            nonce: u64::from(self.draw.small()),
            clusters: self.cluster_tags(),
        }
    }

    fn draw_range(&mut self) -> DrawRange {
        match self.draw.any::<u8>() & 0x0f {
            0 => DrawRange::Any,
            1..5 => DrawRange::Valid,
            _ => DrawRange::Few,
        }
    }

    fn slot(&mut self) -> u8 {
        let draw_range = self.draw_range();
        let slot: u8 = self.draw.any();
        match draw_range {
            DrawRange::Few => slot % 6,
            DrawRange::Valid => slot % SLOTS,
            DrawRange::Any => slot,
        }
    }

    fn level(&mut self) -> u8 {
        let draw_range = self.draw_range();
        let level: u8 = self.draw.any();
        match draw_range {
            DrawRange::Few => 1 + level % LEVELS_MAX.min(3),
            DrawRange::Valid => 1 + level % LEVELS_MAX,
            DrawRange::Any => level,
        }
    }

    fn place(&mut self) -> OptionalPosition {
        self.draw
            .maybe(position)
            .map_or_else(OptionalPosition::default, OptionalPosition::at)
    }

    /// Draws one of two fixed labels, or an arbitrary one.
    fn label(&mut self) -> Label {
        let label = [1, 2, self.draw.any()][self.draw.below(3) as usize];
        Label([label; 16])
    }

    fn marks(&mut self) -> MemberFlags {
        MemberFlags {
            fit: self.draw.flag(),
            label: self.draw.share(2).then(|| self.label()),
            closed: self.draw.share(1),
        }
    }

    /// Draws a member entry for a cluster of this level.
    fn entry(&mut self, level: u8) -> MemberEntry {
        let above = (level > 1) ^ self.draw.share(1);
        let contact = self.draw.contact();
        let incarnation = u64::from(self.draw.small());
        let (place, flags) = (self.place(), self.marks());
        let up_s = self.draw.any();
        let child = above.then(|| self.cluster());
        MemberEntry {
            contact,
            incarnation,
            place,
            status: EntryStatus::of(flags, child).after(up_s),
            size: self.draw.small(),
        }
    }

    fn view(&mut self, level: u8) -> View {
        let upper = if self.draw.share(1) { SLOTS_MAX } else { 6 };
        let count = usize::from(self.draw.any::<u8>()) % (upper + 1);
        let mut roster = Roster::default();
        for _ in 0..count {
            let slot = self.slot() % SLOTS;
            let entry = self.entry(level);
            roster.put(slot, entry);
        }
        View {
            cluster: self.cluster(),
            level,
            agent: self.draw.contact(),
            deputies: Few((0..self.draw.below(4)).map(|_| self.slot()).collect()),
            roster,
        }
    }

    fn welcome(&mut self, level: u8) -> Welcome {
        let view = self.view(level);
        let slots: Vec<u8> = view.roster.iter().map(|(slot, _)| slot).collect();
        let at = usize::from(self.draw.any::<u8>()) % (slots.len() + 1);
        let above = self.draw.any::<u8>() % 3;
        let levels = level.saturating_add(1)..=level.saturating_add(above);
        Welcome {
            slot: slots.get(at).copied().unwrap_or_default(),
            path: Few(levels.map(|level| self.view(level).ancestor()).collect()),
            view,
        }
    }

    fn span(&mut self) -> Duration {
        Duration::from_millis(u64::from(self.draw.any::<u16>()))
    }

    fn echo(&mut self) -> Echo {
        Echo {
            number: self.draw.small(),
            dwell: self.span(),
        }
    }

    fn report(&mut self) -> ValueReport {
        if let Some(report) = self.draw.packed(200) {
            return report;
        }
        let mut sets = Vec::new();
        for _ in 0..self.draw.below(3) {
            let key = KeyId(self.draw.small16());
            sets.push(Few(vec![match self.draw.below(3) {
                0 => ValueChange::Withdrawn(key),
                1 => ValueChange::Weighted(key, self.draw.any(), self.draw.any()),
                _ => ValueChange::Value(key, self.draw.any()),
            }]));
        }
        ValueReport {
            number: self.draw.small(),
            seq: self.draw.small(),
            round: self.draw.small(),
            age: self.span(),
            full: self.draw.flag(),
            partial: self.draw.flag(),
            sets: Few(sets),
        }
    }

    /// Draws a snapshot with arbitrary column bytes.
    fn snapshot(&mut self) -> Option<Snapshot> {
        let columns = (0..self.draw.below(3)).map(|_| {
            let key = KeyId(self.draw.small16());
            let bytes = (0..self.draw.below(24)).map(|_| self.draw.any());
            (key, Few(bytes.collect()))
        });
        let columns = Few(columns.collect());
        let number: u8 = self.draw.any();
        let base: u8 = self.draw.any();
        let keys = self.draw.any();
        let age = self.span();
        self.draw.maybe(|_| Snapshot {
            number: number % 4,
            base: base % 4,
            keys,
            age,
            columns,
        })
    }

    fn heartbeat(&mut self) -> AgentHeartbeat {
        AgentHeartbeat {
            tag: self.tag(),
            view: self.draw.any(),
            path: self.draw.any(),
            number: self.draw.small(),
            echo: self.echo(),
            pushed: self.draw.small(),
            own_age: self.span(),
            above_age: self.span(),
            sibling_age: self.span(),
            snapshot: self.snapshot(),
        }
    }

    /// Draws a heartbeat, ping or join message.
    fn membership(&mut self) -> Message {
        let level = self.level();
        match self.draw.below(13) {
            0..3 => {
                let child = self.draw.flag().then(|| self.cluster());
                Message::Heartbeat(Heartbeat {
                    tag: self.tag(),
                    slot: self.slot(),
                    seq: self.draw.small(),
                    size: child.map_or(1, |_| self.draw.any()),
                    flags: self.marks(),
                    place: self.place(),
                    child,
                    keys: self.draw.any(),
                    echo: self.echo(),
                    pushed: self.draw.small(),
                    urgent: self.draw.flag(),
                    lacks_snapshot: self.draw.flag(),
                    report: self.draw.flag().then(|| self.report()),
                })
            }
            3 => Message::AgentHeartbeat(self.heartbeat()),
            4 => Message::Ping(self.draw.any()),
            5 => Message::Pong(self.pong()),
            6 => Message::IndirectPing(IndirectPing {
                nonce: self.draw.any(),
                about: self.draw.contact(),
            }),
            7 => Message::PingResult(PingResult {
                nonce: u64::from(self.draw.small()),
                clusters: self.draw.flag().then(|| self.cluster_tags()),
            }),
            8 => Message::Join(Join {
                target: level,
                at: self.draw.any::<u8>() % 4,
                moves: self.draw.flag(),
                counted: self.draw.flag(),
                entry: self.entry(level),
            }),
            9 => {
                let count = self.draw.below(5);
                let agents = (0..count).map(|_| (self.draw.contact(), self.place()));
                Message::Redirect(Redirect {
                    level,
                    agents: Few(agents.collect()),
                    same: self.draw.flag(),
                })
            }
            10 => Message::Welcome(self.welcome(level)),
            11 => Message::Busy((level, self.span())),
            _ => match self.draw.below(7) {
                0 => Message::GetView(self.tag()),
                5 => {
                    let welcome = self.welcome(level);
                    Message::ViewDigest(ViewDigest::of(&welcome.view, &welcome.path))
                }
                6 => {
                    let (is, has) = (self.welcome(level), self.welcome(level));
                    let has = ViewDigest::of(&has.view, &has.path);
                    Message::ViewDelta(ViewDelta::of(&is.view, is.slot, is.path, &has))
                }
                1 => Message::NotMember(self.tag()),
                2 => Message::GetPath(self.tag()),
                3 => Message::Path((self.tag(), self.welcome(level).path)),
                _ => Message::Leave(Leave {
                    tag: self.tag(),
                    slot: self.slot(),
                    known: self.draw.flag(),
                }),
            },
        }
    }

    fn values(&mut self) -> Message {
        match self.draw.below(5) {
            0 => Message::Push(Push {
                tag: self.tag(),
                number: self.draw.small(),
                echo: self.echo(),
                urgent: self.draw.flag(),
                base: self.draw.small(),
                last: self.draw.small(),
                records: self.draw.packed(300).unwrap_or_default(),
            }),
            1 => Message::PushAck(PushAck {
                tag: self.tag(),
                slot: self.slot(),
                pushed: self.draw.small(),
            }),
            2 => Message::Widths(Widths {
                tag: self.tag(),
                round: self.draw.small(),
                widths: self.draw.packed(60).unwrap_or_default(),
            }),
            3 => Message::GetFullReport(self.tag()),
            _ => {
                let key = KeyId(self.draw.small16());
                let owner: NodeId = self.draw.node();
                let definition = self.draw.packed(80).map(|spec| Definition {
                    spec,
                    version: self.draw.small(),
                    owner,
                    gone: self.draw.flag(),
                });
                let rows = definition.map(|definition| (key, definition));
                Message::Specs(Specs {
                    table: Few(rows.into_iter().collect()),
                })
            }
        }
    }

    /// Draws an audit message or an accusation.
    fn audit(&mut self) -> Message {
        let (cluster, member) = (self.cluster(), self.draw.flag());
        let count = self.draw.below(4);
        match self.draw.below(3) {
            0 => Message::Audit(Audit {
                cluster,
                member,
                keys: Few((0..count).map(|_| KeyId(self.draw.small16())).collect()),
            }),
            1 => {
                let rows = (0..count).map(|_| AuditRow {
                    key: KeyId(self.draw.small16()),
                    value: self.draw.any(),
                    error_bound: self.draw.any(),
                    count: self.draw.any(),
                    missing: self.draw.small(),
                    age: self.span(),
                });
                let rows = Few(rows.collect());
                Message::AuditReply(AuditReply {
                    cluster,
                    member,
                    rows,
                })
            }
            _ => Message::Accusation(Accusation {
                cluster,
                agent: self.draw.node(),
                rank: self.slot(),
                own: self.draw.flag(),
                others: self.draw.flag(),
                sure: self.draw.flag(),
                entry: self.entry(2),
            }),
        }
    }

    /// Draws a roster update or a message that moves an agent role.
    fn role_change(&mut self) -> Message {
        let level = self.level();
        match self.draw.below(6) {
            0 => Message::EntryUpdate(EntryUpdate {
                tag: self.tag(),
                slot: self.slot(),
                entry: self.draw.flag().then(|| self.entry(level)),
                deputies: Few(vec![self.slot()]),
            }),
            1 => Message::RoleClaim(RoleClaim {
                cluster: self.cluster(),
                entry: self.entry(2),
                voluntary: self.draw.flag(),
            }),
            2 => Message::Grant(Grant {
                old: self.cluster(),
                cluster: self.cluster(),
                up: self.welcome(level),
            }),
            3 => Message::Fenced(Fenced {
                old: self.cluster(),
                cluster: self.cluster(),
                agent: self.draw.contact(),
            }),
            4 => Message::Takeover(Takeover {
                old: self.cluster(),
                cluster: self.cluster(),
                agent: self.draw.contact(),
                slot: self.slot(),
            }),
            _ => Message::RoleTransfer(Box::new(RoleTransfer {
                old: self.cluster(),
                view: self.view(level),
                up: self
                    .draw
                    .flag()
                    .then(|| self.welcome(level.saturating_add(1))),
                far: Few(vec![self.draw.contact()]),
                silences: Few(vec![(self.slot(), self.span())]),
                adjustments: Few(vec![SlotAdjustment {
                    slot: self.slot(),
                    double: self.draw.any(),
                    left: self.span(),
                }]),
                missing: self.draw.any(),
                double: self.draw.any(),
                barred: Few(vec![self.draw.node()]),
            })),
        }
    }

    /// Draws a message that changes the shape of the tree.
    fn tree_change(&mut self) -> Message {
        let level = self.level();
        match self.draw.below(10) {
            0 => Message::Reshape(Reshape {
                cluster: self.cluster(),
                add: self.draw.flag().then(|| self.entry(2)),
                absorb: self.draw.flag().then(|| self.cluster()),
            }),
            1 => Message::Reshaped(Reshaped {
                old: self.cluster(),
                cluster: self.cluster(),
                slot: self.draw.flag().then(|| self.slot()),
            }),
            2 => Message::SplitProbe(SplitProbe {
                tag: self.tag(),
                one: self.draw.contact(),
                other: self.draw.contact(),
            }),
            3 => Message::SplitDelays(SplitDelays {
                tag: self.tag(),
                slot: self.slot(),
                one_us: self.draw.any(),
                other_us: self.draw.any(),
            }),
            4 => Message::Merge(Merge {
                view: self.view(level),
                missing: self.draw.any(),
                silences: Few(vec![(self.slot(), self.span())]),
                adjustments: Few(vec![SlotAdjustment {
                    slot: self.slot(),
                    double: self.draw.any(),
                    left: self.span(),
                }]),
            }),
            5 => {
                let count = self.draw.below(6);
                Message::Merged(Merged {
                    old: self.cluster(),
                    cluster: self.cluster(),
                    slot_map: Few((0..count).map(|_| (self.slot(), self.slot())).collect()),
                })
            }
            6 => Message::BecomeRoot(self.cluster()),
            7 => Message::LabelCount(LabelCount {
                label: self.label(),
                nodes: self.draw.any(),
                cluster: self.cluster(),
                agent: self.draw.contact(),
                parent: self.draw.flag().then(|| self.draw.contact()),
                asks: self.draw.flag(),
            }),
            8 => Message::Colocate(Colocate {
                tag: self.tag(),
                label: self.label(),
                agent: self.draw.contact(),
            }),
            _ => Message::Hello(Hello {
                root: self.cluster(),
                height: level,
                size: self.draw.small(),
                contacts: Few((0..self.draw.below(4))
                    .map(|_| self.draw.contact())
                    .collect()),
                relayed: self.draw.flag(),
            }),
        }
    }
}

/// Draws a position, possibly far out of range.
fn position(draw: &mut Draw<'_>) -> Position {
    Position(draw.any(), draw.any(), draw.any())
}
