//! Validation of decoded messages: numbers are clamped, and lists over their limit are refused.

use opus_core::{Contact, Hint, Malformed, Wire};
use opus_model::{Position, bearings::LANDMARKS_MAX};

use super::{
    ALPHA_MILLI, Body, COVERED_MAX, DELAY_US_MAX, Down, ENTRIES_MAX, Gossip, HINTS_MAX,
    HOPS_FLIPPED_MAX, HOPS_MAX, Heartbeat, Message, RTT_US_MAX, Reversal, SLACK_US_MAX,
    SwitchDecision, SwitchReply, TreePosition, UNBOUNDED, Up,
};
use crate::price::{COST_US_MAX, Price};

impl Wire for Message {
    fn check(&mut self) -> Result<(), Malformed> {
        match &mut self.body {
            Body::Gossip(gossip) => gossip.check(),
            Body::Offer(offer) => {
                clamp_rtt(&mut offer.rtt_us);
                clamp_slack(&mut offer.slack_us);
                clamp_delay(&mut offer.seen_us);
                clamp_position(&mut offer.position);
                offer.stranded = offer.stranded.map(|members| members.clamp(1, COVERED_MAX));
                check_hint(&offer.hint)
            }
            Body::Claim(claim) => {
                clamp_slack(&mut claim.slack_us);
                clamp_delay(&mut claim.seen_us);
                Ok(())
            }
            Body::Verdict(reply) => reply.check(),
            Body::Flip(reversal) => reversal.check(),
            Body::Beat(heartbeat) => match &mut **heartbeat {
                Heartbeat::Down(down) => down.check(),
                Heartbeat::Up(up) => {
                    up.clamp();
                    Ok(())
                }
            },
            Body::Leave(leave) => leave.to.as_ref().map_or(Ok(()), Contact::check),
            Body::Mesh(mesh) => mesh.check(),
        }
    }
}

impl Reversal {
    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Climb(climb) => {
                clamp_delay(&mut climb.delay_us);
                clamp_delay(&mut climb.best_us);
                Ok(())
            }
            Self::Fall(_) => Ok(()),
            Self::Turn(turn) => {
                clamp_delay(&mut turn.delay_us);
                at_most(turn.chain.len(), HOPS_FLIPPED_MAX, "chain too long")
            }
        }
    }
}

impl Gossip {
    fn check(&mut self) -> Result<(), Malformed> {
        at_most(self.entries.len(), ENTRIES_MAX, "too many view entries")?;
        for entry in &mut self.entries {
            clamp_rtt(&mut entry.rtt_us);
            clamp_direct(&mut entry.direct_us);
            clamp_position(&mut entry.position);
            entry.price = entry.price.map(|price| price.clamped().relayed());
            entry.contact.check()?;
        }
        clamp_rtt(&mut self.rtt_us);
        self.me.check()
    }
}

impl TreePosition {
    fn check(&mut self) -> Result<(), Malformed> {
        clamp_position(&mut self.position);
        clamp_direct(&mut self.direct_us);
        clamp_delay(&mut self.delay_us);
        self.price = self.price.map(Price::clamped);
        at_most(self.path.len(), HOPS_MAX, "path too long")?;
        check_hint(&self.hint)
    }
}

impl SwitchReply {
    fn check(&mut self) -> Result<(), Malformed> {
        match &mut self.answer {
            SwitchDecision::Accept(down) => down.check(),
            SwitchDecision::Clear => Ok(()),
            SwitchDecision::Refuse {
                hints, standing, ..
            } => {
                at_most(hints.len(), HINTS_MAX, "too many hints")?;
                for hint in hints {
                    hint.check()?;
                }
                standing
                    .as_mut()
                    .map_or(Ok(()), |standing| standing.check())
            }
        }
    }
}

impl Down {
    fn check(&mut self) -> Result<(), Malformed> {
        if self.alpha_milli != UNBOUNDED {
            self.alpha_milli = self
                .alpha_milli
                .clamp(*ALPHA_MILLI.start(), *ALPHA_MILLI.end());
        }
        self.members = self.members.min(COVERED_MAX);
        clamp_delay(&mut self.delay_us);
        self.price = self.price.map(Price::clamped);
        clamp_cost(&mut self.edge_us);
        let landmarks = self.landmarks.as_deref_mut().unwrap_or_default();
        at_most(landmarks.len(), LANDMARKS_MAX, "too many landmarks")?;
        for landmark in landmarks {
            landmark.check()?;
        }
        let Some(path) = &mut self.path else {
            return Ok(());
        };
        at_most(path.len(), HOPS_MAX, "path too long")?;
        for hop in path {
            clamp_delay(&mut hop.delay_us);
            clamp_cost(&mut hop.cost_us);
            hop.contact.check()?;
        }
        Ok(())
    }
}

impl Up {
    fn clamp(&mut self) {
        clamp_slack(&mut self.slack_us);
        clamp_direct(&mut self.direct_us);
        self.rtt_us = self.rtt_us.min(RTT_US_MAX);
        clamp_cost(&mut self.next_best_us);
        clamp_position(&mut self.position);
        self.sums.clamp();
    }
}

fn at_most(len: usize, max: usize, what: &'static str) -> Result<(), Malformed> {
    if len > max {
        return Err(Malformed::Invalid(what));
    }
    Ok(())
}

fn check_hint(hint: &Hint) -> Result<(), Malformed> {
    at_most(
        hint.0.len(),
        Hint::BYTES_MAX,
        "address hint longer than 128 bytes",
    )
}

fn clamp_rtt(rtt_us: &mut Option<u32>) {
    *rtt_us = rtt_us.map(|rtt| rtt.clamp(1, RTT_US_MAX));
}

/// Clamps the direct delay to the root. Zero is valid, because the root itself reports it.
fn clamp_direct(direct_us: &mut Option<u32>) {
    *direct_us = direct_us.map(|direct| direct.min(RTT_US_MAX));
}

fn clamp_cost(cost_us: &mut Option<u32>) {
    *cost_us = cost_us.map(|us| us.clamp(1, COST_US_MAX));
}

fn clamp_delay(delay_us: &mut u32) {
    *delay_us = (*delay_us).min(DELAY_US_MAX);
}

fn clamp_slack(slack_us: &mut i64) {
    *slack_us = (*slack_us).clamp(-SLACK_US_MAX, SLACK_US_MAX);
}

fn clamp_position(position: &mut Option<Position>) {
    *position = position.map(Position::clamped);
}
