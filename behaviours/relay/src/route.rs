//! Multipath forwarding of a timed flow according to this node's part of a plan.
//!
//! The first copy of a frame goes out over the primary links. Duplicates are suppressed, but show
//! that their senders have the frame. A retransmitting node buffers the frame. If a neighbour does
//! not acknowledge it in time, the node uses a standby link or repeats the send. When no option
//! remains, it sends `Cannot` upstream, and that node tries another path. [`rule`] makes these
//! decisions, and `opus_model::rule` predicts their outcome.
//!
//! A node keeps up to three plans, each until its lease ends. Frames of the previous plan thus stay
//! routable while the next one is distributed. Frames of an unknown plan follow the newest one.
//!
//! If a frame is lost while later ones arrive, the receiver requests it once. The sender repeats it
//! on the same link, which evidently works. This is faster than an acknowledgement timeout.
//!
//! An acknowledgement covers one frame and the 64 before it, whichever path they took. The next
//! acknowledgement therefore makes up for a lost one.
//!
//! Acknowledgements are not authenticated. A neighbour can falsely claim to have a frame, but it
//! could equally drop the frame.
//!
//! Source: Opus 3.4, restricted flooding.

mod budget;
mod buffer;
mod delayed_acks;
mod replies;
mod rule;
mod sends;
mod timeouts;

use std::time::Duration;

use opus_core::{Bucket, Time};

use self::{
    budget::RetryBudget,
    buffer::{RetransmitBuffer, SentFrame},
    delayed_acks::DelayedAcks,
    rule::{FrameMarks, PlanPart, RetryPath, bit, each},
    sends::{record_send, send},
};
use crate::{
    context::{Ctx, Timer},
    flow::FlowName,
    install::{Install, InstallError},
    peer::{PeerIndex, PendingControl},
    queue::Queued,
    stats::FlowStats,
};

/// Maximum number of plans kept per flow.
const PARTS_MAX: usize = 3;
/// Lifetime of a plan unless it is renewed.
const LEASE: Duration = Duration::from_secs(60);

/// Installed plans and retransmission state of one flow.
#[derive(Debug)]
pub(crate) struct PlanRouter {
    name: FlowName,
    deadline: Duration,
    /// Installed plans by ascending epoch.
    parts: Vec<PlanPart>,
    /// Highest epoch ever seen; older messages are replays.
    newest: u64,
    /// At the source: the epoch that new frames follow.
    followed: Option<u64>,
    /// Whether this node has resigned from all known plans.
    resigned: bool,
    /// Whether frames have expired since a plan last delivered one. The tree must then serve.
    is_starved: bool,
    /// Enforces the plan's frame rate.
    bucket: Bucket,
    /// Frames that can still be retransmitted.
    kept: RetransmitBuffer,
    retries: RetryBudget,
    /// Delayed acknowledgements.
    acks: DelayedAcks,
    /// When the timeout was found to have fired late. Frames due by then get no second extension.
    stalled_at: Option<Time>,
}

/// One copy of a frame passing through this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameCopy<'a> {
    pub(crate) seq: u64,
    /// Plan epoch in its header.
    pub(crate) epoch: u16,
    /// The sender; `None` at the source.
    pub(crate) from: Option<PeerIndex>,
    pub(crate) item: &'a Queued,
}

impl PlanRouter {
    pub(crate) fn new(name: FlowName, deadline: Duration) -> Self {
        Self {
            name,
            deadline,
            parts: Vec::new(),
            newest: 0,
            followed: None,
            resigned: false,
            is_starved: false,
            bucket: Bucket::new(1, 1),
            kept: RetransmitBuffer::default(),
            retries: RetryBudget::default(),
            acks: DelayedAcks::default(),
            stalled_at: None,
        }
    }

    /// Installs a validated plan, or renews its lease.
    ///
    /// Errors: `Old`, `Full`. State is unchanged.
    pub(crate) fn install(
        &mut self,
        ctx: &mut Ctx<'_>,
        install: &Install,
    ) -> Result<(), InstallError> {
        let until = ctx.now + LEASE;
        let epoch = install.epoch;
        if let Some(known) = self.parts.iter_mut().find(|part| part.epoch == epoch) {
            known.until = until;
            return Ok(());
        }
        if epoch <= self.newest {
            let newest = self.newest;
            return Err(InstallError::Old { epoch, newest });
        }
        let before = install.inbound.0.iter().map(|before| before.peer);
        let after = install.outbound.0.iter().map(|after| after.peer);
        let (mut peers, source) = (Vec::new(), install.flow.source);
        for id in before.chain(after) {
            let Some(peer) = ctx.peers.intern_planned(id, source, ctx.config) else {
                for peer in peers {
                    ctx.peers.remove_edge(peer);
                }
                return Err(InstallError::Full);
            };
            ctx.peers.add_edge(peer);
            peers.push(peer);
        }
        let (before, after) = peers.split_at(install.inbound.0.len());
        let mut part = PlanPart::new(install, until, before, after);
        for (link, &peer) in after.iter().enumerate() {
            if !ctx.peers.get(peer).up {
                part.down |= bit(link);
            }
        }
        self.newest = epoch;
        self.resigned = false;
        self.is_starved = false;
        self.parts.push(part);
        if self.parts.len() > PARTS_MAX {
            self.drop_part(ctx, 0);
        }
        self.bucket = Bucket::new(install.rate, install.burst);
        ctx.arm_tick();
        Ok(())
    }

    /// At the source: switches to the plan of `epoch`, or to no plan for 0. Returns `false` if the
    /// plan is unknown.
    pub(crate) fn follow(&mut self, epoch: u64) -> bool {
        if epoch == 0 {
            self.followed = None;
            return true;
        }
        let is_known = self.parts.iter().any(|part| part.epoch == epoch);
        if is_known {
            self.followed = Some(epoch);
        }
        is_known
    }

    /// Stops forwarding and retransmitting under all installed plans.
    pub(crate) fn stop_relaying(&mut self, ctx: &mut Ctx<'_>) {
        self.resigned = true;
        self.parts.iter_mut().for_each(PlanPart::stop_relaying);
        self.kept.clear(ctx);
    }

    /// Epoch for the source's new frames; 0 without a plan.
    pub(crate) fn epoch(&self, now: Time) -> u16 {
        let followed = |part: &&PlanPart| Some(part.epoch) == self.followed && part.until > now;
        self.parts
            .iter()
            .find(followed)
            .map_or(0, |part| wire_epoch(part.epoch))
    }

    /// Wire epochs of the plans that serve this node in place of the tree.
    pub(crate) fn serving(&self, now: Time) -> impl Iterator<Item = u16> {
        let serving = move |part: &&PlanPart| part.serves && part.until > now && !self.is_starved;
        self.parts
            .iter()
            .filter(serving)
            .map(|part| wire_epoch(part.epoch))
    }

    /// Records that frames have expired and none has arrived. Returns whether a plan had served.
    pub(crate) fn starve(&mut self, now: Time) -> bool {
        let was_served = self.serving(now).next().is_some();
        self.is_starved = true;

        was_served
    }

    pub(crate) const fn is_starved(&self) -> bool {
        self.is_starved
    }

    /// Whether to forward a copy by plan: its epoch is known, or a plan lists its sender. A frame
    /// of an unknown plan that arrived over the tree stays on the tree.
    pub(crate) fn is_for(&self, copy: &FrameCopy<'_>) -> bool {
        let is_planned = self.knows(copy.epoch) || copy.from.is_some_and(|it| self.is_inbound(it));
        copy.epoch != 0 && is_planned && !self.is_left_out(copy)
    }

    /// Whether the frame's plan was made without this node after it resigned. Such a frame arrived
    /// over the tree, and its sender would treat a reply as an offence.
    fn is_left_out(&self, copy: &FrameCopy<'_>) -> bool {
        self.resigned && !self.knows(copy.epoch)
    }

    fn knows(&self, epoch: u16) -> bool {
        self.parts
            .iter()
            .any(|part| wire_epoch(part.epoch) == epoch)
    }

    /// Whether `peer` may send frames of the flow.
    pub(crate) fn is_inbound(&self, peer: PeerIndex) -> bool {
        let mut before = self.parts.iter().flat_map(|part| &part.inbound);
        before.any(|before| before.0 == peer)
    }

    /// Whether the flow's frames may go to `peer`.
    pub(crate) fn is_outbound(&self, peer: PeerIndex) -> bool {
        self.parts.iter().any(|part| part.link_to(peer).is_some())
    }

    /// Outbound neighbours of the newest plan.
    pub(crate) fn next_hops(&self) -> Vec<PeerIndex> {
        let newest = self.parts.last().filter(|part| part.relays()).into_iter();
        newest
            .flat_map(|part| &part.outbound)
            .map(|link| link.peer)
            .collect()
    }

    /// Takes a token from the plan's rate limit, if one is available.
    pub(crate) fn admits(&mut self, now: Time) -> bool {
        self.bucket.take(now)
    }

    /// Forwards a first copy, and buffers it if this node retransmits.
    pub(crate) fn on_first(
        &mut self,
        ctx: &mut Ctx<'_>,
        copy: FrameCopy<'_>,
        stats: &mut FlowStats,
    ) {
        let Some(at) = self.part_of(ctx.now, copy.epoch) else {
            return;
        };
        let is_over_rate = copy.from.is_some() && !self.admits(ctx.now);
        if copy.item.hop_limit == 0 || is_over_rate {
            stats.dropped += 1;
            self.acknowledge(ctx, &copy);
            return;
        }
        let part = &mut self.parts[at];
        let mut marks = FrameMarks {
            holds: copy.from.and_then(|from| part.link_to(from)).map_or(0, bit),
            ..FrameMarks::default()
        };
        let first = part.first(&marks, ctx.now, copy.item.expires);
        let mut due = None;
        for link in each(first.sends) {
            let sent = send(ctx, part, link, copy.item, stats);
            self.retries.earn(copy.item.frame.len());
            due = earliest(
                due,
                record_send(ctx.now, part, link, (copy.seq, sent), &mut marks),
            );
        }
        marks.awaited &= !first.covered;
        let (epoch, mends) = (part.epoch, part.retransmits);
        match copy.from {
            Some(from) if first.is_stuck => {
                self.reply(ctx, from, PendingControl::Cannot(self.name.at, copy.seq));
            }
            Some(_) | None => self.acknowledge(ctx, &copy),
        }
        if mends && first.sends != 0 {
            let kept = SentFrame {
                seq: copy.seq,
                item: copy.item.clone(),
                epoch,
                from: copy.from,
                marks,
            };
            // Keep records for an extra deadline, because late replies still show link health.
            self.kept.expire(ctx, self.deadline);
            self.kept.insert(ctx, kept);
            self.wake_at(ctx, due);
        }
    }

    /// Handles a duplicate, which shows that its sender has the frame.
    pub(crate) fn on_duplicate(
        &mut self,
        ctx: &mut Ctx<'_>,
        copy: FrameCopy<'_>,
        stats: &mut FlowStats,
    ) {
        let Some(from) = copy.from else { return };
        self.acknowledge(ctx, &copy);
        if ctx.config.forward_each
            && copy.item.hop_limit > 0
            && let Some(at) = self.part_of(ctx.now, copy.epoch)
        {
            let part = &self.parts[at];
            let holds = part.link_to(from).map_or(0, bit);
            let marks = FrameMarks {
                holds,
                ..FrameMarks::default()
            };
            for link in each(part.duplicate_links(&marks, ctx.now, copy.item.expires)) {
                send(ctx, part, link, copy.item, stats);
            }
        }
        self.on_holder(ctx.now, from, copy.seq);
    }

    /// Handles an acknowledgement for `seq`. `others` is the bitmap of the 64 preceding frames,
    /// with `seq - 1` in the lowest bit.
    pub(crate) fn on_ack(&mut self, now: Time, from: PeerIndex, seq: u64, others: u64) {
        let location = self.on_holder(now, from, seq);
        let link = location.map(|(at, link)| &self.parts[at].outbound[link]);
        // Skip the frames that the previous acknowledgement already covered.
        let mut noted = link.map_or(0, |link| link.noted_before(seq)) & others;
        let mut rest = others & !noted;
        while rest != 0 {
            let back = u64::from(rest.trailing_zeros()) + 1;
            let other = seq.checked_sub(back);
            if other.is_some_and(|other| self.on_holder(now, from, other).is_some()) {
                noted |= 1 << (back - 1);
            }
            rest &= rest - 1;
        }
        if let Some((at, link)) = location {
            self.parts[at].outbound[link].note(seq, noted);
        }
    }

    /// Handles a report that `from` has `seq` but cannot forward it.
    pub(crate) fn on_cannot(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        seq: u64,
        stats: &mut FlowStats,
    ) {
        if let Some((at, link)) = self.locate(from, seq)
            && let Some(kept) = self.kept.get_mut(seq)
            && kept.marks.refused & bit(link) == 0
        {
            kept.marks.refused |= bit(link);
            kept.marks.holds |= bit(link);
            kept.marks.awaited &= !bit(link);
            self.parts[at].outbound[link].on_cannot(seq);
            self.retransmit(ctx, (at, link), seq, RetryPath::Other, stats);
        }
    }

    /// Handles a report that `seq` was lost on the link to `peer`, while later frames arrived.
    pub(crate) fn on_lost(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        seq: u64,
        stats: &mut FlowStats,
    ) {
        // After two sends it is unclear which copy was lost, so only a first send counts.
        if let Some((at, link)) = self.locate(peer, seq)
            && self.stop_awaiting(at, link, (seq, false))
        {
            self.parts[at].outbound[link].on_reply(ctx.now, seq);
            self.retransmit(ctx, (at, link), seq, RetryPath::Same, stats);
        }
    }

    /// Handles a channel change. Frames outstanding on a closed channel are retransmitted at once.
    pub(crate) fn on_channel(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex, stats: &mut FlowStats) {
        let up = ctx.peers.get(peer).up;
        for at in 0..self.parts.len() {
            let Some(link) = self.parts[at].link_to(peer) else {
                continue;
            };
            if up {
                self.parts[at].down &= !bit(link);
                continue;
            }
            self.parts[at].down |= bit(link);
            let awaited = std::mem::take(&mut self.parts[at].outbound[link].awaited);
            for sent in awaited.into_iter().flatten() {
                if self.stop_awaiting(at, link, (sent.seq, sent.again)) {
                    self.retransmit(ctx, (at, link), sent.seq, RetryPath::Other, stats);
                }
            }
        }
    }

    /// Drops expired frame records and plans. Returns whether another tick is needed.
    pub(crate) fn on_tick(&mut self, ctx: &mut Ctx<'_>) -> bool {
        self.kept.expire(ctx, self.deadline);
        while let Some(at) = self.parts.iter().position(|part| part.until <= ctx.now) {
            self.drop_part(ctx, at);
        }
        !self.parts.is_empty() || !self.kept.is_empty()
    }

    /// Releases all plans, frames and timers.
    pub(crate) fn close(&mut self, ctx: &mut Ctx<'_>) {
        while !self.parts.is_empty() {
            self.drop_part(ctx, 0);
        }
        self.kept.clear(ctx);
        ctx.timers.clear(Timer::AckTimeout(self.name.at));
        ctx.timers.clear(Timer::DelayedAck(self.name.at));
    }

    /// Selects the plan for a frame of `epoch` and renews its lease: the frame proves that the
    /// source still uses it, even if renewals are lost. Older plans expire two deadlines later.
    fn part_of(&mut self, now: Time, epoch: u16) -> Option<usize> {
        let known = self
            .parts
            .iter()
            .rposition(|part| wire_epoch(part.epoch) == epoch);
        let at = known.or(self.parts.len().checked_sub(1))?;
        let until = now + 2 * self.deadline;
        for before in &mut self.parts[..at] {
            before.until = before.until.min(until);
        }
        if known.is_some() {
            self.parts[at].until = now + LEASE;
        }
        Some(at)
    }

    /// Indices of the plan that the buffered frame `seq` follows, and of its link to `peer`.
    fn locate(&self, peer: PeerIndex, seq: u64) -> Option<(usize, usize)> {
        let epoch = self.kept.get(seq)?.epoch;
        let at = self.parts.iter().position(|part| part.epoch == epoch)?;
        Some((at, self.parts[at].link_to(peer)?))
    }

    /// Records that `peer` has `seq`. Returns the plan and link indices if the frame is buffered.
    fn on_holder(&mut self, now: Time, peer: PeerIndex, seq: u64) -> Option<(usize, usize)> {
        let kept = self.kept.get_mut(seq)?;
        let at = self
            .parts
            .iter()
            .position(|part| part.epoch == kept.epoch)?;
        let link = self.parts[at].link_to(peer)?;
        kept.marks.holds |= bit(link);
        kept.marks.awaited &= !bit(link);
        self.parts[at].outbound[link].on_reply(now, seq);
        Some((at, link))
    }

    /// Stops awaiting the reply to the first or second (`again`) send of `seq` over `link`. Returns
    /// whether it was awaited.
    fn stop_awaiting(&mut self, at: usize, link: usize, (seq, again): (u64, bool)) -> bool {
        let epoch = self.parts[at].epoch;
        let kept = self.kept.get_mut(seq).filter(|kept| kept.epoch == epoch);
        kept.is_some_and(|kept| {
            let was_awaited = kept.marks.awaits(link, again);
            if was_awaited {
                kept.marks.awaited &= !bit(link);
            }
            was_awaited
        })
    }

    /// Retransmits `seq` over a standby link or over `link` again, as `retry` prefers. Sends
    /// `Cannot` upstream if neither is possible. A frame that may only be delayed is not repeated
    /// while it is still queued, or beyond the [`budget`]. None is repeated on a full line.
    fn retransmit(
        &mut self,
        ctx: &mut Ctx<'_>,
        (at, link): (usize, usize),
        seq: u64,
        retry: RetryPath,
        stats: &mut FlowStats,
    ) {
        let Some(kept) = self.kept.get_mut(seq) else {
            return;
        };
        let part = &mut self.parts[at];
        let expires = kept.item.expires;
        if let Some(link) = part.retry_link((link, retry), &kept.marks, ctx.now, expires) {
            let queue = &ctx.peers.get(part.outbound[link].peer).timed;
            if ctx.line.is_full
                || (retry == RetryPath::Other && !self.retries.admit(&kept.item, queue))
            {
                return;
            }
            let item = Queued::new(
                ctx.now,
                kept.item.frame.clone(),
                expires,
                kept.item.hop_limit,
            );
            let sent = send(ctx, part, link, &item, stats);
            stats.resent += 1;
            let due = record_send(ctx.now, part, link, (seq, sent), &mut kept.marks);
            self.wake_at(ctx, due);
        } else if kept.marks.is_lost()
            && ctx.now < expires
            && let Some(from) = kept.from.take()
        {
            self.reply(ctx, from, PendingControl::Cannot(self.name.at, seq));
        }
    }

    fn drop_part(&mut self, ctx: &mut Ctx<'_>, at: usize) {
        let part = self.parts.remove(at);
        let before = part.inbound.iter().map(|before| before.0);
        for peer in before.chain(part.outbound.iter().map(|link| link.peer)) {
            ctx.peers.remove_edge(peer);
            if !self.is_awaited_by(peer) {
                self.acks.forget(peer);
            }
        }
    }

    /// Arms the acknowledgement timeout for `due`. Replies leave the timer alone, because a
    /// spurious wake-up is cheaper than moving it for every frame.
    fn wake_at(&self, ctx: &mut Ctx<'_>, due: Option<Time>) {
        if let Some(due) = due {
            ctx.timers
                .set_earliest(Timer::AckTimeout(self.name.at), due);
        }
    }
}

fn earliest(one: Option<Time>, other: Option<Time>) -> Option<Time> {
    one.into_iter().chain(other).min()
}

/// The part of an epoch that frames carry.
fn wire_epoch(epoch: u64) -> u16 {
    u16::try_from(epoch & 0xffff).expect("16 bits")
}
