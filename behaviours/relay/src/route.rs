//! A flow that follows a plan over several paths: this node's part.
//!
//! The first copy of a frame goes over the hot links; later ones are not forwarded, but tell that
//! their senders hold the frame. A node that mends keeps the frame, and sends it over a standby
//! link, or once more, when a neighbour does not acknowledge it in time. If it can do nothing more
//! it says *cannot* to where the frame came from, which then tries another way. All decisions are
//! in [`part`]; `opus_model::rule` predicts what comes of them.
//!
//! Up to three plans are known at a time, each for the length of its lease, so that frames of the
//! plan before find their way while the next one is told. A frame of an unknown one follows the
//! newest.
//!
//! A frame that is lost while later ones arrive is asked for by the neighbour, once, and sent again
//! over the same link: that is sooner than a missing acknowledgement, and the link works.
//!
//! An acknowledgement names one frame and which of the 64 before it are here, wherever they came
//! from, so that a lost one is made good by the next.
//!
//! Weaknesses: acknowledgements are under no tag, so a neighbour can make a node believe that it
//! holds a frame, as it could drop it. Source: Opus 3.4, restricted flooding.

mod answers;
mod backup;
mod missing;
mod part;

use std::time::Duration;

use opus_core::{Bucket, Time};

use self::{
    answers::Answers,
    backup::{Backup, Kept},
    part::{Links, Marks, Part, Patience, Way, bit, each},
};
use crate::{
    flow::{Ctx, Name, Timer},
    install::{Install, InstallError},
    peer::{PeerIndex, Want},
    queue::Queued,
    stats::FlowStats,
};

/// Plans known at a time.
const PARTS_MAX: usize = 3;
/// A plan is forgotten unless it is told again.
const LEASE: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Debug)]
pub(crate) struct Route {
    name: Name,
    deadline: Duration,
    /// By rising epoch.
    parts: Vec<Part>,
    /// The newest epoch ever seen: older messages are replays.
    newest: u64,
    /// At the source: the epoch that frames follow.
    followed: Option<u64>,
    /// Whether this node has resigned from all known plans.
    resigned: bool,
    /// What may be forwarded a second.
    bucket: Bucket,
    /// Frames that can still be sent again.
    kept: Backup,
    /// Acknowledgements that wait for others.
    answers: Answers,
    /// When the timer for missing answers was found to be late: those due by then wait no more.
    held_up: Option<Time>,
}

/// A frame on its way through this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameCopy<'a> {
    pub(crate) seq: u64,
    /// Epoch that it names.
    pub(crate) epoch: u16,
    /// `None`: sent here.
    pub(crate) from: Option<PeerIndex>,
    pub(crate) item: &'a Queued,
}

impl Route {
    pub(crate) fn new(name: Name, deadline: Duration) -> Self {
        Self {
            name,
            deadline,
            parts: Vec::new(),
            newest: 0,
            followed: None,
            resigned: false,
            bucket: Bucket::new(1, 1),
            kept: Backup::default(),
            answers: Answers::default(),
            held_up: None,
        }
    }

    /// Takes a plan, checked already; the same one again renews its lease.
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
        let before = install.before.0.iter().map(|before| before.peer);
        let after = install.after.0.iter().map(|after| after.peer);
        let (mut peers, source) = (Vec::new(), install.flow.source);
        for id in before.chain(after) {
            let Some(peer) = ctx.peers.intern_planned(id, source, ctx.config) else {
                for peer in peers {
                    ctx.peers.unhold(peer);
                }
                return Err(InstallError::Full);
            };
            ctx.peers.hold(peer);
            peers.push(peer);
        }
        let (before, after) = peers.split_at(install.before.0.len());
        let mut part = Part::new(install, until, before, after);
        for (link, &peer) in after.iter().enumerate() {
            if !ctx.peers.get(peer).up {
                part.down |= bit(link);
            }
        }
        self.newest = epoch;
        self.resigned = false;
        self.parts.push(part);
        if self.parts.len() > PARTS_MAX {
            self.drop_part(ctx, 0);
        }
        self.bucket = Bucket::new(install.rate, install.burst);
        ctx.arm_tick();
        Ok(())
    }

    /// At the source: frames follow the plan of `epoch` from here on, if it is known.
    /// 0: no plan.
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

    /// No frame goes on by the known plans, neither as a first copy nor as a retransmission.
    pub(crate) fn stop_relaying(&mut self, ctx: &mut Ctx<'_>) {
        self.resigned = true;
        self.parts.iter_mut().for_each(Part::stop_relaying);
        self.kept.clear(ctx);
    }

    /// What the source's frames name; 0 if they follow no plan.
    pub(crate) fn epoch(&self, now: Time) -> u16 {
        let followed = |part: &&Part| Some(part.epoch) == self.followed && part.until > now;
        self.parts
            .iter()
            .find(followed)
            .map_or(0, |part| low(part.epoch))
    }

    /// What frames name of the plans that serve this node, so that the tree need not.
    pub(crate) fn serving(&self, now: Time) -> impl Iterator<Item = u16> {
        let serving = move |part: &&Part| part.serves && part.until > now;
        self.parts
            .iter()
            .filter(serving)
            .map(|part| low(part.epoch))
    }

    /// Whether a frame goes on by a plan: one that is known here, or one sent by a neighbour that
    /// the plans name. What came over the tree under an unknown plan goes on over the tree.
    pub(crate) fn is_for(&self, copy: &FrameCopy<'_>) -> bool {
        let is_planned = self.knows(copy.epoch) || copy.from.is_some_and(|it| self.is_before(it));
        copy.epoch != 0 && is_planned && !self.is_left_out(copy)
    }

    /// Whether a frame follows a plan that was made without this node after it resigned. It came
    /// over the tree then, and its sender would take an answer for an offence.
    fn is_left_out(&self, copy: &FrameCopy<'_>) -> bool {
        self.resigned && !self.knows(copy.epoch)
    }

    fn knows(&self, epoch: u16) -> bool {
        self.parts.iter().any(|part| low(part.epoch) == epoch)
    }

    /// Whether `peer` may send frames of the flow.
    pub(crate) fn is_before(&self, peer: PeerIndex) -> bool {
        let mut before = self.parts.iter().flat_map(|part| &part.before);
        before.any(|before| before.0 == peer)
    }

    /// Whether the flow's frames may go to `peer`.
    pub(crate) fn is_after(&self, peer: PeerIndex) -> bool {
        self.parts.iter().any(|part| part.link_to(peer).is_some())
    }

    /// The neighbours to which frames of the newest plan go.
    pub(crate) fn heads(&self) -> Vec<PeerIndex> {
        let newest = self.parts.last().filter(|part| part.relays()).into_iter();
        newest
            .flat_map(|part| &part.after)
            .map(|link| link.peer)
            .collect()
    }

    /// Whether one more frame is within the rate of the plan; takes its share.
    pub(crate) fn admits(&mut self, now: Time) -> bool {
        self.bucket.take(now)
    }

    /// A first copy: it goes on, and is kept if this node mends.
    pub(crate) fn on_first(
        &mut self,
        ctx: &mut Ctx<'_>,
        copy: FrameCopy<'_>,
        stats: &mut FlowStats,
    ) {
        let Some(at) = self.part_of(ctx.now, copy.epoch) else {
            return;
        };
        let is_over = copy.from.is_some() && !self.admits(ctx.now);
        if copy.item.hop_limit == 0 || is_over {
            stats.dropped += 1;
            self.acknowledge(ctx, &copy);
            return;
        }
        let part = &mut self.parts[at];
        let mut marks = Marks {
            holds: copy.from.and_then(|from| part.link_to(from)).map_or(0, bit),
            ..Marks::default()
        };
        let first = part.first(&marks, ctx.now, copy.item.expires);
        let mut due = None;
        for link in each(first.sends) {
            let sent = send(ctx, part, link, copy.item, stats);
            due = earliest(due, note(ctx.now, part, link, (copy.seq, sent), &mut marks));
        }
        marks.awaited &= !first.covered;
        let (epoch, mends) = (part.epoch, part.mends);
        match copy.from {
            Some(from) if first.is_stuck => {
                self.answer(ctx, from, Want::Cannot(self.name.at, copy.seq));
            }
            Some(_) | None => self.acknowledge(ctx, &copy),
        }
        if mends && first.sends != 0 {
            let kept = Kept {
                seq: copy.seq,
                item: copy.item.clone(),
                epoch,
                from: copy.from,
                marks,
            };
            // A deadline longer than there is something to mend: answers still tell of the links.
            self.kept.expire(ctx, self.deadline);
            self.kept.insert(ctx, kept);
            self.wake_at(ctx, due);
        }
    }

    /// A further copy: its sender holds the frame.
    pub(crate) fn on_further(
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
            let marks = Marks {
                holds,
                ..Marks::default()
            };
            for link in each(part.further(&marks, ctx.now, copy.item.expires)) {
                send(ctx, part, link, copy.item, stats);
            }
        }
        self.on_holder(ctx.now, from, copy.seq);
    }

    /// `from` has `seq`, and of the 64 before it those in `others`, the latest in the lowest bit.
    pub(crate) fn on_ack(&mut self, now: Time, from: PeerIndex, seq: u64, others: u64) {
        let place = self.on_holder(now, from, seq);
        let link = place.map(|(at, link)| &self.parts[at].after[link]);
        // Most of them were in the acknowledgement before.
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
        if let Some((at, link)) = place {
            self.parts[at].after[link].note(seq, noted);
        }
    }

    /// `from` has `seq` and can do nothing with it.
    pub(crate) fn on_cannot(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        seq: u64,
        stats: &mut FlowStats,
    ) {
        if let Some((at, link)) = self.place(from, seq)
            && let Some(kept) = self.kept.get_mut(seq)
            && kept.marks.refused & bit(link) == 0
        {
            kept.marks.refused |= bit(link);
            kept.marks.holds |= bit(link);
            kept.marks.awaited &= !bit(link);
            self.parts[at].after[link].on_cannot(seq);
            self.mend(ctx, (at, link), seq, Way::Other, stats);
        }
    }

    /// `seq` was lost on its way to `peer`, which has frames that were sent later.
    pub(crate) fn on_lost(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        seq: u64,
        stats: &mut FlowStats,
    ) {
        // Of two copies it is not known which one is meant: only a single one is given up.
        if let Some((at, link)) = self.place(peer, seq)
            && self.give_up(at, link, (seq, false))
        {
            self.parts[at].after[link].on_answer(ctx.now, seq);
            self.mend(ctx, (at, link), seq, Way::Same, stats);
        }
    }

    /// The channel to `peer` came up or went down: what was sent there is not waited for.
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
            let awaited = std::mem::take(&mut self.parts[at].after[link].awaited);
            for sent in awaited.into_iter().flatten() {
                if self.give_up(at, link, (sent.seq, sent.again)) {
                    self.mend(ctx, (at, link), sent.seq, Way::Other, stats);
                }
            }
        }
    }

    /// Forgets frames long past their deadline and plans past their lease; tells whether to look
    /// again.
    pub(crate) fn on_tick(&mut self, ctx: &mut Ctx<'_>) -> bool {
        self.kept.expire(ctx, self.deadline);
        while let Some(at) = self.parts.iter().position(|part| part.until <= ctx.now) {
            self.drop_part(ctx, at);
        }
        !self.parts.is_empty() || !self.kept.is_empty()
    }

    /// The flow goes.
    pub(crate) fn close(&mut self, ctx: &mut Ctx<'_>) {
        while !self.parts.is_empty() {
            self.drop_part(ctx, 0);
        }
        self.kept.clear(ctx);
        ctx.timers.clear(Timer::Mend(self.name.at));
        ctx.timers.clear(Timer::Answer(self.name.at));
    }

    /// The plan that a frame of `epoch` follows, which is good for another lease then: its source
    /// follows it, even if nothing else that it says arrives. Those before it end two deadlines
    /// later.
    fn part_of(&mut self, now: Time, epoch: u16) -> Option<usize> {
        let known = self.parts.iter().rposition(|part| low(part.epoch) == epoch);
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

    /// The part that the kept frame `seq` follows, and its link to `peer`.
    fn place(&self, peer: PeerIndex, seq: u64) -> Option<(usize, usize)> {
        let epoch = self.kept.get(seq)?.epoch;
        let at = self.parts.iter().position(|part| part.epoch == epoch)?;
        Some((at, self.parts[at].link_to(peer)?))
    }

    /// `peer` has `seq`. Returns the plan and link over which it goes there, if it is kept.
    fn on_holder(&mut self, now: Time, peer: PeerIndex, seq: u64) -> Option<(usize, usize)> {
        let kept = self.kept.get_mut(seq)?;
        let at = self
            .parts
            .iter()
            .position(|part| part.epoch == kept.epoch)?;
        let link = self.parts[at].link_to(peer)?;
        kept.marks.holds |= bit(link);
        kept.marks.awaited &= !bit(link);
        self.parts[at].after[link].on_answer(now, seq);
        Some((at, link))
    }

    /// Whether an answer to `seq`, sent over `link` once or `again`, was awaited; it is no longer.
    fn give_up(&mut self, at: usize, link: usize, (seq, again): (u64, bool)) -> bool {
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

    /// Sends `seq` again: another way than over `link`, or there once more, whichever `way`
    /// prefers. If there is none, says so.
    fn mend(
        &mut self,
        ctx: &mut Ctx<'_>,
        (at, link): (usize, usize),
        seq: u64,
        way: Way,
        stats: &mut FlowStats,
    ) {
        let Some(kept) = self.kept.get_mut(seq) else {
            return;
        };
        let part = &mut self.parts[at];
        let expires = kept.item.expires;
        if let Some(link) = part.instead((link, way), &kept.marks, ctx.now, expires) {
            let item = Queued::new(
                ctx.now,
                kept.item.frame.clone(),
                expires,
                kept.item.hop_limit,
            );
            let sent = send(ctx, part, link, &item, stats);
            stats.resent += 1;
            let due = note(ctx.now, part, link, (seq, sent), &mut kept.marks);
            self.wake_at(ctx, due);
        } else if kept.marks.is_lost()
            && ctx.now < expires
            && let Some(from) = kept.from.take()
        {
            self.answer(ctx, from, Want::Cannot(self.name.at, seq));
        }
    }

    fn drop_part(&mut self, ctx: &mut Ctx<'_>, at: usize) {
        let part = self.parts.remove(at);
        let before = part.before.iter().map(|before| before.0);
        for peer in before.chain(part.after.iter().map(|link| link.peer)) {
            ctx.peers.unhold(peer);
            if !self.is_awaited_by(peer) {
                self.answers.forget(peer);
            }
        }
    }

    /// An answer is missing at `due`. Answers that come leave the timer as it is: it finds nothing
    /// then and is set to the next one, which costs less than to move it with each frame.
    fn wake_at(&self, ctx: &mut Ctx<'_>, due: Option<Time>) {
        if let Some(due) = due {
            ctx.timers.set_earliest(Timer::Mend(self.name.at), due);
        }
    }
}

/// Queues a copy for the head of `link`. Returns how long its answer can wait.
fn send(
    ctx: &mut Ctx<'_>,
    part: &Part,
    link: usize,
    item: &Queued,
    stats: &mut FlowStats,
) -> Patience {
    let to = part.after[link].peer;
    let patience = if part.mends {
        part.patience(link, ctx.now, item.expires)
    } else {
        Patience::Urgent
    };
    let item = Queued {
        patient: patience != Patience::Urgent,
        kept: part.mends,
        ..item.clone()
    };
    stats.dropped += ctx.peers.get_mut(to).timed.push(ctx.now, item);
    stats.copies += 1;
    ctx.peers.wake(to);
    patience
}

/// Notes that `seq` was sent over `link`, and how long its answer can wait. Returns until when it
/// is awaited, if it is.
fn note(
    now: Time,
    part: &mut Part,
    link: usize,
    (seq, patience): (u64, Patience),
    marks: &mut Marks,
) -> Option<Time> {
    let sent: Links = bit(link);
    let again = marks.tried & sent != 0;
    marks.twice |= marks.tried & sent;
    marks.tried |= sent;
    let due = part
        .mends
        .then(|| part.after[link].wait((seq, again), now, patience))
        .flatten();
    if due.is_some() {
        marks.awaited |= sent;
    }
    due
}

fn earliest(one: Option<Time>, other: Option<Time>) -> Option<Time> {
    one.into_iter().chain(other).min()
}

/// What frames name of an epoch.
fn low(epoch: u64) -> u16 {
    u16::try_from(epoch & 0xffff).expect("16 bits")
}
