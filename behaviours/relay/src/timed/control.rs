//! Control traffic of a timed flow: tops and digests for neighbours, and counts for the local node.
//!
//! Timed flows reuse the digest frame for three messages. In a tree, it reports a plan that serves
//! the sender (see `served`). In a mesh, it is a prune or a graft (see `eager`). In both, it
//! requests kept frames (see `history`).

use std::time::Duration;

use bytes::BytesMut;

use super::{
    ReportedCounts, Timed,
    eager::{EagerPeers, GRAFT_INTERVAL_MIN, MeshRequest},
    history::END,
    source::TOP_PERIOD,
};
use crate::{
    command::{Event, FrameResult},
    config,
    context::{ControlHeader, Ctx, Timer},
    digest::{Digest, Top},
    header::{FrameKind, Header},
    peer::{PeerIndex, PendingControl},
    queue::Queued,
    sink::LocalSink,
};

/// Values of `Digest::requested_start` that encode a graft, a prune, a fetch and a declined plan.
const GRAFT: u64 = 1;
const PRUNE: u64 = 2;
const FETCH: u64 = 3;
const DECLINE: u64 = 4;

/// Maximum wait for a reordered frame before a graft requests it.
const GAP_WAIT_MAX: Duration = Duration::from_millis(60);

impl Timed {
    /// Emits the counts once per second. Returns whether some are still unreported.
    pub(super) fn report_counts(&mut self, ctx: &mut Ctx<'_>, has_sinks: bool) -> bool {
        // If no frame arrives at all, only the tops show the loss.
        let tail = if has_sinks {
            self.reorder.missing_tail(self.top).min(self.window.bits())
        } else {
            0
        };
        let (offered, on_time) = (self.stats.offered + tail, self.stats.on_time);
        if offered <= self.reported.offered {
            return false;
        }
        if ctx.now - self.reported.at < TOP_PERIOD {
            return true;
        }
        ctx.out.emit(Event::FlowCounts {
            flow: self.name.id,
            offered: offered - self.reported.offered,
            on_time: (on_time - self.reported.on_time).min(offered - self.reported.offered),
        });
        let at = ctx.now;
        self.reported = ReportedCounts {
            at,
            offered,
            on_time,
        };
        false
    }

    /// Writes a prune or graft to a mesh neighbour, or the serving plans to the parent.
    pub(crate) fn write_digest(&self, ctx: &mut Ctx<'_>, peer: PeerIndex, out: &mut BytesMut) {
        if let Some(eager) = &self.eager {
            let request = match eager.request_for(peer) {
                MeshRequest::Graft => GRAFT,
                MeshRequest::Prune => PRUNE,
            };
            let requested_start = Some(request);
            let digest = Digest {
                requested_start,
                ack: eager.missing(),
                ..Digest::default()
            };
            self.write_one(ctx, peer, &digest, out);
            return;
        }

        let now = ctx.now;
        let report = |epoch: u16| Digest {
            position: Some(epoch.into()),
            ..Digest::default()
        };
        let decline = |epoch: u16| Digest {
            requested_start: Some(DECLINE),
            ack: epoch.into(),
            ..Digest::default()
        };

        let starved = self
            .route
            .iter()
            .filter(|route| route.is_starved())
            .map(|_| decline(0));
        let declined = self.served.declined.epoch().map(decline);
        let serving = self
            .route
            .iter()
            .flat_map(|route| route.serving(now))
            .map(report);

        // A withdrawal cancels all reports before it.
        for digest in starved.chain(declined).chain(serving) {
            self.write_one(ctx, peer, &digest, out);
        }
    }

    /// Declines the tree's frames of `epoch` while no node from here down needs them.
    pub(super) fn review_need(
        &mut self,
        ctx: &mut Ctx<'_>,
        epoch: u16,
        targets: &[PeerIndex],
        sinks: &[LocalSink],
    ) {
        // Deeper in the tree, a node without progress would take itself for starved.
        let is_below_source = || {
            ctx.parent
                .is_some_and(|parent| ctx.peers.get(parent).id == self.name.id.source)
        };
        let is_needless = sinks.is_empty()
            && is_below_source()
            && ctx.policy.keep_bytes == 0
            && self.eager.is_none()
            && targets
                .iter()
                .all(|&target| Some(target) == ctx.parent || self.is_served(ctx, target, epoch));

        self.decline(ctx, if is_needless { epoch } else { 0 });
    }

    /// Asks the tree for all frames again. The next one shows whether they are needed.
    pub(crate) fn resume_tree(&mut self, ctx: &mut Ctx<'_>) {
        self.decline(ctx, 0);
    }

    fn decline(&mut self, ctx: &mut Ctx<'_>, epoch: u16) {
        let pending = PendingControl::Digest(self.name.at);

        if self.served.declined.set(ctx.now, epoch)
            && let Some(parent) = ctx.parent
            && !ctx.peers.get(parent).control.contains(&pending)
        {
            ctx.queue_control(parent, pending);
        }
    }

    /// Writes a request for the frames that `peer` keeps.
    pub(crate) fn write_fetch(&self, ctx: &mut Ctx<'_>, peer: PeerIndex, out: &mut BytesMut) {
        let fetch = Digest {
            requested_start: Some(FETCH),
            ..Digest::default()
        };
        self.write_one(ctx, peer, &fetch, out);
    }

    fn write_one(&self, ctx: &mut Ctx<'_>, peer: PeerIndex, digest: &Digest, out: &mut BytesMut) {
        let control = ControlHeader {
            kind: FrameKind::Digest,
            flags: 0,
            seq: 0,
        };
        ctx.write_control(peer, self.name.tag, control, &digest.encode(), out);
    }

    /// Handles a prune, a graft, a fetch or a report of a serving plan.
    pub(crate) fn on_digest(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        digest: &Digest,
    ) -> FrameResult {
        let now = ctx.now;
        let epoch = if digest.requested_start == Some(DECLINE) {
            Some(digest.ack)
        } else {
            digest.position
        };

        match (&mut self.eager, digest.requested_start, epoch) {
            (_, Some(FETCH), _) => {
                let Some(history) = self.history(ctx) else {
                    return FrameResult::Dropped;
                };
                history.on_request(ctx, from);
            }
            (Some(eager), Some(GRAFT), _) => {
                eager.on_request(now, from, MeshRequest::Graft);
                // A graft for a frame far ahead would suppress all later grafts.
                let ahead = digest.ack.saturating_sub(self.window.top());
                if ahead < self.window.bits() {
                    let targets = eager.propagate_graft(now, from, digest.ack);
                    self.queue_digests(ctx, targets);
                }
                if !ctx.line.is_full {
                    self.send_recent_from(ctx, from, Some(digest.ack));
                }
            }
            (Some(eager), Some(PRUNE), _) => eager.on_request(now, from, MeshRequest::Prune),
            (None, _, Some(0)) => {
                self.served.forget(from);
                self.resume_tree(ctx);
            }
            (None, _, Some(epoch)) if epoch <= u16::MAX.into() => {
                let epoch = u16::try_from(epoch).unwrap_or(0);
                self.served.note(now, from, epoch);
            }
            (Some(_) | None, _, _) => return FrameResult::Dropped,
        }
        FrameResult::Accepted
    }

    /// Grafts all neighbours because frame `missing` has not arrived.
    pub(super) fn graft(&mut self, ctx: &mut Ctx<'_>, missing: u64) {
        // An earlier frame may still be awaited.
        let is_waiting = self.reorder.len() > 0;
        let missing = if is_waiting {
            missing.min(self.reorder.next())
        } else {
            missing
        };
        let eager = self.eager.as_mut();
        let targets = eager.map(|eager| eager.graft(ctx.now, missing));
        self.queue_digests(ctx, targets.unwrap_or_default());
    }

    /// In a mesh, schedules a graft for a gap that reordering does not fill first.
    pub(super) fn watch_gap(&self, ctx: &mut Ctx<'_>) {
        if self.eager.is_some() && self.reorder.len() > 0 {
            let wait = GAP_WAIT_MAX.min(self.deadline / 8);
            ctx.timers.set_earliest(
                Timer::Gap(self.name.at),
                ctx.now + wait.max(config::GAP_DELAY),
            );
        }
    }

    /// Handles the gap timer: requests the missing frames while they can still be in time.
    pub(crate) fn on_gap(&mut self, ctx: &mut Ctx<'_>) {
        if self.reorder.len() > 0 {
            self.graft(ctx, self.reorder.next());
            self.watch_gap(ctx);
        }
    }

    /// Records the arrival of a new frame, and watches for silence while neighbours are pruned.
    pub(super) fn watch_pace(&mut self, ctx: &mut Ctx<'_>) {
        let Some(eager) = &self.eager else { return };
        self.pace.on_frame(ctx.now);
        if !self.pace.is_watched && eager.has_pruned() {
            self.pace.is_watched = true;
            ctx.timers
                .set(Timer::Silence(self.name.at), self.pace.silent_at());
        }
    }

    /// Handles the silence timer: grafts all neighbours unless frames have arrived since.
    pub(crate) fn on_silence(&mut self, ctx: &mut Ctx<'_>) {
        let mut again = self.pace.silent_at();
        if again <= ctx.now {
            self.graft(ctx, self.window.top().saturating_add(1));
            again = ctx.now + GRAFT_INTERVAL_MIN;
        }
        let is_own = self.source.next().is_some();
        self.pace.is_watched = !is_own && self.eager.as_ref().is_some_and(EagerPeers::has_pruned);
        if self.pace.is_watched {
            ctx.timers.set(Timer::Silence(self.name.at), again);
        }
    }

    fn queue_digests(&self, ctx: &mut Ctx<'_>, peers: Vec<PeerIndex>) {
        for peer in peers {
            ctx.queue_control(peer, PendingControl::Digest(self.name.at));
        }
    }

    /// Starts or stops pruning and grafting.
    pub(crate) fn set_eager(&mut self, mut eager: Option<EagerPeers>) {
        if let Some(eager) = eager.as_mut().filter(|_| self.source.next().is_some()) {
            eager.set_target(0);
        }
        self.eager = eager;
    }

    /// Sets the target number of eager peers.
    pub(crate) fn set_copies(&mut self, copies: usize) {
        let is_own = self.source.next().is_some();
        if let Some(eager) = self.eager.as_mut().filter(|_| !is_own) {
            eager.set_target(copies);
        }
    }

    /// Sends the recent unexpired frames to the new neighbour `peer`.
    pub(crate) fn send_recent(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        self.send_recent_from(ctx, peer, None);
    }

    /// Sends the recent unexpired frames to `peer`; see `RecentFrames::select` for `first`.
    fn send_recent_from(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex, first: Option<u64>) {
        let to = ctx.peers.get_mut(peer);
        for item in self.recent.select(first).filter(|_| to.up) {
            let Ok(header) = Header::read(&item.frame) else {
                continue;
            };
            let is_served = self.served.has(ctx.now, peer, header.epoch);
            if item.hop_limit > 0 && !is_served {
                let frame = item.frame.clone();
                let item = Queued::new(ctx.now, frame, item.expires, item.hop_limit);
                if item.fits(ctx.now, to.delay.one_way) {
                    self.stats.dropped += to.timed.push(ctx.now, item);
                    self.stats.copies += 1;
                }
            }
        }
        ctx.peers.wake(peer);
    }

    /// Handles a change of the mesh edges.
    pub(crate) fn on_neighbours(&mut self, ctx: &mut Ctx<'_>, neighbours: &[PeerIndex]) {
        let eager = self.eager.as_mut();
        if eager.is_some_and(|eager| eager.set_neighbours(neighbours)) {
            self.graft(ctx, self.window.top().saturating_add(1));
        }
    }

    /// Handles the loss of a mesh neighbour's channel.
    pub(crate) fn on_neighbour_gone(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        let eager = self.eager.as_mut();
        if eager.is_some_and(|eager| eager.forget(peer)) {
            self.graft(ctx, self.window.top().saturating_add(1));
        }
    }

    /// Handles a top: all earlier frames were sent and are past their deadline.
    pub(crate) fn on_top(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        top: &Top,
        targets: &[PeerIndex],
        sinks: &mut [LocalSink],
    ) -> FrameResult {
        if *top == END {
            self.on_kept_end(ctx, from, sinks);
        }
        let Some(&(_, end)) = top.segments.runs().last() else {
            return FrameResult::Accepted;
        };
        // Tops are not authenticated. One may count up to a window of frames as lost, but never
        // moves the window.
        let mut known = self.window.top();
        if let Some(epoch) = self.served.declined.epoch().filter(|&epoch| epoch != 0)
            && Some(from) == ctx.parent
        {
            // No frames arrive here, but the children still need the source's tops.
            known = end;
            self.review_need(ctx, epoch, targets, sinks);
        }

        let is_plausible = end.saturating_sub(known) < self.window.bits();
        if end <= self.top || !is_plausible {
            return FrameResult::Dropped;
        }
        self.top = end;
        if !sinks.is_empty() && self.reorder.missing_tail(end) > 0 {
            ctx.arm_tick();
        }
        if end > self.window.top().saturating_add(1)
            && let Some(parent) = ctx.parent
            && self
                .route
                .as_mut()
                .is_some_and(|route| route.starve(ctx.now))
        {
            ctx.queue_control(parent, PendingControl::Digest(self.name.at));
        }

        // Tops also arrive from pruned neighbours, so they reveal missing frames.
        if end > self.window.top() {
            self.graft(ctx, end);
        }
        self.queue_tops(ctx, targets);
        FrameResult::Accepted
    }

    fn queue_tops(&mut self, ctx: &mut Ctx<'_>, targets: &[PeerIndex]) {
        let heads = self
            .route
            .as_ref()
            .map_or_else(Vec::new, |route| route.next_hops());
        for &target in targets.iter().chain(&heads) {
            let pending = PendingControl::Top(self.name.at);
            if !ctx.peers.get(target).control.contains(&pending) {
                ctx.queue_control(target, pending);
            }
        }
    }

    /// Writes the top queued for `peer`.
    pub(crate) fn write_top(&self, ctx: &mut Ctx<'_>, peer: PeerIndex, out: &mut BytesMut) {
        if self.top > 0 {
            let mut top = Top::default();
            top.segments.push(self.top, self.top);
            let control = ControlHeader {
                kind: FrameKind::Top,
                flags: 0,
                seq: self.top,
            };
            ctx.write_control(peer, self.name.tag, control, &top.encode(), out);
        }
    }

    /// At the source: records a checkpoint and announces the frames that are past their deadline.
    /// Returns whether some frames are still unannounced.
    pub(super) fn announce_top(&mut self, ctx: &mut Ctx<'_>, targets: &[PeerIndex]) -> bool {
        let Some(next) = self.source.next() else {
            return false;
        };
        let has_frames = self.stats.offered > 0;
        let Some(top) = self.source.poll_top(ctx.now, self.deadline, has_frames) else {
            return true;
        };
        self.top = self.top.max(top);
        self.queue_tops(ctx, targets);
        self.top < next
    }

    /// Forgets the plan reports of all peers except `children`.
    pub(crate) fn retain_served(&mut self, children: &[PeerIndex]) {
        self.served.keep(children);
    }

    /// Forgets the plan reports and fetches of `peer`, whose channel came up or went down.
    pub(crate) fn forget_peer(&mut self, peer: PeerIndex) {
        if let Some(history) = &mut self.late.history {
            history.on_channel(peer);
        }
        self.served.forget(peer);
    }
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;

    #[test]
    fn requests_match_their_golden_bytes() {
        let request = |request| Digest {
            requested_start: Some(request),
            ack: 9,
            ..Digest::default()
        };

        Golden::new("timed")
            .bytes("graft", &request(GRAFT).encode())
            .bytes("prune", &request(PRUNE).encode())
            .bytes("decline", &request(DECLINE).encode())
            .bytes("end-of-kept", &END.encode())
            .check();
    }
}
