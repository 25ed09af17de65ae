//! What neighbours are told of the frames that they sent.
//!
//! Acknowledgements that are not urgent wait for each other: one tells of up to 16 frames.
//! Each costs 72 bytes, 7 % of a frame of 1 KiB. Whoever sends a frame knows whether it has time to
//! wait a little longer for the answer, and says so in the frame ([`crate::header::PATIENT`]).

use std::time::Duration;

use opus_core::Time;

use super::{FrameCopy, Route};
use crate::{
    flow::{Ctx, Timer},
    header::is_patient,
    peer::{PeerIndex, Want},
};

/// An acknowledgement waits so long for others at most.
pub(super) const DELAY: Duration = Duration::from_millis(5);
/// Frames that one acknowledgement tells of.
const FRAMES_MAX: u32 = 16;
/// It names one frame and those of the 64 before it that are here.
const SPAN: u64 = 64;

/// Control frames that wait for a neighbour before answers are left out. They are sent before all
/// else, so this many wait only for a neighbour that has stopped reading.
const ANSWERS_MAX: usize = 4_096;

/// What one neighbour is still to be told.
#[derive(Debug)]
struct Owed {
    to: PeerIndex,
    /// Frames since the last acknowledgement; 0: nothing is owed.
    frames: u32,
    lowest: u64,
    highest: u64,
    due: Time,
}

/// At most one entry for each neighbour that plans name.
#[derive(Debug, Default)]
pub(super) struct Answers(Vec<Owed>);

/// What is to be done for a frame that was added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Due {
    /// Frames whose acknowledgements are to be written at once.
    pub(super) tell: [Option<u64>; 2],
    /// The rest is to be written then.
    pub(super) at: Option<Time>,
}

impl Answers {
    /// `seq` came from `to`, which can wait for the answer if it is `patient`.
    pub(super) fn add(&mut self, now: Time, to: PeerIndex, seq: u64, patient: bool) -> Due {
        let known = self.0.iter().position(|owed| owed.to == to);
        let at = known.unwrap_or_else(|| {
            self.0.push(Owed {
                to,
                frames: 0,
                lowest: seq,
                highest: seq,
                due: now,
            });
            self.0.len() - 1
        });
        let owed = &mut self.0[at];
        let mut due = Due::default();
        let (lowest, highest) = (owed.lowest.min(seq), owed.highest.max(seq));
        if owed.frames > 0 && highest - lowest > SPAN {
            // One cannot tell of both.
            due.tell[0] = Some(owed.highest);
            owed.frames = 0;
        }
        if owed.frames == 0 {
            (owed.lowest, owed.highest) = (seq, seq);
            owed.due = now + DELAY;
            due.at = Some(owed.due);
        } else {
            (owed.lowest, owed.highest) = (lowest, highest);
        }
        owed.frames += 1;
        if !patient || owed.frames >= FRAMES_MAX {
            owed.frames = 0;
            due.tell[1] = Some(owed.highest);
            due.at = None;
        }
        due
    }

    /// Takes an acknowledgement that has waited long enough.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<(PeerIndex, u64)> {
        let is_due = |owed: &&mut Owed| owed.frames > 0 && owed.due <= now;
        let owed = self.0.iter_mut().find(is_due)?;
        owed.frames = 0;
        Some((owed.to, owed.highest))
    }

    /// When the next one has.
    pub(super) fn next(&self) -> Option<Time> {
        let waiting = self.0.iter().filter(|owed| owed.frames > 0);
        waiting.map(|owed| owed.due).min()
    }

    /// Forgets a neighbour that no plan names.
    pub(super) fn forget(&mut self, to: PeerIndex) {
        self.0.retain(|owed| owed.to != to);
    }
}

impl Route {
    /// Acknowledges a copy, at once or with others, if whoever sent it awaits that.
    pub(crate) fn acknowledge(&mut self, ctx: &mut Ctx<'_>, copy: &FrameCopy<'_>) {
        let is_awaited = |&from: &PeerIndex| self.is_awaited_by(from) && !self.is_left_out(copy);
        let Some(from) = copy.from.filter(is_awaited) else {
            return;
        };
        let patient = is_patient(&copy.item.frame);
        let due = self.answers.add(ctx.now, from, copy.seq, patient);
        for seq in due.tell.into_iter().flatten() {
            self.answer(ctx, from, Want::Ack(self.name.at, seq));
        }
        if let Some(at) = due.at {
            ctx.timers.set_earliest(Timer::Answer(self.name.at), at);
        }
    }

    /// Some acknowledgements have waited long enough for others.
    pub(crate) fn on_answers_due(&mut self, ctx: &mut Ctx<'_>) {
        while let Some((to, seq)) = self.answers.pop_due(ctx.now) {
            self.answer(ctx, to, Want::Ack(self.name.at, seq));
        }
        if let Some(at) = self.answers.next() {
            ctx.timers.set(Timer::Answer(self.name.at), at);
        }
    }

    /// Asks `peer` for what was lost on its way from there, if it can send again.
    pub(crate) fn ask_for_lost(&self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        if self.is_awaited_by(peer)
            && let Some((highest, lost)) = ctx.peers.get_mut(peer).take_holes()
        {
            self.answer(ctx, peer, Want::Nack(self.name.at, highest, lost));
        }
    }

    /// Answers a neighbour that awaits it. Acknowledgements that follow each other are one if the
    /// last can tell all.
    pub(super) fn answer(&self, ctx: &mut Ctx<'_>, to: PeerIndex, want: Want) {
        if !self.is_awaited_by(to) {
            return;
        }
        let peer = ctx.peers.get_mut(to);
        if let (Some(Want::Ack(last, before)), Want::Ack(at, seq)) = (peer.control.back_mut(), want)
            && *last == at
            && *before >> 6 == seq >> 6
        {
            *before = seq.max(*before);
            return;
        }
        if peer.control.len() < ANSWERS_MAX {
            ctx.want(to, want);
        }
    }

    pub(super) fn is_awaited_by(&self, peer: PeerIndex) -> bool {
        let mut before = self.parts.iter().flat_map(|part| &part.before);
        before.any(|&before| before == (peer, true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000;

    #[test]
    fn one_acknowledgement_tells_of_16_frames_or_of_5_ms() {
        let mut answers = Answers::default();
        let told = (1..=32).map(|seq| answers.add(Time(0), 7, seq, true).tell);
        let told: Vec<u64> = told.flatten().flatten().collect();
        assert_eq!(told, [16, 32]);
        assert_eq!(answers.next(), None);
        let due = answers.add(Time(10 * MS), 7, 40, true);
        assert_eq!((due.tell, due.at), ([None; 2], Some(Time(15 * MS))));
        assert_eq!(answers.add(Time(12 * MS), 7, 39, true).at, None);
        assert_eq!(answers.pop_due(Time(14 * MS)), None);
        assert_eq!(answers.pop_due(Time(15 * MS)), Some((7, 40)));
        assert_eq!(answers.pop_due(Time(15 * MS)), None);
    }

    #[test]
    fn an_urgent_frame_is_told_at_once_with_all_before_it() {
        let mut answers = Answers::default();
        answers.add(Time(0), 7, 5, true);
        assert_eq!(answers.add(Time(0), 8, 6, false).tell, [None, Some(6)]);
        assert_eq!(answers.add(Time(0), 7, 4, false).tell, [None, Some(5)]);
        assert_eq!(answers.next(), None);
    }

    #[test]
    fn frames_too_far_apart_for_one_are_told_by_two() {
        let mut answers = Answers::default();
        answers.add(Time(0), 7, 5, true);
        assert_eq!(answers.add(Time(0), 7, 69, true).tell, [None; 2]);
        assert_eq!(answers.add(Time(0), 7, 70, true).tell, [Some(69), None]);
        assert_eq!(answers.add(Time(0), 7, 1, false).tell, [Some(70), Some(1)]);
    }
}
