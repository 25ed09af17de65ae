//! Tests of the helper protocol, with the test in the role of the site managers.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test selects the events that it checks"
)]

use opus_core::{
    Seed, codec,
    testing::{Net, node},
};
use serde_bytes::ByteArray;

use super::*;

const OVERLAY: OverlayId = OverlayId(7);

fn net(nodes: u32) -> Net<Help> {
    let machine = |index| {
        let rng = Seed::new(u64::from(index)).rng();
        (node(index), Help::new(node(index), rng))
    };
    Net::new((0..nodes).map(machine))
}

fn lend(net: &mut Net<Help>, at: u32, overlays_max: usize) {
    let reach = Reachability {
        public: true,
        overlays_max,
    };
    net.command(node(at), Command::Reach(reach));
}

fn helpers(net: &mut Net<Help>, at: u32, helpers: &[u32]) {
    let helpers = helpers.iter().map(|&at| Contact::bare(node(at)));
    net.command(node(at), Command::Helpers(helpers.collect()));
}

fn call(root: u32) -> HelpRequest {
    HelpRequest {
        is_dialable: false,
        overlay: OVERLAY,
        root: Contact::bare(node(root)),
        epoch: 1,
        key: ByteArray::new([1; 32]),
        members: Vec::new(),
    }
}

/// Returns the nodes that received a request, in order.
fn asked(net: &Net<Help>) -> Vec<NodeId> {
    let asked = net.events.iter().filter_map(|(_, at, event)| match event {
        Event::Asked { .. } => Some(*at),
        _ => None,
    });
    asked.collect()
}

fn answer(net: &mut Net<Help>, at: u32, refusal: Option<Refusal>) {
    let answer = Command::Answer {
        to: node(0),
        overlay: OVERLAY,
        refusal,
    };
    net.command(node(at), answer);
    net.run_for(Duration::from_secs(1));
}

#[test]
fn asks_helpers_in_order_until_one_agrees() {
    let mut net = net(4);
    for at in 1..4 {
        lend(&mut net, at, 1);
    }
    helpers(&mut net, 0, &[2, 1, 3]);
    net.command(node(0), Command::Search(Box::new(call(0))));
    net.run_for(Duration::from_secs(1));
    assert_eq!(asked(&net), [node(2)]);
    answer(&mut net, 2, Some(Refusal::Busy));
    assert_eq!(asked(&net), [node(2), node(1)]);
    answer(&mut net, 1, None);
    let (_, at, found) = net.events.last().unwrap();
    let expected = Event::Found {
        overlay: OVERLAY,
        helper: Contact::bare(node(1)),
    };
    assert_eq!((*at, found), (node(0), &expected));
}

#[test]
fn private_nodes_refuse_and_name_others() {
    let mut net = net(3);
    lend(&mut net, 2, 1);
    helpers(&mut net, 1, &[2]);
    helpers(&mut net, 0, &[1]);
    net.command(node(0), Command::Search(Box::new(call(0))));
    net.run_for(Duration::from_secs(1));
    let refused = Event::Refused {
        overlay: OVERLAY,
        helper: node(1),
        why: Refusal::Private,
    };
    assert!(net.events.iter().any(|(_, _, event)| *event == refused));
    assert_eq!(asked(&net), [node(2)]);
}

#[test]
fn skips_unresponsive_helper() {
    let mut net = net(3);
    lend(&mut net, 1, 1);
    lend(&mut net, 2, 1);
    helpers(&mut net, 0, &[1, 2]);
    net.command(node(0), Command::Search(Box::new(call(0))));
    net.run_for(Duration::from_secs(24));
    assert_eq!(asked(&net), [node(1)]);
    net.run_for(Duration::from_secs(2));
    assert_eq!(asked(&net), [node(1), node(2)]);
}

#[test]
fn public_root_needs_no_helper() {
    let mut net = net(2);
    lend(&mut net, 0, 1);
    lend(&mut net, 1, 1);
    helpers(&mut net, 0, &[1]);
    net.command(node(0), Command::Search(Box::new(call(0))));
    net.run_for(Duration::from_secs(1));
    assert_eq!(asked(&net), []);
    net.command(node(0), Command::Search(Box::new(call(1))));
    net.run_for(Duration::from_secs(1));
    assert_eq!(asked(&net), [node(1)]);
}

#[test]
fn stopped_request_ignores_the_answer() {
    let mut net = net(2);
    lend(&mut net, 1, 1);
    helpers(&mut net, 0, &[1]);
    net.command(node(0), Command::Search(Box::new(call(0))));
    net.run_for(Duration::from_secs(1));
    net.command(node(0), Command::Stop(OVERLAY));
    answer(&mut net, 1, None);
    assert_eq!(net.events.len(), 1, "{:?}", net.events);
}

#[test]
fn flood_is_penalised() {
    let mut help = Help::new(node(0), Seed::new(1).rng());
    help.handle(Time::ZERO, Input::Connected(node(1)));
    for _ in 0..=MESSAGES_BURST {
        let message = Message::Yes { overlay: OVERLAY };
        let from = node(1);
        help.handle(Time::ZERO, Input::Received { from, message });
    }
    let flood = Output::Penalise(node(1), Offence::Flood);
    assert_eq!(help.poll_output(), Some(flood));
}

#[test]
fn rejects_long_lists() {
    let contacts = |count: u32| (0..count).map(|at| Contact::bare(node(at))).collect();
    let no = |count| Message::No {
        overlay: OVERLAY,
        why: Refusal::Full,
        others: contacts(count),
    };
    let read = |message: &Message| codec::decode_wire::<Message>(&codec::encode(message));
    assert_eq!(read(&no(4)), Ok(no(4)));
    assert!(read(&no(5)).is_err());
    let mut large = call(0);
    large.members = contacts(9);
    assert!(read(&Message::Ask { call: large.into() }).is_err());
    // The largest request fits into the limits.
    let hint = || opus_core::Hint(vec![1; 128].into());
    let mut full = call(0);
    full.members = contacts(8);
    full.members.push(full.root.clone());
    for member in &mut full.members {
        member.hint = hint();
    }
    full.root = full.members.pop().unwrap();
    let full = Message::Ask { call: full.into() };
    assert_eq!(read(&full), Ok(full));
}
