//! One audit round: the request, the snapshots received meanwhile, and the result.

use opus_core::{Contact, Time};

use crate::aggregate::{
    AuditRow, Deviation, KeyId, KeySpec, ObservedRanges, ReceivedValues, is_sum, refutes,
    refutes_count, refutes_entries,
};

/// A discrepancy found in an audit round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Discrepancy {
    /// The parent's record of this key is too high or too low.
    Parent(KeyId, Deviation),
    /// Bitmap of the consecutively asked members that contradict the snapshots.
    Members(u64),
}

/// An audit round in progress.
#[derive(Clone, Debug)]
pub(super) struct AuditRound {
    /// Slot of the asked member, or `None` for the parent.
    pub(super) slot: Option<u8>,
    pub(super) peer: Contact,
    pub(super) began: Time,
    /// Start of the period that the observed snapshots cover.
    pub(super) from: Time,
    pub(super) seen: Vec<ObservedRanges>,
    pub(super) snapshot: u8,
    /// Minimum and maximum member count during the round.
    pub(super) members: (u64, u64),
    pub(super) asked: Option<(Time, Time)>,
    pub(super) asks: u8,
    /// The reply and its arrival time.
    pub(super) answer: Option<(Time, Vec<AuditRow>)>,
    /// Whether a snapshot was sampled after the reply.
    pub(super) closed: bool,
}

/// The result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AuditResult {
    /// Nothing could be compared.
    Open,
    Honest,
    Wrong(Discrepancy),
}

impl AuditRound {
    /// Adds a snapshot.
    pub(super) fn take(&mut self, received: &ReceivedValues) {
        if received.number() == self.snapshot {
            return;
        }
        self.snapshot = received.number();
        for seen in &mut self.seen {
            seen.take(received);
        }
        let came = self.answer.as_ref().map(|(came, _)| *came);
        self.closed |= came.is_some() && received.from() >= came;
    }

    /// Whether the round can be evaluated. The parent's reply needs snapshots from before and after
    /// it; a member's needs only earlier ones.
    pub(super) fn is_complete(&self) -> bool {
        self.answer.is_some() && (self.slot.is_some() || self.closed)
    }

    /// Evaluates the round, given the previous `discrepancy`. `spec` returns a key's spec and
    /// the recent variation of this node's value.
    pub(super) fn evaluate<'s>(
        &self,
        discrepancy: Option<Discrepancy>,
        spec: impl Fn(KeyId) -> Option<(&'s KeySpec, f64)>,
    ) -> AuditResult {
        let mut result = AuditResult::Open;
        for row in self.rows() {
            let found = match (self.compare(row, discrepancy, &spec), result) {
                // A repeated discrepancy takes precedence over a new one.
                (AuditResult::Wrong(found), _) if discrepancy == Some(found) => {
                    return AuditResult::Wrong(found);
                }
                (AuditResult::Open, _) | (_, AuditResult::Wrong(_)) => continue,
                (found, _) => found,
            };
            // A correct key does not clear a discrepancy in another key.
            let elsewhere =
                matches!(discrepancy, Some(Discrepancy::Parent(key, _)) if key != row.key);
            if found != AuditResult::Honest || !elsewhere {
                result = found;
            }
        }
        result
    }

    fn rows(&self) -> &[AuditRow] {
        self.answer.as_ref().map_or(&[], |(_, rows)| rows)
    }

    fn compare<'s>(
        &self,
        row: &AuditRow,
        discrepancy: Option<Discrepancy>,
        spec: impl Fn(KeyId) -> Option<(&'s KeySpec, f64)>,
    ) -> AuditResult {
        let (Some((asked, _)), Some((came, _))) = (self.asked, &self.answer) else {
            return AuditResult::Open;
        };
        let Some((spec, moved)) = spec(row.key) else {
            return AuditResult::Open;
        };
        let age = u64::try_from(row.age.as_micros()).unwrap_or(u64::MAX);
        let since = |at: Time| at.as_micros().saturating_sub(age);
        let from = self.from.as_micros();
        match self.slot {
            // The member's history must cover the snapshots.
            Some(slot) if since(*came) <= from => self.member(slot, row, spec, discrepancy),
            // The parent's record must be newer than a snapshot.
            None if since(asked) >= from => self.parent(row, spec, moved),
            Some(_) | None => AuditResult::Open,
        }
    }

    fn seen(&self, key: KeyId) -> Option<&ObservedRanges> {
        self.seen.iter().find(|seen| seen.key == key)
    }

    fn parent(&self, row: &AuditRow, spec: &KeySpec, moved: f64) -> AuditResult {
        let off = match self.seen(row.key) {
            _ if row.key == KeyId::MEMBERS => refutes_count(row, self.members),
            Some(seen) if is_sum(spec) => refutes(row, &seen.between(spec), moved, spec),
            Some(_) | None => return AuditResult::Open,
        };
        match off {
            Some(off) => AuditResult::Wrong(Discrepancy::Parent(row.key, off)),
            None => AuditResult::Honest,
        }
    }

    fn member(
        &self,
        slot: u8,
        row: &AuditRow,
        spec: &KeySpec,
        discrepancy: Option<Discrepancy>,
    ) -> AuditResult {
        let seen = self.seen(row.key);
        let Some(received) = seen.and_then(|seen| seen.of(slot, spec)) else {
            return AuditResult::Open;
        };
        let before = match discrepancy {
            Some(Discrepancy::Members(slots)) => slots,
            Some(Discrepancy::Parent(..)) | None => 0,
        };
        if refutes_entries(row, received) {
            AuditResult::Wrong(Discrepancy::Members(before | slot_bit(slot)))
        } else {
            AuditResult::Honest
        }
    }
}

/// Returns the bitmap bit of a slot; slots are below 64.
pub(super) fn slot_bit(slot: u8) -> u64 {
    1_u64.checked_shl(u32::from(slot)).unwrap_or(0)
}
