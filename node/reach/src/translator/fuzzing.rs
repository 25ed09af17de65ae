//! The fuzz target: any frames, between any calls of the node.

use core::net::Ipv4Addr;
use std::time::Duration;

use opus_core::Time;

use super::{DeviceEvent, FlowId, HELD_MAX, Rejection, SENDING_MAX, Translator, flows::FLOWS_MAX};
use crate::packet::{Packet, Protocol};

pub(super) const OWN: Ipv4Addr = Ipv4Addr::new(10, 119, 7, 7);
pub(super) const MIRROR: Ipv4Addr = Ipv4Addr::new(10, 119, 0, 1);
pub(super) const PEER: Ipv4Addr = Ipv4Addr::new(10, 119, 9, 9);
/// The local port of each socket that the node connects.
pub(super) const SOCKET_PORT: u16 = 40_000;

/// Runs steps of a call, a length and a frame. Panics if the translator breaks a promise.
/// Returns whether any frame had an effect.
pub fn fuzz(mut input: &[u8]) -> bool {
    let mut translator = Translator::new(OWN, MIRROR);
    let (mut now, mut last, mut is_valid) = (Time::ZERO, None, false);
    while let [call, length, rest @ ..] = input {
        let (frame, later) = rest.split_at(rest.len().min((*length).into()));
        input = later;

        let mut copy = frame.to_vec();
        let event = translator.on_frame(now, &mut copy);
        is_valid |= event.is_some();
        match event {
            Some(DeviceEvent::Reflect(frame)) => check_frame(frame),
            Some(DeviceEvent::Connect { flow, .. } | DeviceEvent::Datagrams { flow, .. }) => {
                last = Some(flow);
            }
            Some(DeviceEvent::Echo(echo)) => translator.answer(&echo, call % 2 == 0),
            None => {}
        }
        now = now + Duration::from_secs((call / 16).into());
        last = apply(&mut translator, now, *call % 16, last, frame).or(last);

        std::iter::from_fn(|| translator.poll_frame()).for_each(|frame| check_frame(&frame));
        while let Some(flow) = translator.poll_ended() {
            assert!(translator.flows.get(flow).is_none());
        }
        let flows = &translator.flows;
        assert!(flows.all().len() <= FLOWS_MAX && flows.held() <= HELD_MAX);
        assert!(flows.sending().len() <= SENDING_MAX);
    }
    is_valid
}

/// Returns the flow that the call has begun.
fn apply(
    translator: &mut Translator,
    now: Time,
    call: u8,
    last: Option<FlowId>,
    payload: &[u8],
) -> Option<FlowId> {
    match call {
        1 => translator.pair(last?, SOCKET_PORT),
        2 => translator.reject(last?, Rejection::Refused),
        3 => translator.reject(last?, Rejection::Unreachable),
        4 => translator.release(now, last?),
        5 => translator.deliver(now, last?, payload),
        6 => translator.expire(now),
        7 => return translator.open(now, Protocol::Tcp, PEER, 22),
        8 => return translator.open(now, Protocol::Udp, PEER, 53),
        9 => return translator.probe(now, PEER, 22),
        _ => {}
    }
    None
}

/// The kernel must never forward what the node writes.
fn check_frame(frame: &[u8]) {
    assert_eq!(Packet::read(frame).map(|packet| packet.to), Some(OWN));
}
