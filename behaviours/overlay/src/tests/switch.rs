//! Tests of the parent switch protocol on a single machine: node 1, with parent 0 and child 2.

use std::time::Duration;

use opus_core::{
    Input, NodeId, Output, Seed, Time,
    testing::{feed, fire_until, messages},
};

use super::{OVERLAY, contact, id, machine};
use crate::{
    Command, Event, FlowProgress, Message, Overlay,
    wire::{
        Body, Down, Gossip, GossipEntry, Heartbeat, Hop, Leave, LeaveReason, OfferKind,
        ParentOffer, Pressure, Purpose, Reason, SwitchClaim, SwitchDecision, SwitchReply,
        TreePosition,
    },
};

const NOW: Time = Time::from_secs(1);

struct Bench {
    machine: Overlay,
    now: Time,
}

impl Bench {
    fn new() -> Self {
        let mut bench = Self {
            machine: machine(Seed::new(1), 1, 0),
            now: NOW,
        };
        bench.feed(Input::Command(super::join_tree()));
        for peer in 0..10 {
            bench.feed(Input::Connected(id(peer)));
        }
        bench.measured(0, 10_000);
        bench.from(
            0,
            verdict(1, 1, SwitchDecision::Accept(Box::new(down(0, &[])))),
        );
        bench.from(2, offer(OfferKind::Orphan, true));
        let status = bench.machine.status(OVERLAY).unwrap();
        assert_eq!(status.parent, Some(id(0)));
        assert_eq!(status.children.len(), 1);
        bench
    }

    fn feed(&mut self, input: Input<Command, Message>) -> Vec<Output<Message, Event>> {
        feed(&mut self.machine, self.now, input)
    }

    fn measured(&mut self, peer: usize, rtt_us: u32) {
        self.feed(Input::Command(Command::Measured {
            peer: id(peer),
            rtt_us: Some(rtt_us),
            floor_us: rtt_us,
            coordinate: None,
        }));
    }

    /// Advances time, and returns the peers that were asked for their tree position.
    fn wait(&mut self, until: Time) -> Vec<NodeId> {
        let mut asked = Vec::new();
        for (to, message) in messages(fire_until(&mut self.machine, until)) {
            if matches!(message.body, Body::Gossip(it) if it.purpose == Purpose::Ask) {
                asked.push(to);
            }
        }
        asked
    }

    /// Delivers a message from `peer`, and returns the messages sent in response.
    fn from(&mut self, peer: usize, body: Body) -> Vec<(NodeId, Body)> {
        let received = Input::Received {
            from: id(peer),
            message: super::enveloped(body),
        };
        let sent = messages(self.feed(received));
        sent.map(|(to, message)| (to, message.body)).collect()
    }

    /// Makes node 1 offer itself to node 5, which is nearer than the root.
    fn begin_move(&mut self) {
        self.measured(5, 1_000);
        let sent = self.from(5, gossip(5_000, &[0]));
        let offered = |(to, body): &(NodeId, Body)| *to == id(5) && matches!(body, Body::Offer(_));
        assert!(sent.iter().any(offered), "{sent:?}");
    }

    fn children(&self) -> Vec<NodeId> {
        let status = self.machine.status(OVERLAY).unwrap();
        status.children.iter().map(|&(child, _)| child).collect()
    }

    fn parent(&self) -> Option<NodeId> {
        self.machine.status(OVERLAY)?.parent
    }
}

pub(super) fn down(delay_us: u32, path: &[usize]) -> Down {
    let hop = |&index: &usize| Hop {
        contact: contact(index),
        delay_us: 0,
        version: 0,
        cost_us: None,
    };
    Down {
        alpha_milli: 1_500,
        delay_us,
        version: 1,
        rooted: true,
        pressure: Pressure::None,
        members: 10,
        path_serial: 1,
        path: Some(path.iter().map(hop).collect()),
        landmarks_serial: 0,
        landmarks: None,
        price: None,
        edge_us: None,
        rate: None,
        evicts: false,
    }
}

fn offer(kind: OfferKind, leaf: bool) -> Body {
    Body::Offer(Box::new(parent_offer(kind, leaf)))
}

pub(super) fn parent_offer(kind: OfferKind, leaf: bool) -> ParentOffer {
    ParentOffer {
        starved: None,
        serial: 7,
        kind,
        leaf,
        rtt_us: Some(2_000),
        slack_us: 500,
        seen_us: 10_000,
        hint: contact(2).hint,
        position: None,
        lends: false,
        cap: None,
        full: false,
        moving: false,
        urgent: false,
        failed: None,
        stranded: None,
        missed: None,
    }
}

fn claim(of: usize) -> Body {
    Body::Claim(SwitchClaim {
        of: id(of),
        serial: 3,
        slack_us: 100,
        seen_us: 10_000,
    })
}

fn verdict(of: usize, serial: u32, answer: SwitchDecision) -> Body {
    Body::Verdict(Box::new(SwitchReply {
        of: id(of),
        serial,
        answer,
    }))
}

pub(super) fn gossip(delay_us: u32, path: &[usize]) -> Body {
    Body::Gossip(Box::new(Gossip {
        purpose: Purpose::Answer,
        rtt_us: None,
        me: TreePosition {
            progress: None,
            hint: contact(5).hint,
            position: None,
            bearings: None,
            direct_us: Some(delay_us),
            delay_us,
            rooted: true,
            slots: 3,
            version: 1,
            path: path.iter().map(|&index| id(index).folded()).collect(),
            price: None,
            cap: None,
            leaf: false,
        },
        entries: Vec::new(),
    }))
}

/// The receiver and the reason of the first refusal in `sent`.
fn refusal(sent: &[(NodeId, Body)]) -> Option<(NodeId, Reason)> {
    sent.iter().find_map(|(to, body)| {
        let Body::Verdict(verdict) = body else {
            return None;
        };
        let SwitchDecision::Refuse { reason, .. } = verdict.answer else {
            return None;
        };
        Some((*to, reason))
    })
}

#[test]
fn forwards_claim_up_and_its_reply_down() {
    let mut bench = Bench::new();
    let sent = bench.from(2, claim(9));
    let [(to, Body::Claim(passed))] = sent.as_slice() else {
        panic!("{sent:?}");
    };
    assert_eq!((*to, passed.of, passed.seen_us), (id(0), id(9), 0));
    let clear = verdict(9, 3, SwitchDecision::Clear);
    assert_eq!(bench.from(7, clear.clone()), [], "not from the parent");
    assert_eq!(bench.from(0, clear.clone()), [(id(2), clear.clone())]);
    assert_eq!(bench.from(0, clear), [], "only once");
}

#[test]
fn refuses_claim_as_busy_during_own_switch() {
    let mut bench = Bench::new();
    bench.begin_move();
    let sent = bench.from(2, claim(9));
    assert_eq!(refusal(&sent), Some((id(2), Reason::Busy)));
}

#[test]
fn refuses_claim_of_self_or_ancestor_as_loop() {
    let mut bench = Bench::new();
    for of in [1, 0] {
        let sent = bench.from(2, claim(of));
        assert_eq!(refusal(&sent), Some((id(2), Reason::Loop)));
    }
}

#[test]
fn refuses_claim_from_non_child() {
    let mut bench = Bench::new();
    let refused = refusal(&bench.from(6, claim(9)));
    assert_eq!(refused, Some((id(6), Reason::NotMember)));
}

#[test]
fn refuses_stale_claim_and_sends_current_delay() {
    let mut bench = Bench::new();
    let mut stale = claim(9);
    if let Body::Claim(claim) = &mut stale {
        claim.seen_us = 12_000;
    }
    let sent = bench.from(2, stale);
    assert_eq!(refusal(&sent), Some((id(2), Reason::Stale)));
    let is_heartbeat = |(to, body): &(NodeId, Body)| *to == id(2) && matches!(body, Body::Beat(_));
    assert!(sent.iter().any(is_heartbeat));
}

#[test]
fn member_that_misses_frames_attracts_only_those_that_are_no_better_off() {
    let rows = [
        (Some(0), Some((id(6), Reason::NoRoot))),
        (Some(25), None),
        (None, None),
    ];
    for (missed, expected) in rows {
        let mut bench = Bench::new();
        // The node misses 30 % of the frames.
        for step in 0..3 {
            let progress = FlowProgress {
                flow: 1,
                top: 10 * step,
                in_time: Some(7 * step),
                bytes: 7_000 * step,
            };
            let report = Command::Progress {
                overlay: OVERLAY,
                progress,
                deadline: Some(Duration::from_secs(2)),
            };
            bench.now = NOW + Duration::from_millis(500 * step);
            bench.feed(Input::Command(report));
        }

        let offer = ParentOffer {
            missed,
            ..parent_offer(OfferKind::Cheaper, true)
        };
        let sent = bench.from(6, Body::Offer(Box::new(offer)));
        assert_eq!(refusal(&sent), expected, "{missed:?}");
    }
}

#[test]
fn accepts_branch_only_after_the_root_clears_it() {
    let mut bench = Bench::new();
    let sent = bench.from(6, offer(OfferKind::Cheaper, false));
    assert!(matches!(sent.as_slice(), [(_, Body::Claim(_))]), "{sent:?}");
    assert_eq!(bench.children(), [id(2)]);
    let sent = bench.from(0, verdict(6, 7, SwitchDecision::Clear));
    let accepted = |(to, body): &(NodeId, Body)| {
        let Body::Verdict(verdict) = body else {
            return false;
        };
        *to == id(6) && matches!(verdict.answer, SwitchDecision::Accept(_))
    };
    assert!(sent.iter().any(accepted));
    assert_eq!(bench.children(), [id(2), id(6)]);
}

#[test]
fn refused_claim_frees_slot_and_forwards_reason() {
    let mut bench = Bench::new();
    bench.from(6, offer(OfferKind::Cheaper, false));
    let busy = SwitchDecision::Refuse {
        reason: Reason::Busy,
        hints: Vec::new(),
        standing: None,
    };
    let sent = bench.from(0, verdict(6, 7, busy));
    assert_eq!(refusal(&sent), Some((id(6), Reason::Busy)));
    assert_eq!(bench.children(), [id(2)]);
}

#[test]
fn accepted_switch_notifies_old_parent_and_children() {
    let mut bench = Bench::new();
    bench.begin_move();
    let accept = SwitchDecision::Accept(Box::new(down(5_000, &[0])));
    let sent = bench.from(5, verdict(1, 2, accept));
    assert_eq!(bench.parent(), Some(id(5)));
    let leave = Leave {
        why: LeaveReason::Moved,
        to: None,
    };
    assert!(sent.contains(&(id(0), Body::Leave(leave))));
    let path = sent.iter().find_map(|(to, body)| {
        let Body::Beat(beat) = body else {
            return None;
        };
        match &**beat {
            Heartbeat::Down(down) if *to == id(2) => down.path.as_ref().map(Vec::len),
            Heartbeat::Down(_) | Heartbeat::Up(_) => None,
        }
    });
    assert_eq!(path, Some(2));
}

#[test]
fn declines_unexpected_acceptance() {
    let mut bench = Bench::new();
    let accept = SwitchDecision::Accept(Box::new(down(5_000, &[0])));
    let sent = bench.from(5, verdict(1, 99, accept));
    assert!(matches!(sent.as_slice(), [(_, Body::Leave(_))]));
    assert_eq!(bench.parent(), Some(id(0)));
}

#[test]
fn leaves_parent_when_path_contains_self() {
    let mut bench = Bench::new();
    let looped = down(20_000, &[2, 1, 0]);
    bench.from(0, Body::Beat(Box::new(Heartbeat::Down(looped))));
    assert_eq!(bench.parent(), None);
}

#[test]
fn leaves_parent_that_denies_the_edge() {
    let mut bench = Bench::new();
    let leave = Leave {
        why: LeaveReason::NoEdge,
        to: None,
    };
    bench.from(0, Body::Leave(leave));
    assert_eq!(bench.parent(), None);
}

#[test]
fn skips_unresponsive_candidate() {
    let mut bench = Bench::new();
    let entry = |index: usize| GossipEntry {
        contact: contact(index),
        rtt_us: None,
        direct_us: Some(8_000),
        position: None,
        bearings: None,
        price: None,
    };
    bench.measured(5, 1_000);
    bench.measured(6, 2_000);
    let Body::Gossip(mut gossip) = gossip(10_000, &[0]) else {
        panic!("expected gossip");
    };
    gossip.entries = vec![entry(5), entry(6)];
    bench.from(9, Body::Gossip(gossip));
    let first = bench.wait(Time::from_secs(2));
    assert!(!first.is_empty() && first.iter().all(|&asked| asked == id(5)));
    let then = bench.wait(Time::from_secs(5));
    assert!(then.contains(&id(6)), "{then:?}");
}
