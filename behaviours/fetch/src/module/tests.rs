//! Tests of downloads with honest, faulty and malicious peers.

use std::time::Duration;

use bytes::Bytes;
use opus_core::{
    Input, Machine as _, NodeId, Offence, Output, Seed, Time, codec,
    testing::{Net, contract, drain, messages, node, test_seed},
};
use proptest::prelude::*;

use super::{Command, Config, Event, Fetch, ITEM_BYTES_MAX, Message};
use crate::{Digest, PART_BYTES};

const SECOND: Duration = Duration::from_secs(1);

fn item(bytes: usize) -> Bytes {
    let byte = |at: usize| u8::try_from(at * at % 251).unwrap();
    (0..bytes).map(byte).collect()
}

fn machine(index: u64, config: Config) -> Fetch {
    Fetch::new(config, Seed::new(test_seed(index)).rng())
}

fn net(nodes: u32) -> Net<Fetch> {
    let one = |index: u32| (node(index), machine(index.into(), Config::default()));
    Net::new((0..nodes).map(one))
}

/// The `Got` and `Missing` events of node `at`, with their times in seconds.
fn answers(net: &Net<Fetch>, at: u32) -> Vec<(f64, Event)> {
    let answers = net.events.iter().filter(|(_, who, event)| {
        *who == node(at) && matches!(event, Event::Got(..) | Event::Missing(_))
    });
    let answers = answers.map(|(when, _, event)| (when.as_micros() as f64 / 1e6, event.clone()));
    answers.collect()
}

#[test]
fn fetches_and_passes_on_items_of_any_size() {
    for bytes in [1, PART_BYTES, PART_BYTES + 1, ITEM_BYTES_MAX] {
        let (item, mut net) = (item(bytes), net(3));
        let digest = Digest::of(&item);
        net.connect(node(0), node(1));
        net.command(node(0), Command::Hold(item.clone()));
        net.command(node(1), Command::Want(digest));
        net.run_for(3 * SECOND);
        assert_eq!(answers(&net, 1).len(), 1);
        assert_eq!(answers(&net, 1)[0].1, Event::Got(digest, item.clone()));
        net.crash(node(0));
        net.connect(node(1), node(2));
        net.command(node(2), Command::Want(digest));
        net.run_for(3 * SECOND);
        assert_eq!(answers(&net, 2)[0].1, Event::Got(digest, item));
        assert_eq!(net.penalties, []);
    }
}

#[test]
fn serves_only_local_items_when_passing_on_is_off() {
    let (item, mut net) = (item(PART_BYTES + 5), net(3));
    let digest = Digest::of(&item);
    for at in [0, 1] {
        net.command(node(at), Command::PassOn(false));
    }
    net.connect(node(0), node(1));
    net.command(node(0), Command::Hold(item.clone()));
    net.command(node(1), Command::Want(digest));
    net.run_for(3 * SECOND);
    assert_eq!(answers(&net, 1)[0].1, Event::Got(digest, item));
    let last_part = Event::Served {
        digest,
        to: node(1),
        bytes: 5,
        is_given: true,
    };
    assert!(net.events.iter().any(|(_, _, event)| *event == last_part));
    net.crash(node(0));
    net.connect(node(1), node(2));
    net.command(node(2), Command::Want(digest));
    net.run_for(30 * SECOND);
    assert_eq!(answers(&net, 2)[0].1, Event::Missing(digest));
}

#[test]
fn dials_and_queries_peers_from_the_directory() {
    let (item, mut net) = (item(99_999), net(4));
    let digest = Digest::of(&item);
    net.connect(node(0), node(1));
    net.command(node(3), Command::Hold(item.clone()));
    net.command(node(0), Command::Want(digest));
    assert!(
        net.events
            .contains(&(Time::ZERO, node(3), Event::Publish(digest)))
    );
    assert!(
        net.events
            .contains(&(Time::ZERO, node(0), Event::Seek(digest)))
    );
    // Node 2 does not have the item, and node 9 does not exist.
    let named = vec![node(2), node(9), node(3)];
    net.command(node(0), Command::Found(digest, named));
    net.run_for(3 * SECOND);
    assert_eq!(answers(&net, 0)[0].1, Event::Got(digest, item));
}

#[test]
fn unavailable_item_times_out_and_can_be_retried() {
    let mut net = net(2);
    net.connect_all();
    let digest = Digest([7; 32]);
    net.command(node(0), Command::Want(digest));
    net.command(node(0), Command::Want(digest));
    net.run_for(30 * SECOND);
    let missing = answers(&net, 0);
    assert_eq!(missing.len(), 1, "{missing:?}");
    assert_eq!(missing[0].1, Event::Missing(digest));
    net.command(node(0), Command::Want(digest));
    net.run_for(30 * SECOND);
    assert_eq!(answers(&net, 0).len(), 2);
}

#[test]
fn repeats_requests_after_message_loss() {
    let (item, mut net) = (item(300_000), net(2));
    let mut count = 0;
    net.set_fault(move |_, _, _, message: &Message| {
        count += 1;
        let lost = !matches!(message, Message::Who(_) | Message::Has(..)) && count % 3 == 0;
        if lost {
            opus_core::testing::LinkFault::Lose
        } else {
            opus_core::testing::LinkFault::Duplicate
        }
    });
    let digest = Digest::of(&item);
    net.connect_all();
    net.command(node(0), Command::Hold(item.clone()));
    net.command(node(1), Command::Want(digest));
    net.run_for(60 * SECOND);
    assert_eq!(answers(&net, 1)[0].1, Event::Got(digest, item));
}

/// A node that is fetching an item, which peers 1 and 2 have offered.
fn with_two_sources(item: &Bytes) -> (Fetch, Digest) {
    let (mut fetch, digest) = (machine(1, Config::default()), Digest::of(item));
    for peer in [1, 2] {
        fetch.handle(Time::ZERO, Input::Connected(node(peer)));
    }
    fetch.handle(Time::ZERO, Input::Command(Command::Want(digest)));
    for peer in [1, 2] {
        let bytes = u32::try_from(item.len()).unwrap();
        receive(&mut fetch, peer, Message::Has(digest, bytes));
    }
    (fetch, digest)
}

fn receive(fetch: &mut Fetch, from: u32, message: Message) {
    let from = node(from);
    fetch.handle(Time::ZERO, Input::Received { from, message });
}

/// Drains the outputs, and returns the receivers of part requests.
fn requested_from(fetch: &mut Fetch) -> Vec<NodeId> {
    let requests = messages(drain(fetch)).filter(|(_, it)| matches!(it, Message::Get(..)));
    requests.map(|(to, _)| to).collect()
}

#[test]
fn penalises_forged_item_and_tries_next_source() {
    let item = item(100);
    let (mut fetch, digest) = with_two_sources(&item);
    assert_eq!(requested_from(&mut fetch), [node(1)]);
    let false_part = Message::Part(digest, 0, Bytes::from(vec![0; 100]));
    receive(&mut fetch, 1, false_part);
    let emitted = drain(&mut fetch);
    assert!(emitted.contains(&Output::Penalise(node(1), Offence::Forged)));
    receive(&mut fetch, 2, Message::Part(digest, 0, item.clone()));
    let emitted = drain(&mut fetch);
    assert!(emitted.contains(&Output::Event(Event::Got(digest, item))));
    assert!(
        emitted.contains(&Output::Release(node(1))) && emitted.contains(&Output::Release(node(2)))
    );
}

#[test]
fn replaces_disconnected_or_silent_source() {
    let (mut fetch, _) = with_two_sources(&item(100));
    assert_eq!(requested_from(&mut fetch), [node(1)]);
    fetch.handle(Time::ZERO, Input::Disconnected(node(1)));
    assert_eq!(requested_from(&mut fetch), [node(2)]);

    let (mut fetch, _) = with_two_sources(&item(100));
    let mut asked = Vec::new();
    for second in 0..6 {
        fetch.handle_timeout(Time::from_secs(second));
        asked.extend(requested_from(&mut fetch));
    }
    assert_eq!(asked.first(), Some(&node(1)));
    assert_eq!(asked.last(), Some(&node(2)));
}

#[test]
fn ignores_parts_with_wrong_length_or_sender() {
    let item = item(PART_BYTES + 10);
    let (mut fetch, digest) = with_two_sources(&item);
    let (first, last) = (item.slice(..PART_BYTES), item.slice(PART_BYTES..));
    for (from, at, part) in [
        (1, 0, &last),
        (1, 1, &first),
        (1, 2, &last),
        (2, 0, &first),
        (3, 1, &last),
        (1, 0, &first),
    ] {
        receive(&mut fetch, from, Message::Part(digest, at, part.clone()));
        assert_eq!(fetch.size(&digest), None);
    }
    receive(&mut fetch, 1, Message::Part(digest, 1, last));
    assert_eq!(fetch.size(&digest), Some(item.len()));
}

#[test]
fn full_store_evicts_least_recently_used_item() {
    let config = Config {
        items_max: 2,
        ..Config::default()
    };
    let mut fetch = machine(1, config);
    let items = [item(1), item(2), item(3)];
    let digests = items.each_ref().map(|item| Digest::of(item));
    for (second, of) in [(1, 0), (2, 1), (3, 0), (4, 2)] {
        let now = Time::from_secs(second);
        fetch.handle(now, Input::Command(Command::Hold(items[of].clone())));
    }
    assert!(drain(&mut fetch).contains(&Output::Event(Event::Dropped(digests[1]))));
    assert_eq!(fetch.held().count(), 2);
    let too_large = Bytes::from(vec![1; ITEM_BYTES_MAX + 1]);
    fetch.handle(Time::MAX, Input::Command(Command::Hold(too_large)));
    assert_eq!(fetch.held().count(), 2);
}

#[test]
fn limits_and_penalises_request_flood() {
    let item = item(PART_BYTES);
    let digest = Digest::of(&item);
    let mut fetch = machine(1, Config::default());
    fetch.handle(Time::ZERO, Input::Connected(node(1)));
    fetch.handle(Time::ZERO, Input::Command(Command::Hold(item)));
    for _ in 0..10_000 {
        receive(&mut fetch, 1, Message::Get(digest, 0));
    }
    let emitted = drain(&mut fetch);
    assert!(emitted.contains(&Output::Penalise(node(1), Offence::Flood)));
    let sent = emitted
        .iter()
        .filter(|it| matches!(it, Output::Send { .. }));
    assert_eq!(sent.count(), 64);
}

#[test]
fn the_machine_keeps_its_contract() {
    let item = item(50_000);
    let digest = Digest::of(&item);
    let command = |at, command| (Time::from_secs(at), Input::Command(command));
    let receive = |at, message| {
        let from = node(1);
        (Time::from_secs(at), Input::Received { from, message })
    };
    let inputs = [
        (Time::ZERO, Input::Connected(node(1))),
        command(1, Command::Want(digest)),
        command(1, Command::Found(digest, vec![node(1), node(2)])),
        receive(2, Message::Has(digest, 50_000)),
        receive(3, Message::Part(digest, 0, item.slice(..PART_BYTES))),
        command(40, Command::Hold(item)),
        receive(41, Message::Who(digest)),
        receive(900, Message::Get(digest, 3)),
    ];
    let make = || machine(1, Config::default());
    let log = contract::check::<Fetch, _>(make, &inputs);
    assert!(log.iter().any(|line| line.contains("Part")), "{log:?}");
}

proptest! {
    #[test]
    fn messages_round_trip(
        digest: [u8; 32], bytes in 1..=PART_BYTES, at in 0..62_u32,
    ) {
        let digest = Digest(digest);
        for message in [
            Message::Who(digest),
            Message::Has(digest, u32::try_from(bytes).unwrap()),
            Message::Get(digest, at),
            Message::Part(digest, at, item(bytes)),
        ] {
            let read = codec::decode_wire::<Message>(&codec::encode(&message));
            prop_assert_eq!(read, Ok(message));
        }
    }

    #[test]
    fn decoding_survives_random_and_truncated_bytes(bytes: Vec<u8>, cut: usize) {
        drop(codec::decode_wire::<Message>(&bytes));
        let whole = codec::encode(&Message::Part(Digest([1; 32]), 1, item(64)));
        prop_assert!(codec::decode_wire::<Message>(&whole[..cut % whole.len()]).is_err());
    }
}

#[test]
fn rejects_invalid_sizes_and_indices() {
    let digest = Digest([1; 32]);
    for message in [
        Message::Has(digest, 0),
        Message::Has(digest, u32::MAX),
        Message::Get(digest, u32::MAX),
        Message::Part(digest, 0, Bytes::new()),
    ] {
        assert!(codec::decode_wire::<Message>(&codec::encode(&message)).is_err());
    }
}
