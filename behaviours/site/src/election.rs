//! Decides who is the root of an overlay, for sources, the senders of a group and holders alike.
//!
//! The announcement with the highest rank wins. Before a node outbids another root, it starts a
//! *claim*, which asks that root whether it stays. So does a root that is outbid, and a dead node's
//! announcement therefore never displaces a live source. A denial or silence wins the claim.
//!
//! Silence can also mean that only this node cannot reach the rival. Two such nodes would outbid
//! each other for ever, so each remembers its last *dispute*. A rival that returns after it was
//! overridden is alive: a sender then joins it, a single source concedes, and a holder pauses.
//!
//! An [`Election`] sends nothing and sets no timer. Each input returns a [`Verdict`].
//!
//! Source: Opus 3.1 and 3.4.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Backoff, NodeId, OverlayId, Time};

use crate::wire::RootAnnouncement;

/// Time for which a dispute keeps this node from replacing the same rival for its silence.
const DISPUTE_TIME: Duration = Duration::from_secs(600);
/// Time after an override in which the rival's return proves that it is alive. It covers one
/// unanswered claim of each node, three times over.
const CONTEST_TIME: Duration = Duration::from_secs(30);
/// Time for which the senders of a group do not replace a newly announced root at home. All of
/// them need a circuit to it first, and each further takeover would add to the relay's queue.
const NEW_ROOT_GRACE: Duration = Duration::from_secs(15);
/// Pause between two takeovers of a holder. It cannot yield, because only a root that it reaches
/// lists its replica.
const HOLDER_PAUSE: Backoff = Backoff::new(Duration::from_secs(2), DISPUTE_TIME);

/// This node's elections. Bounded by its overlays, and by the sources that have ended within
/// [`DISPUTE_TIME`].
#[derive(Debug, Default)]
pub(crate) struct Elections(BTreeMap<OverlayId, Election>);

/// This node's part in the choice of one overlay's root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Election {
    /// The root whose answer is pending.
    claim: Option<NodeId>,
    dispute: Dispute,
    /// End of the [`NEW_ROOT_GRACE`] of the known root.
    grace_until: Time,
}

/// The outcome of this node's last attempt to replace a root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Dispute {
    #[default]
    Settled,
    /// This node has outbid `rival`, which had started `boots` times.
    Overrode { rival: NodeId, boots: u64, at: Time },
    /// The rival has returned without an answer, and the local source has ended.
    Conceded { rival: NodeId, at: Time },
    /// This holder has taken over `times` since another root last answered.
    Alternating { times: u32, next_at: Time },
}

/// The facts about this node that a verdict depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RootCandidate {
    pub(crate) stake: Stake,
    pub(crate) is_root: bool,
    /// Whether the application has many senders.
    pub(crate) is_group: bool,
    /// The count of starts in the best known announcement.
    pub(crate) rival_boots: u64,
}

/// This node's reason to be the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stake {
    /// No local program sends. One may wait for the result of a claim.
    Idle,
    /// A standby source waits for the end of another.
    Standby,
    /// A standby source has taken over, and is not confirmed yet.
    Tentative,
    Source,
}

/// What this node must do about the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Verdict {
    /// Accept the announced root, and refuse a source that waits for the claim.
    Defer,
    /// Ask the announced root whether it stays.
    Claim,
    /// Become the root.
    TakeOver,
    /// Stay the root, with a higher epoch.
    Reassert,
    /// Give up the role, and keep sending as a member.
    Yield,
    /// Give up the role. A tentative source waits again.
    StepDown,
    /// Give up the role, and end the local source.
    Resign,
}

impl Elections {
    pub(crate) fn get(&self, overlay: OverlayId) -> Election {
        self.0.get(&overlay).copied().unwrap_or_default()
    }

    /// The election of an overlay in which this node takes part, until [`Self::leave`].
    pub(crate) fn of(&mut self, overlay: OverlayId) -> &mut Election {
        self.0.entry(overlay).or_default()
    }

    /// Returns the overlays with a pending claim against `peer`.
    pub(crate) fn claims_against(&self, peer: NodeId) -> Vec<OverlayId> {
        let pending = self
            .0
            .iter()
            .filter(|(_, election)| election.claim == Some(peer));
        pending.map(|(&overlay, _)| overlay).collect()
    }

    /// Ends all concessions to `peer`, which has answered this node.
    pub(crate) fn on_reached(&mut self, peer: NodeId) {
        self.0.retain(|_, election| {
            if matches!(election.dispute, Dispute::Conceded { rival, .. } if rival == peer) {
                election.dispute = Dispute::Settled;
            }
            *election != Election::default()
        });
    }

    /// Forgets an overlay. Only a concession stays, because its program attaches again.
    pub(crate) fn leave(&mut self, overlay: OverlayId) {
        let dispute = self.0.remove(&overlay).unwrap_or_default().dispute;
        let Dispute::Conceded { at: latest, .. } = dispute else {
            return;
        };

        self.0.retain(|_, election| {
            if let Dispute::Conceded { at, .. } = election.dispute
                && latest.since(at) >= DISPUTE_TIME
            {
                election.dispute = Dispute::Settled;
            }
            *election != Election::default()
        });
        self.of(overlay).dispute = dispute;
    }
}

impl Election {
    /// Handles a better announcement. At a root it is a rival's, or its own from an earlier run.
    pub(crate) fn on_announcement(
        &mut self,
        now: Time,
        me: NodeId,
        candidate: RootCandidate,
        announcement: &RootAnnouncement,
    ) -> Verdict {
        let root = &announcement.root;
        let sends = candidate.sends();
        let is_new = !announcement.gone && announcement.revision == 0;
        if is_new && root.is_behind_router() && sends && candidate.is_group {
            self.grace_until = now + NEW_ROOT_GRACE;
        }
        // A rival that has restarted was dead, and not out of reach. It may well die again.
        if let Dispute::Overrode { rival, boots, .. } = self.dispute
            && rival == root.id
            && announcement.boots() > boots
        {
            self.dispute = Dispute::Settled;
        }

        if !candidate.is_root {
            let is_misdirected = self.claim.is_some_and(|against| against != root.id);
            if is_misdirected && !announcement.gone {
                Verdict::Claim
            } else {
                Verdict::Defer
            }
        } else if root.id == me || (announcement.gone && sends) {
            Verdict::Reassert
        } else if candidate.stake != Stake::Source {
            Verdict::StepDown
        } else if candidate.is_group && self.is_disputed(now, root.id) {
            Verdict::Yield
        } else {
            Verdict::Claim
        }
    }

    /// Handles an answer of `from`, and whether it stays the root. Returns a verdict if that
    /// concludes the claim.
    pub(crate) fn on_answer(
        &mut self,
        now: Time,
        candidate: RootCandidate,
        from: NodeId,
        stays: bool,
    ) -> Option<Verdict> {
        if matches!(self.dispute, Dispute::Overrode { rival, .. } if rival == from) {
            self.dispute = Dispute::Settled;
        }
        self.claim.take_if(|against| *against == from)?;

        if !stays && !candidate.is_root {
            self.record_override(now, candidate, from);
        }
        Some(candidate.verdict(stays))
    }

    /// Concludes the pending claim, which has timed out or could not be sent.
    pub(crate) fn on_claim_unanswered(
        &mut self,
        now: Time,
        candidate: RootCandidate,
    ) -> Option<Verdict> {
        let rival = self.claim.take()?;
        let is_contested = |at: Time| !candidate.is_group && now.since(at) < CONTEST_TIME;

        let stays = match self.dispute {
            _ if self.has_new_root(now) => true,
            Dispute::Overrode {
                rival: last, at, ..
            } if last == rival && candidate.is_root && is_contested(at) => {
                self.dispute = Dispute::Conceded { rival, at: now };
                true
            }
            // The refusal of new sources ends soon, because the rival may have died.
            Dispute::Conceded { rival: last, at }
                if last == rival && !candidate.is_root && is_contested(at) =>
            {
                true
            }
            Dispute::Settled
            | Dispute::Overrode { .. }
            | Dispute::Conceded { .. }
            | Dispute::Alternating { .. } => {
                self.record_override(now, candidate, rival);
                false
            }
        };
        Some(candidate.verdict(stays))
    }

    /// Handles a root that has stopped answering heartbeats.
    pub(crate) fn on_silence(
        &mut self,
        now: Time,
        candidate: RootCandidate,
        root: NodeId,
    ) -> Verdict {
        if candidate.stake == Stake::Idle || self.is_disputed(now, root) {
            return Verdict::Defer;
        }

        self.record_override(now, candidate, root);
        Verdict::TakeOver
    }

    /// Starts a claim. Returns `false` if one is pending.
    pub(crate) fn start_claim(&mut self, against: NodeId) -> bool {
        let is_new = self.claim.is_none();
        self.claim.get_or_insert(against);
        is_new
    }

    /// Abandons the pending claim, and returns its root.
    pub(crate) const fn abandon_claim(&mut self) -> Option<NodeId> {
        self.claim.take()
    }

    /// Records that this holder has replaced a root.
    pub(crate) fn on_holder_took_over(&mut self, now: Time) {
        let earlier = if let Dispute::Alternating { times, .. } = self.dispute {
            times
        } else {
            0
        };
        self.dispute = Dispute::Alternating {
            times: earlier.saturating_add(1),
            next_at: now + HOLDER_PAUSE.nth(earlier),
        };
    }

    /// Records that another root has accepted this holder.
    pub(crate) const fn on_holder_accepted(&mut self) {
        self.dispute = Dispute::Settled;
    }

    /// The root whose answer is pending.
    pub(crate) const fn claim(&self) -> Option<NodeId> {
        self.claim
    }

    /// Returns whether the known root is too new to be replaced, even by a claim against its rival.
    pub(crate) fn has_new_root(&self, now: Time) -> bool {
        now < self.grace_until
    }

    /// Returns whether this node has recently outbid `root`. If that node is the root again, it is
    /// alive, and only this node cannot reach it.
    pub(crate) fn is_disputed(&self, now: Time, root: NodeId) -> bool {
        match self.dispute {
            Dispute::Overrode { rival, at, .. } | Dispute::Conceded { rival, at } => {
                rival == root && now.since(at) < DISPUTE_TIME
            }
            Dispute::Settled | Dispute::Alternating { .. } => false,
        }
    }

    /// Returns whether this holder may replace a lost root.
    pub(crate) fn may_holder_take_over(&self, now: Time) -> bool {
        !matches!(self.dispute, Dispute::Alternating { next_at, .. } if now < next_at)
    }

    /// Returns whether this holder has replaced a root, and followed no other since.
    pub(crate) const fn has_holder_taken_over(&self) -> bool {
        matches!(self.dispute, Dispute::Alternating { .. })
    }

    const fn record_override(&mut self, now: Time, candidate: RootCandidate, rival: NodeId) {
        self.dispute = Dispute::Overrode {
            rival,
            boots: candidate.rival_boots,
            at: now,
        };
    }
}

impl RootCandidate {
    const fn sends(self) -> bool {
        matches!(self.stake, Stake::Tentative | Stake::Source)
    }

    /// The verdict of a claim, by whether the rival stays.
    const fn verdict(self, rival_stays: bool) -> Verdict {
        if !rival_stays {
            if self.is_root {
                Verdict::Reassert
            } else {
                Verdict::TakeOver
            }
        } else if !self.is_root {
            Verdict::Defer
        } else if self.is_group {
            Verdict::Yield
        } else {
            Verdict::Resign
        }
    }
}

#[cfg(test)]
mod tests;
