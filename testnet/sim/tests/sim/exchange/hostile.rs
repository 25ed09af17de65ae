//! Arbitrary messages at arbitrary times: the machine keeps its limits and its contract.

use std::{sync::Arc, time::Duration};

use opus_core::{
    Input, Machine, NodeId, Output, OverlayId, Rng, Seed, Time,
    codec::{decode_wire, encode},
    pack::{self, Few},
    testing::{contract, test_seed},
};
use opus_market::{
    Bidder, Cell, Money, Region,
    exchange::{
        Command, Config, Event, Lead, Market, Message,
        wire::{
            Bid, Commit, Give, HopPrices, Origin, PRICES, Payload, Prepare, Price, Quote, RATES,
            ReleaseOffer, ReleaseReport, Renew, SAVINGS_MAX, Savings, SlotRange, Slots, Trade,
            Vote, VoteReason,
        },
    },
};
use rand::RngExt;

type TimedInput = (Time, Input<Command, Message>);

const CELLS: u64 = 4;
const SLOTS: u32 = 12;

fn node(cell: u64) -> NodeId {
    NodeId::from_index(u32::try_from(cell).expect("few cells"))
}

fn bidder(rng: &mut Rng) -> Bidder {
    let cell = Cell(rng.random_range(0..CELLS));
    Bidder {
        region: Region { cell, part: 0 },
        app: OverlayId(rng.random_range(0..3)),
    }
}

fn money(rng: &mut Rng) -> Money {
    let odd = [i64::MIN, i64::MAX, 0, -1, Money::MOST.0, Money::NEVER.0];
    match rng.random_range(0..20) {
        at @ 0..6 => Money(odd[at]).clamped(),
        _ => Money(rng.random_range(-1_000..2_000_000)),
    }
}

fn slots(rng: &mut Rng) -> Slots {
    let odd = rng.random_bool(0.1);
    Slots(if odd { 1 << 24 } else { rng.random_range(0..6) })
}

/// Arbitrary savings: duplicate cells, any order, and up to the maximum length.
fn savings(rng: &mut Rng) -> Savings {
    let count = rng.random_range(0..=SAVINGS_MAX);
    let cells =
        (0..count).flat_map(|_| [rng.random_range(1..=u8::MAX), rng.random(), rng.random()]);
    let bytes: Vec<u8> = cells.chain([0]).collect();
    pack::from_bytes(&bytes).expect("the list is terminated")
}

fn prices(rng: &mut Rng) -> HopPrices {
    HopPrices(std::array::from_fn::<_, PRICES, _>(|_| money(rng)))
}

fn bid(rng: &mut Rng) -> Bid {
    let mut values: Vec<_> = (0..rng.random_range(0..16)).map(|_| money(rng)).collect();
    values.sort_unstable_by(|one, other| other.cmp(one));
    let hops = rng.random_range(0..2);
    // A bid that may move holders must leave room for them in its path.
    let path_max = if hops == 0 { 3 } else { 1 };
    Bid {
        trade: Trade {
            cell: Cell(rng.random_range(0..CELLS)),
            serial: rng.random(),
        },
        bidder: bidder(rng),
        values: Few(values),
        stop: money(rng),
        hops,
        path: Few((0..rng.random_range(0..=path_max))
            .map(|_| bidder(rng))
            .collect()),
        origin: rng.random_bool(0.3).then(|| Origin {
            cell: Cell(rng.random_range(0..CELLS)),
            reserve: money(rng),
        }),
    }
}

fn vote(rng: &mut Rng) -> Vote {
    let mut costs: Vec<_> = (0..rng.random_range(0..16)).map(|_| money(rng)).collect();
    costs.sort_unstable();
    Vote {
        costs: Few(costs),
        why: [
            VoteReason::Short,
            VoteReason::Busy,
            VoteReason::Gone,
            VoteReason::Epoch,
        ][rng.random_range(0..4)],
        quote: rng.random_bool(0.5).then(|| Quote {
            version: rng.random_range(0..1 << 34),
            reserve: money(rng),
            asks: prices(rng),
            free: Slots(rng.random_range(0..9)),
            leaves: rng.random_bool(0.5).then(|| bidder(rng)),
            liked: savings(rng),
        }),
        release_prices: rng.random_bool(0.5).then(|| prices(rng)),
        swaps: rng.random(),
    }
}

fn body(rng: &mut Rng) -> Payload {
    let to = rng.random_bool(0.5).then(|| bidder(rng));
    let counts = |rng: &mut Rng| {
        let (min, max) = (slots(rng), slots(rng));
        (bidder(rng), SlotRange { min, max })
    };
    match rng.random_range(0..13) {
        0 => Payload::ReleaseReport(ReleaseReport {
            unserved_bid: money(rng),
            offers: Few(vec![ReleaseOffer {
                bidder: bidder(rng),
                release_prices: prices(rng),
                liked: Few(vec![(Cell(rng.random_range(0..CELLS)), money(rng))]),
            }]),
        }),
        1 | 2 => Payload::Bid(Box::new(bid(rng))),
        3 => Payload::Prepare(Box::new(Prepare {
            bid: bid(rng),
            holder: bidder(rng),
        })),
        4 => Payload::Give(Give {
            bidder: bidder(rng),
            to,
            slots: slots(rng),
        }),
        5 | 11 => Payload::Renew(Renew {
            version: version(rng),
            after: to,
            last: rng.random_bool(0.7),
            counts: Few((0..rng.random_range(0..4)).map(|_| counts(rng)).collect()),
        }),
        6 | 7 => Payload::Vote(Box::new(vote(rng))),
        8 => Payload::Commit(Commit {
            slots: slots(rng),
            release_prices: prices(rng),
        }),
        9 => Payload::Done(Few(vec![(bidder(rng), slots(rng))])),
        10 => Payload::Abort,
        _ => Payload::Outcome,
    }
}

/// Mostly returns numbers in the range that the machine uses in its first term.
fn serial(rng: &mut Rng) -> u64 {
    let near = (1 << 32) + rng.random_range(0..400);
    if rng.random_bool(0.9) {
        near
    } else {
        rng.random()
    }
}

/// Spans many magnitudes, so that some later versions are newer than all earlier ones.
fn version(rng: &mut Rng) -> u64 {
    rng.random::<u64>() >> rng.random_range(0..64)
}

fn random_message(rng: &mut Rng) -> Input<Command, Message> {
    let cell = rng.random_range(1..CELLS);
    let message = Message {
        cell: Cell(cell),
        serial: serial(rng),
        floor: if rng.random_bool(0.9) { 0 } else { serial(rng) },
        version: version(rng),
        body: body(rng),
    };
    let message = decode_wire(&encode(&message)).expect("the message is well-formed");
    let from = node(cell);
    Input::Received { from, message }
}

fn price(rng: &mut Rng, cell: u64, version: u64) -> Price {
    Price {
        cell: Cell(cell),
        agent: node(cell),
        epoch: rng.random_range(0..4),
        fixed: std::array::from_fn::<_, RATES, _>(|_| money(rng)),
        quote: Quote {
            version,
            reserve: money(rng),
            asks: prices(rng),
            free: Slots(1),
            leaves: None,
            liked: savings(rng),
        },
    }
}

/// Sets up an agent with bidders and neighbours, followed by `many` random inputs.
fn inputs(seed: u64, many: usize) -> Vec<TimedInput> {
    let mut rng = Seed::new(seed).derive("hostile", 0).rng();
    let lead = Lead {
        cell: Cell(0),
        clock_ms: 0,
        book: Vec::new(),
        held: Some(Vec::new()),
    };
    let reserve = Money(1_000);
    let slots = SLOTS;
    let mut commands = vec![Command::Lead(lead), Command::Slots { slots, reserve }];
    for cell in 1..CELLS {
        commands.push(Command::Price(price(&mut rng, cell, 1)));
    }
    for app in 0..3 {
        commands.push(Command::Table {
            id: app,
            bidder: Bidder {
                region: Region::default(),
                app: OverlayId(app),
            },
            marginals: Arc::from([900_000, 500_000, 300_000, 100_000, 50_000]),
            floor: 1,
            raise: Money(5_000_000),
            costs: (0..CELLS).map(|cell| (Cell(cell), Money(10))).collect(),
        });
    }
    let mut inputs: Vec<TimedInput> = (1..CELLS)
        .map(|at| (Time::ZERO, Input::Connected(node(at))))
        .collect();
    inputs.extend(
        commands
            .into_iter()
            .map(|command| (Time::ZERO, Input::Command(command))),
    );
    let mut now = Time::ZERO;
    for at in 0..many {
        now = now + Duration::from_millis(rng.random_range(0..60));
        let input = match rng.random_range(0..40) {
            0 => {
                let cell = rng.random_range(1..CELLS);
                Input::Command(Command::Price(price(&mut rng, cell, at as u64)))
            }
            1 => Input::Disconnected(node(rng.random_range(1..CELLS))),
            2 => Input::Connected(node(rng.random_range(1..CELLS))),
            _ => random_message(&mut rng),
        };
        inputs.push((now, input));
    }
    inputs
}

fn machine(seed: u64) -> Market {
    Market::new(node(0), Config::default(), Seed::new(seed).rng())
}

#[test]
fn random_messages_keep_the_machine_contract() {
    let first = test_seed(0);
    for seed in first..first + 20 {
        let log = contract::check(|| machine(seed), &inputs(seed, 600));
        assert!(log.len() > 100, "seed {seed}: the machine replies");
    }
}

#[test]
fn random_messages_never_oversell() {
    let first = test_seed(100);
    for seed in first..first + 20 {
        let mut market = machine(seed);
        for (now, input) in inputs(seed, 1_500) {
            while let Some(due) = market.poll_timeout().filter(|due| due.at <= now) {
                market.handle_timeout(due.at);
                while market.poll_output().is_some() {}
            }
            market.handle(now, input);
            let mut outputs = 0;
            while let Some(output) = market.poll_output() {
                outputs += 1;
                assert!(!matches!(output, Output::Event(Event::Refused { .. })));
            }
            assert!(
                outputs < 400,
                "seed {seed}: {outputs} outputs for one input"
            );
            let sold: u32 = market.book().map(|(_, slots)| slots).sum();
            assert!(
                sold <= SLOTS,
                "seed {seed}: {sold} of {SLOTS} slots at {now:?}"
            );
        }
    }
}

#[test]
fn failed_transfer_notifies_its_recipient() {
    let mut market = machine(1);
    for (now, input) in inputs(1, 0) {
        market.handle(now, input);
    }
    let of = |cell| Bidder {
        region: Region {
            cell: Cell(cell),
            part: 0,
        },
        app: OverlayId(1),
    };
    let (bidder, to, slots) = (of(1), of(2), Slots(3));
    let message = Message {
        cell: bidder.home(),
        serial: 1 << 32,
        floor: 0,
        version: 0,
        body: Payload::Give(Give {
            bidder,
            to: Some(to),
            slots,
        }),
    };
    let from = node(1);
    market.handle(Time::ZERO, Input::Received { from, message });
    let mut reports = Vec::new();
    while let Some(due) = market
        .poll_timeout()
        .filter(|due| due.at < Time::from_secs(3))
    {
        market.handle_timeout(due.at);
        while let Some(output) = market.poll_output() {
            if let Output::Send { to, message, .. } = output
                && let Payload::Renew(renew) = message.body
            {
                reports.push((to, renew.counts.0));
            }
        }
    }
    assert!(reports.contains(&(node(2), Vec::new())), "{reports:?}");
}

#[test]
fn failed_transfer_cannot_remove_unrelated_slots() {
    let mut market = machine(1);
    let of = |cell| Bidder {
        region: Region {
            cell: Cell(cell),
            part: 0,
        },
        app: OverlayId(1),
    };
    for (now, mut input) in inputs(1, 0) {
        if let Input::Command(Command::Lead(lead)) = &mut input {
            lead.book = vec![(of(2), 5)];
        }
        market.handle(now, input);
    }
    let message = Message {
        cell: Cell(1),
        serial: 1 << 32,
        floor: 0,
        version: 0,
        body: Payload::Give(Give {
            bidder: of(1),
            to: Some(of(2)),
            slots: Slots(3),
        }),
    };
    let from = node(1);
    market.handle(Time::ZERO, Input::Received { from, message });
    let mut ranges = Vec::new();
    while let Some(due) = market
        .poll_timeout()
        .filter(|due| due.at < Time::from_secs(3))
    {
        market.handle_timeout(due.at);
        while let Some(output) = market.poll_output() {
            if let Output::Send { to, message, .. } = output
                && let Payload::Renew(renew) = message.body
                && to == node(2)
            {
                ranges.extend(renew.counts.0.iter().map(|(_, it)| (it.min.0, it.max.0)));
            }
        }
    }
    ranges.dedup();
    assert_eq!(ranges, [(5, 5)], "while it waits, and afterwards");
}
