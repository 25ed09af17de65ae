//! Tests of one agent, whose peers are scripted.

use std::time::Duration;

use opus_core::{OverlayId, Seed, pack::Few};

use super::*;
use crate::{
    Money, Region,
    exchange::{
        Lead,
        wire::{
            Bid, Commit, Give, HopPrices, Prepare, Price, RATES, ReleaseOffer, ReleaseReport,
            Renew, SlotRange, Slots, Trade, Vote, VoteReason,
        },
    },
};

const OWN: Cell = Cell(1);
const NEAR: Cell = Cell(2);
const FAR: Cell = Cell(3);
const ASK: i64 = 10_000;
const WORTH: i64 = 500_000;

const fn bidder(cell: Cell) -> Bidder {
    Bidder {
        region: Region { cell, part: 0 },
        app: OverlayId(7),
    }
}

fn agent_of(cell: Cell) -> NodeId {
    NodeId::from_index(u32::try_from(cell.0).unwrap())
}

fn price(cell: Cell, version: u64) -> Price {
    Price {
        cell,
        agent: agent_of(cell),
        epoch: 0,
        fixed: [Money(ASK); RATES],
        quote: Quote {
            free: Slots(0),
            ..Quote::flat(version, ASK)
        },
    }
}

/// The agent of [`OWN`], which knows the cells [`NEAR`] and [`FAR`].
struct Agent {
    market: Market,
    now: Time,
    /// The number of the last request that it received.
    serial: u64,
    sent: Vec<(NodeId, Message)>,
}

impl Agent {
    /// `book` has the holders of all its slots, and `held` the remote slots of its bidder.
    fn new(book: &[(Bidder, u32)], held: &[(Cell, u32)]) -> Self {
        let market = Market::new(agent_of(OWN), Config::default(), Seed::new(1).rng());
        let mut agent = Self {
            market,
            now: Time::ZERO,
            serial: 0,
            sent: Vec::new(),
        };
        let held = held.iter().map(|&(cell, slots)| (bidder(OWN), cell, slots));
        agent.command(Command::Lead(Lead {
            cell: OWN,
            clock_ms: 0,
            book: book.to_vec(),
            held: Some(held.collect()),
        }));
        agent.command(Command::Slots {
            slots: book.iter().map(|(_, slots)| slots).sum(),
            reserve: Money(1),
        });
        for cell in [NEAR, FAR] {
            agent.input(Input::Connected(agent_of(cell)));
            agent.command(Command::Price(price(cell, 1)));
        }
        agent
    }

    /// Lets the local bidder want `slots` slots, of which `floor` are its floor.
    fn want(&mut self, slots: usize, floor: u32) {
        self.command(Command::Table {
            id: 1,
            bidder: bidder(OWN),
            marginals: vec![WORTH; slots].into(),
            floor,
            raise: Money(100 * Money::FLOORS.0),
            costs: vec![(NEAR, Money(0)), (FAR, Money(ASK / 2))],
        });
    }

    fn command(&mut self, command: Command) {
        self.input(Input::Command(command));
    }

    fn input(&mut self, input: Input<Command, Message>) {
        self.market.handle(self.now, input);
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.market.poll_output() {
            if let Output::Send { to, message, .. } = output {
                self.sent.push((to, message));
            }
        }
    }

    fn run_ms(&mut self, ms: u64) {
        self.now = self.now + Duration::from_millis(ms);
        while let Some(due) = self.market.poll_timeout().filter(|due| due.at <= self.now) {
            self.market.handle_timeout(due.at);
            self.drain();
        }
    }

    /// Delivers a message about the last request.
    fn receive(&mut self, cell: Cell, version: u64, body: Payload) {
        let message = Message {
            cell,
            serial: self.serial,
            floor: 0,
            version,
            body,
        };
        let from = agent_of(cell);
        self.input(Input::Received { from, message });
    }

    /// Delivers the report that the local bidder has exactly `slots` slots in `cell`.
    fn report(&mut self, cell: Cell, version: u64, slots: u32) {
        let (min, max) = (Slots(slots), Slots(slots));
        let renew = Renew {
            version,
            after: None,
            last: true,
            counts: Few(vec![(bidder(OWN), SlotRange { min, max })]),
        };
        self.serial += 1;
        self.receive(cell, version, Payload::Renew(renew));
    }

    /// Delivers the request to release slots in [`NEAR`] for a bid with these values.
    fn prepare(&mut self, values: &[i64]) {
        self.serial += 1;
        let prepare = Prepare {
            bid: bid(values),
            holder: bidder(OWN),
        };
        self.receive(NEAR, 0, Payload::Prepare(prepare.into()));
    }

    fn held(&self) -> Vec<(Cell, u32)> {
        let held = self.market.held();
        held.map(|(_, cell, slots)| (cell, slots)).collect()
    }

    /// Removes the sent messages. Returns the receiver and the number of slots of each bid.
    fn take_bids(&mut self) -> Vec<(NodeId, usize)> {
        let bids = self.sent.drain(..).filter_map(|(to, message)| {
            let Payload::Bid(bid) = message.body else {
                return None;
            };
            Some((to, bid.values.0.len()))
        });
        bids.collect()
    }

    /// Removes the sent messages. Returns the counts of the first report among them.
    fn take_report(&mut self) -> Option<Vec<(Bidder, u32)>> {
        self.sent.drain(..).find_map(|(_, message)| {
            let Payload::Renew(renew) = message.body else {
                return None;
            };
            let counts = renew.counts.0.into_iter();
            Some(counts.map(|(of, range)| (of, range.max.0)).collect())
        })
    }
}

const fn commit(slots: u32) -> Payload {
    Payload::Commit(Commit {
        slots: Slots(slots),
        release_prices: HopPrices::NEVER,
    })
}

fn bid(values: &[i64]) -> Bid {
    Bid {
        trade: Trade {
            cell: NEAR,
            serial: 1,
        },
        bidder: bidder(NEAR),
        values: Few(values.iter().copied().map(Money).collect()),
        stop: Money::NEVER,
        hops: 1,
        path: Few(vec![bidder(NEAR)]),
        origin: None,
    }
}

#[test]
fn adopts_each_newer_report_immediately() {
    let mut agent = Agent::new(&[], &[(NEAR, 3)]);
    let held = [(5, 1), (7, 4), (6, 2)].map(|(version, slots)| {
        agent.report(NEAR, version, slots);
        agent.held()
    });
    assert_eq!(held, [[(NEAR, 1)], [(NEAR, 4)], [(NEAR, 4)]]);
}

#[test]
fn late_report_does_not_revert_a_trade() {
    let mut agent = Agent::new(&[], &[(NEAR, 3)]);
    agent.want(2, 0);
    agent.prepare(&[WORTH]);
    agent.receive(NEAR, 5, commit(1));
    assert_eq!(agent.held(), [(NEAR, 2)]);

    agent.report(NEAR, 5, 3);
    assert_eq!(agent.held(), [(NEAR, 2)]);
}

#[test]
fn reports_lost_and_found_slots_immediately() {
    let holder = bidder(NEAR);
    let mut agent = Agent::new(&[(holder, 5)], &[]);
    let (bidder, slots) = (holder, 2);

    agent.command(Command::Lost { bidder, slots });
    assert_eq!(agent.take_report(), Some(vec![(holder, 3)]));
    agent.command(Command::Found { bidder, slots });
    assert_eq!(agent.take_report(), Some(vec![(holder, 5)]));
}

#[test]
fn transfer_of_absent_slots_does_not_hide_a_loss() {
    let holder = bidder(NEAR);
    let mut agent = Agent::new(&[(holder, 5)], &[]);
    let give = Give {
        bidder: bidder(FAR),
        to: Some(holder),
        slots: Slots(1_000),
    };
    agent.serial += 1;
    agent.receive(FAR, 0, Payload::Give(give));
    agent.sent.clear();

    let (bidder, slots) = (holder, 2);
    agent.command(Command::Lost { bidder, slots });
    assert_eq!(agent.take_report(), Some(vec![(holder, 3)]));
}

#[test]
fn count_is_uncertain_while_a_release_is_on_its_way() {
    let mut agent = Agent::new(&[], &[(NEAR, 4)]);
    agent.want(2, 0);
    agent.run_ms(1_000);
    assert_eq!(agent.held(), [(NEAR, 2)]);
    agent.sent.clear();

    // A node has left with two slots, and the release will take the others.
    agent.report(NEAR, 5, 2);
    let uncertain = Payload::Done(Few(vec![(bidder(OWN), Slots(2))]));
    assert!(agent.sent.iter().any(|(_, sent)| sent.body == uncertain));
}

#[test]
fn move_of_a_floor_displaces_no_tenant() {
    let asks_holder = |hops| {
        let mut agent = Agent::new(&[(bidder(FAR), 1)], &[]);
        let report = ReleaseReport {
            unserved_bid: Money::ZERO,
            offers: Few(vec![ReleaseOffer {
                bidder: bidder(FAR),
                release_prices: Quote::flat(1, ASK).asks,
                liked: Few::default(),
            }]),
        };
        agent.receive(FAR, 0, Payload::ReleaseReport(report));

        let bid = Bid {
            hops,
            ..bid(&[WORTH])
        };
        agent.receive(NEAR, 0, Payload::Bid(bid.into()));
        let mut sent = agent.sent.iter();
        sent.any(|(_, sent)| matches!(sent.body, Payload::Prepare(_)))
    };
    assert_eq!([1, 0].map(asks_holder), [true, false]);
}

#[test]
fn new_cell_of_an_agent_succeeds_its_former_cell() {
    let mut agent = Agent::new(&[(bidder(NEAR), 5)], &[(NEAR, 3)]);
    let renamed = Cell(9);
    agent.command(Command::Price(Price {
        cell: renamed,
        ..price(NEAR, 2)
    }));

    assert_eq!(agent.held(), [], "the new cell reports what it has");
    assert_eq!(agent.take_report(), Some(vec![(bidder(renamed), 5)]));
}

#[test]
fn keeps_real_slots_while_others_are_in_doubt() {
    let mut agent = Agent::new(&[], &[(NEAR, 3)]);
    agent.want(3, 3);
    agent.command(Command::Missing { cell: NEAR });
    // The nodes of the missing cell have joined another one.
    agent.report(FAR, 5, 3);

    agent.run_ms(2_000);
    assert_eq!(agent.held(), [(NEAR, 3), (FAR, 3)]);
}

#[test]
fn slots_of_a_floor_move_only_for_another_floor() {
    let moved = |floor, value| {
        let mut agent = Agent::new(&[], &[(NEAR, 3)]);
        agent.want(3, floor);
        agent.prepare(&[value; 3]);
        let bids = agent.take_bids().into_iter();
        bids.map(|(_, slots)| slots).sum::<usize>()
    };
    assert_eq!([0, 2, 3].map(|floor| moved(floor, WORTH)), [3, 1, 0]);
    assert_eq!(moved(3, Money::FLOORS.0 + WORTH), 3);
}

#[test]
fn slots_of_a_floor_relocate_only_to_free_slots() {
    let mut agent = Agent::new(&[], &[(FAR, 2)]);
    agent.want(2, 2);
    let quote = |version, free| Quote {
        free: Slots(free),
        ..Quote::flat(version, 1)
    };
    let bids = [(2, 0), (3, 2)].map(|(version, free)| {
        agent.command(Command::Price(Price {
            quote: quote(version, free),
            ..price(NEAR, version)
        }));
        agent.run_ms(1_000);
        agent.take_bids().first().copied()
    });
    assert_eq!(bids, [None, Some((agent_of(NEAR), 2))]);
}

#[test]
fn bids_in_a_silent_cell_only_after_its_next_price() {
    let mut agent = Agent::new(&[], &[]);
    agent.run_ms(4_000);
    agent.want(1, 0);
    agent.run_ms(5_000);
    assert_ne!(agent.take_bids(), []);

    agent.run_ms(20_000);
    assert_eq!(agent.take_bids(), []);
    agent.command(Command::Price(price(FAR, 2)));
    agent.run_ms(1_000);
    assert_eq!(agent.take_bids().first(), Some(&(agent_of(FAR), 1)));
}

#[test]
fn slots_lapse_soon_after_their_region_writes_them_off() {
    let mut agent = Agent::new(&[(bidder(NEAR), 5)], &[(NEAR, 3)]);
    agent.command(Command::Pause(true));
    let counts = |agent: &Agent| (agent.held().len(), agent.market.book().count());

    agent.run_ms(2_900);
    assert_eq!(counts(&agent), (1, 1));
    agent.run_ms(4_000);
    assert_eq!(counts(&agent), (0, 1));
    agent.run_ms(1_500);
    assert_eq!(counts(&agent), (0, 0));
}

#[test]
fn first_slot_of_a_quiet_region_does_not_lapse_immediately() {
    let mut agent = Agent::new(&[], &[]);
    agent.run_ms(20_000);
    let (bidder, slots, reserve) = (bidder(FAR), 1, Money(1));
    agent.command(Command::Slots { slots, reserve });
    agent.command(Command::Found { bidder, slots });

    agent.run_ms(3_000);
    assert_eq!(agent.market.book().count(), 1);
}

#[test]
fn report_of_a_sale_before_its_commit_counts_once() {
    let mut agent = Agent::new(&[], &[(NEAR, 3)]);
    agent.want(2, 0);
    agent.prepare(&[WORTH]);
    let prepared = agent.serial;
    agent.report(NEAR, 6, 2);

    agent.serial = prepared;
    agent.receive(NEAR, 6, commit(1));
    assert_eq!(agent.held(), [(NEAR, 2)]);
}

#[test]
fn large_bid_takes_single_slots_of_many_holders_in_one_step() {
    let holders = (10..22).map(|app| Bidder {
        app: OverlayId(app),
        ..bidder(FAR)
    });
    let book: Vec<_> = holders.map(|holder| (holder, 1)).collect();
    let mut agent = Agent::new(&book, &[]);
    let offers = book.iter().map(|&(bidder, _)| ReleaseOffer {
        bidder,
        release_prices: Quote::flat(1, ASK).asks,
        liked: Few::default(),
    });
    let report = ReleaseReport {
        unserved_bid: Money::ZERO,
        offers: Few(offers.collect()),
    };
    agent.receive(FAR, 0, Payload::ReleaseReport(report));
    agent.sent.clear();

    agent.receive(NEAR, 0, Payload::Bid(bid(&[WORTH; 12]).into()));
    for (_, prepare) in std::mem::take(&mut agent.sent) {
        let vote = Vote {
            costs: Few(vec![Money(ASK)]),
            why: VoteReason::Short,
            quote: None,
            release_prices: None,
            swaps: false,
        };
        agent.serial = prepare.serial;
        agent.receive(FAR, 0, Payload::Vote(vote.into()));
    }
    agent.serial = 0;
    agent.receive(NEAR, 0, commit(12));

    // No holder has confirmed yet, and a crash must not leave the sale half done.
    let book: Vec<_> = agent.market.book().collect();
    assert_eq!(book, [(bidder(NEAR), 12)]);
    let (to, last) = agent.sent.pop().unwrap();
    assert_eq!(
        (to, last.body),
        (agent_of(NEAR), Payload::Done(Few::default()))
    );
}

#[test]
fn floor_is_bought_in_the_nearest_cell() {
    let first_bids = [0, 1].map(|floor| {
        let mut agent = Agent::new(&[], &[]);
        agent.command(Command::Price(Price {
            quote: Quote::flat(2, 1),
            ..price(FAR, 2)
        }));
        agent.want(1, floor);
        agent.run_ms(400);
        agent.take_bids()[0].0
    });
    assert_eq!(first_bids, [FAR, NEAR].map(agent_of));
}

#[test]
fn certificate_leaves_out_conceded_slots() {
    let mut agent = Agent::new(&[], &[(NEAR, 3)]);
    agent.want(3, 0);
    let utility = |agent: &Agent| agent.market.buyers.utility(&agent.market.ctx);
    let before = utility(&agent);

    agent.prepare(&[2 * WORTH]);
    assert_eq!(utility(&agent) * 3, before * 2);
}
