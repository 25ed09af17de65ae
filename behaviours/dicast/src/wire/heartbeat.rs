//! The member heartbeat, which is the most frequent message.
//!
//! It takes 14 to 20 bytes plus its report. A flag byte marks the optional fields.

use opus_core::{
    ClusterRef, Malformed,
    pack::{Pack, Reader, Writer},
};
use opus_model::OptionalPosition;

use crate::{aggregate::ValueReport, collector::Echo, label::MemberFlags};

/// Sent by a member to its agent in every heartbeat interval, and when values are urgent.
#[derive(Clone, Debug, PartialEq)]
pub struct Heartbeat {
    /// Tag of the cluster.
    pub tag: u16,
    /// The sender's slot.
    pub slot: u8,
    /// Increasing sequence number, which the agent's messages echo.
    pub seq: u32,
    /// Nodes below the sender.
    pub size: u32,
    /// The sender's fitness and, for a cluster, its admission policy.
    pub flags: MemberFlags,
    /// The sender's position if it has changed, otherwise the unknown position.
    pub place: OptionalPosition,
    /// The cluster that the sender is the agent of, above level 1.
    pub child: Option<ClusterRef>,
    /// Digest of the key table.
    pub keys: u16,
    /// Echo of the agent's last message.
    pub echo: Echo,
    /// Cumulative acknowledgement of pushed records.
    pub pushed: u32,
    /// Whether the agent should acknowledge immediately with a heartbeat.
    pub urgent: bool,
    /// Whether the sender has no base for a snapshot delta.
    pub lacks_snapshot: bool,
    /// The sender's values, numbered with `seq`. `None` while a new agent awaits its members'
    /// reports.
    pub report: Option<ValueReport>,
}

/// Bits of the flag byte. Most heartbeats come from nodes and carry only a report.
const PLACED: u8 = 1;
const OF_CLUSTER: u8 = 2;
const URGENT: u8 = 4;
const REPORTED: u8 = 8;
const LACKS_SNAPSHOT: u8 = 16;

/// Optional fields come last. A node's heartbeat omits the size.
impl Pack for Heartbeat {
    fn pack(&self, to: &mut Writer) {
        let bit = |set: bool, bit: u8| if set { bit } else { 0 };
        let placed = bit(self.place.is_known(), PLACED);
        let of_cluster = bit(self.child.is_some(), OF_CLUSTER);
        let reported = bit(self.report.is_some(), REPORTED);
        let asks = bit(self.urgent, URGENT) | bit(self.lacks_snapshot, LACKS_SNAPSHOT);
        let there = placed | of_cluster | asks | reported;
        self.tag.pack(to);
        self.slot.pack(to);
        there.pack(to);
        self.seq.pack(to);
        self.flags.pack(to);
        self.keys.pack(to);
        self.echo.pack(to);
        self.pushed.pack(to);
        if placed != 0 {
            self.place.pack(to);
        }
        if let Some(child) = self.child {
            (child, self.size).pack(to);
        }
        if let Some(report) = &self.report {
            report.pack_body(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (tag, slot) = <(u16, u8)>::unpack(from)?;
        let there = from.byte()?;
        if there & !(PLACED | OF_CLUSTER | URGENT | REPORTED | LACKS_SNAPSHOT) != 0 {
            return Err(Malformed::Invalid("unknown heartbeat flag"));
        }
        let has = |part: u8| there & part != 0;
        let (seq, flags) = <(u32, MemberFlags)>::unpack(from)?;
        let keys = u16::unpack(from)?;
        let (echo, pushed) = <(Echo, u32)>::unpack(from)?;
        let place = if has(PLACED) {
            OptionalPosition::unpack(from)?
        } else {
            OptionalPosition::default()
        };
        if has(PLACED) && !place.is_known() {
            return Err(Malformed::Invalid(
                "heartbeat announces a position but has none",
            ));
        }
        let cluster = has(OF_CLUSTER).then(|| <(ClusterRef, u32)>::unpack(from));
        let cluster = cluster.transpose()?;
        let report = has(REPORTED).then(|| ValueReport::unpack_body(seq, from));
        Ok(Self {
            tag,
            slot,
            seq,
            size: cluster.map_or(1, |(_, size)| size),
            flags,
            place,
            child: cluster.map(|(child, _)| child),
            keys,
            echo,
            pushed,
            urgent: has(URGENT),
            lacks_snapshot: has(LACKS_SNAPSHOT),
            report: report.transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack;

    use super::*;

    #[test]
    fn rejects_unknown_flags_and_absent_position() {
        let heartbeat = Heartbeat {
            lacks_snapshot: true,
            ..crate::wire::tests::heartbeat()
        };
        let packed = pack::to_bytes(&heartbeat);
        assert_eq!(pack::from_bytes::<Heartbeat>(&packed), Ok(heartbeat));
        // The flag byte follows the tag and the slot.
        for there in [32, 128, PLACED] {
            let mut bytes = packed.clone();
            bytes[3] = there;
            bytes.push(0);
            assert!(pack::from_bytes::<Heartbeat>(&bytes).is_err(), "{there}");
        }
    }
}
