//! Tests of a single trader with arbitrary input.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_apps::{AppKind, Spec};
use opus_core::{
    ClusterRef, NodeId, OverlayId, Rng, Seed, Time, codec,
    pack::Few,
    seed::test_seed,
    testing::{feed, fire_until, messages},
};
use opus_model::{OptionalPosition, Position, availability::Consistency, grant::Grant};
use rand::RngExt;

use super::*;
use crate::{
    Region,
    cell::{
        AppTerms, HierarchyPosition, HubRole, why,
        wire::{
            self, AppFilter, Board, CellMerge, CertificateSums, ClusterReport, Demand, DemandRange,
            MemberOffer, Spent, Tenants,
        },
    },
    exchange::wire::{HopPrices, PRICES, Price, Quote, RATES, Slots},
};

mod cells;
mod clock;
mod filter;
mod lost;
mod replicas;

/// Number of peers and cells. It is small so that random messages often interact.
const WORLD: u32 = 6;

fn peer(rng: &mut Rng) -> NodeId {
    NodeId::from_index(rng.random_range(0..WORLD))
}

fn cell(rng: &mut Rng) -> Cell {
    Cell(rng.random_range(0..u64::from(WORLD)))
}

fn money(rng: &mut Rng) -> Money {
    let any = match rng.random_range(0..4) {
        0 => rng.random(),
        1 => i64::MAX,
        _ => rng.random_range(-10..2_000_000),
    };
    Money(any)
}

fn slots(rng: &mut Rng) -> Slots {
    Slots(if rng.random_bool(0.1) {
        u32::MAX
    } else {
        rng.random_range(0..9)
    })
}

fn bidder(rng: &mut Rng) -> Bidder {
    let region = Region {
        cell: cell(rng),
        part: rng.random_range(0..2),
    };
    let app = OverlayId(rng.random_range(0..4));
    Bidder { region, app }
}

fn price(rng: &mut Rng) -> Price {
    Price {
        cell: cell(rng),
        agent: peer(rng),
        epoch: rng.random_range(0..4),
        fixed: [money(rng); RATES],
        quote: Quote {
            version: rng.random_range(0..9),
            reserve: money(rng),
            asks: HopPrices([money(rng); PRICES]),
            free: Slots(rng.random_range(0..9)),
            leaves: rng.random_bool(0.5).then(|| bidder(rng)),
            liked: (0..rng.random_range(0..9))
                .map(|_| (cell(rng), money(rng)))
                .collect(),
        },
    }
}

fn listed(rng: &mut Rng) -> ListedCell {
    ListedCell {
        price: price(rng),
        place: OptionalPosition::default(),
        near: rng.random(),
        slots: slots(rng),
        silent: rng.random(),
    }
}

fn tenants<const MAX: usize>(rng: &mut Rng) -> Few<(Bidder, Slots), MAX> {
    let some = (0..rng.random_range(0..5)).map(|_| (bidder(rng), slots(rng)));
    let some: BTreeMap<_, _> = some.collect();
    Few(some.into_iter().collect())
}

fn demand<const MAX: usize>(rng: &mut Rng) -> Few<Demand, MAX> {
    let one = |rng: &mut Rng| Demand {
        app: rng.random_range(0..4),
        slots: rng.random_range(-1.0..1e9),
    };
    Few((0..rng.random_range(0..4)).map(|_| one(rng)).collect())
}

fn demand_range(rng: &mut Rng) -> DemandRange {
    DemandRange {
        end: rng.random(),
        before: rng.random_range(-1.0..1e9),
        total: rng.random_range(-1.0..1e9),
    }
}

fn verdict(rng: &mut Rng) -> Option<OptimalityGap> {
    rng.random_bool(0.5).then(|| OptimalityGap {
        epoch: rng.random(),
        utility: rng.random_range(-1e300..1e300),
        bound: rng.random_range(-1.0..1.0),
        cells: rng.random(),
        of: rng.random(),
    })
}

fn message(rng: &mut Rng) -> Message {
    match rng.random_range(0..8) {
        0 => Message::Introduce(price(rng)),
        1 => Message::Offer(Box::new(MemberOffer {
            cell: rng.random_bool(0.5).then(|| (cell(rng), rng.random())),
            slots: slots(rng),
            place: OptionalPosition::at(
                Position([rng.random(); 3], rng.random(), rng.random()).clamped(),
            ),
            reserve: money(rng),
            choice: AppFilter::new(
                &(0..4).map(|app| (OverlayId(app), rng.random())).collect(),
                rng.random_bool(0.1),
            ),
            demand: demand(rng),
            tenants: tenants(rng),
        })),
        2 => Message::Tenants(Box::new(Tenants {
            cell: cell(rng),
            size: rng.random(),
            free: slots(rng),
            price: money(rng),
            assigned: tenants(rng),
            verdict: verdict(rng),
            clock_ms: rng.random(),
        })),
        3 => Message::Report(Box::new(ClusterReport {
            level: rng.random(),
            is_new: rng.random(),
            cells: Few((0..rng.random_range(0..4)).map(|_| listed(rng)).collect()),
            sums: rng.random_bool(0.5).then(|| CertificateSums {
                epoch: rng.random_range(0..4),
                utility: rng.random_range(-1e300..1e300),
                bounds: [rng.random_range(-1e300..1e300); RATES],
                cells: rng.random(),
                of: rng.random(),
            }),
            demand: demand(rng),
            spent: Few(vec![Spent {
                app: rng.random_range(0..4),
                slots: rng.random_range(-1.0..1e9),
                cost: rng.random_range(-1.0..1e30),
            }]),
        })),
        4 => Message::Board(Box::new(Board {
            level: rng.random_range(0..4),
            fresh: rng.random(),
            cells: Few((0..rng.random_range(0..4)).map(|_| listed(rng)).collect()),
            gone: Few(vec![cell(rng)]),
            ended: Few(vec![peer(rng)]),
            verdict: verdict(rng),
            demand: Few(vec![(rng.random_range(0..4), demand_range(rng))]),
            affordable: Few(vec![(rng.random_range(0..4), slots(rng))]),
            replicas: Few(vec![(rng.random_range(0..4), Few(vec![cell(rng)]))]),
            clock_ms: rng.random(),
        })),
        5 => Message::Merge(CellMerge {
            cell: cell(rng),
            into: cell(rng),
        }),
        6 => Message::Ask {
            id: rng.random_range(0..4),
            app: rng.random_range(0..4),
        },
        _ => Message::AskReply {
            id: rng.random_range(0..4),
            offers: None,
        },
    }
}

fn position(rng: &mut Rng, me: NodeId) -> HierarchyPosition {
    let mut mates: Vec<_> = (0..WORLD).map(NodeId::from_index).collect();
    mates.retain(|_| rng.random_bool(0.7));
    let agent = if rng.random_bool(0.6) { me } else { peer(rng) };
    if agent != me {
        mates.clear();
    }
    let role = |level, rng: &mut Rng| HubRole {
        level,
        children: (0..WORLD)
            .map(|node| (NodeId::from_index(node), rng.random_range(0..3)))
            .collect(),
        hub: rng.random_bool(0.5).then(|| peer(rng)),
    };
    let posts = [2, 3].map(|level| rng.random_bool(0.5).then(|| role(level, rng)));
    HierarchyPosition {
        cell: rng.random_bool(0.9).then(|| ClusterRef {
            id: rng.random_range(0..3),
            epoch: rng.random_range(1..4),
        }),
        agent: rng.random_bool(0.9).then_some(agent),
        size: rng.random_range(0..60),
        members: mates,
        hub: rng.random_bool(0.5).then(|| peer(rng)),
        hub_roles: posts.into_iter().flatten().collect(),
        place: OptionalPosition::default(),
    }
}

fn command(rng: &mut Rng, me: NodeId) -> Command {
    let app = OverlayId(rng.random_range(0..4));
    match rng.random_range(0..6) {
        0 | 1 => Command::Position(Box::new(position(rng, me))),
        2 => Command::Slots {
            slots: slots(rng).0,
            reserve: money(rng),
        },
        3 => {
            let mut spec = Spec::new("app", AppKind::Service, 1).unwrap();
            spec.sla.floor = rng.random_range(0..3);
            spec.sla.consistency = [Consistency::None, Consistency::All][rng.random_range(0..2)];
            spec.sla.budget = rng.random_bool(0.5).then(|| rng.random_range(0.0..9.0));
            let (terms, _) = AppTerms::of(&spec, &Grant::open(2));
            let terms = rng.random_bool(0.8).then(|| Box::new(terms));
            Command::App { app, terms }
        }
        4 => Command::Demand {
            app,
            slots: [-1.0, 0.0, 3.0, 1e12, f64::NAN][rng.random_range(0..5)],
        },
        _ => Command::Ask { id: 1, app },
    }
}

/// Neither remote bytes nor local commands may panic, block or grow memory.
#[test]
#[ignore = "slow"]
fn random_input_never_panics_or_oversells() {
    let seed = test_seed(1);
    for run in 0..300 {
        let mut rng = Seed::new(seed).derive("run", run).rng();
        let me = NodeId::from_index(0);
        let market = Seed::new(seed).derive("market", run).rng();
        let mut trader = Trader::new(Config::default(), me, market);
        let mut now = Time::ZERO;
        for _ in 0..200 {
            let from = peer(&mut rng);
            let input = match rng.random_range(0..8) {
                0 | 1 => Input::Command(command(&mut rng, me)),
                2 => Input::Connected(from),
                3 if rng.random_bool(0.3) => Input::Disconnected(from),
                _ => {
                    // Pass the message through the codec, which drops invalid ones.
                    let bytes = codec::encode(&message(&mut rng));
                    let Ok(message) = codec::decode_wire(&bytes) else {
                        continue;
                    };
                    Input::Received { from, message }
                }
            };
            feed(&mut trader, now, input);
            now = now + Duration::from_millis(rng.random_range(0..3_000));
            fire_until(&mut trader, now);
            let (slots, taken) = trader.slots();
            // After the operator reduces the supply, tenants stay until their notice period ends.
            let leaving = trader
                .member
                .leases()
                .tenants()
                .map(|(_, slots)| slots.0)
                .sum::<u32>();
            assert!(leaving <= slots.max(taken), "seed {seed}, run {run}");
            assert!(trader.listed().count() <= 128, "seed {seed}, run {run}");
            assert!(trader.valuation.apps().len() <= 8, "seed {seed}, run {run}");
        }
    }
}

#[test]
fn largest_report_and_board_decode() {
    let any = Cell(u64::MAX);
    let region = Region {
        cell: any,
        part: u32::MAX,
    };
    let app = OverlayId(u64::MAX);
    let listed = ListedCell {
        price: Price {
            cell: any,
            agent: NodeId([255; 32]),
            epoch: u64::MAX,
            fixed: [Money::NEVER; RATES],
            quote: Quote {
                version: u64::MAX,
                reserve: Money::NEVER,
                asks: HopPrices::NEVER,
                free: Slots(u32::MAX),
                leaves: Some(Bidder { region, app }),
                liked: (0..99).map(|cell| (Cell(cell), Money::MOST)).collect(),
            },
        },
        place: OptionalPosition::at(Position([i32::MAX; 3], u32::MAX, u16::MAX).clamped()),
        near: true,
        slots: Slots(u32::MAX),
        silent: u16::MAX,
    };
    let cells = || Few(vec![listed.clone(); wire::CELLS_MAX]);
    let demand = Demand {
        app: u64::MAX,
        slots: 1.0,
    };
    let spent = Spent {
        app: u64::MAX,
        slots: 1.0,
        cost: 1.0,
    };
    let verdict = OptimalityGap {
        epoch: u64::MAX,
        cells: u32::MAX,
        of: u32::MAX,
        ..OptimalityGap::default()
    };
    let set = (u64::MAX, Few(vec![any; wire::REPLICAS_MAX]));
    let report = ClusterReport {
        level: u8::MAX,
        is_new: true,
        cells: cells(),
        sums: Some(CertificateSums::default()),
        demand: Few(vec![demand; wire::DEMANDS_MAX]),
        spent: Few(vec![spent; wire::DEMANDS_MAX]),
    };
    let board = Board {
        level: u8::MAX,
        fresh: true,
        cells: cells(),
        gone: Few(vec![any; wire::GONE_MAX]),
        ended: Few(vec![NodeId([255; 32]); wire::GONE_MAX]),
        verdict: Some(verdict),
        demand: Few(vec![(u64::MAX, DemandRange::default()); wire::DEMANDS_MAX]),
        affordable: Few(vec![(u64::MAX, Slots(u32::MAX)); wire::DEMANDS_MAX]),
        replicas: Few(vec![set; wire::SETS_MAX]),
        clock_ms: u64::MAX,
    };
    let messages = [Message::Report(report.into()), Message::Board(board.into())];
    for message in messages {
        let bytes = codec::encode(&message);
        let decoded = codec::decode_wire::<Message>(&bytes);
        assert!(decoded.is_ok(), "{} bytes: {decoded:?}", bytes.len());
    }
}

#[test]
fn slowly_rising_demand_is_reported_before_the_repeat() {
    let (me, agent) = (NodeId::from_index(0), NodeId::from_index(1));
    let mut trader = Trader::new(Config::default(), me, Seed::new(1).rng());
    let position = HierarchyPosition {
        agent: Some(agent),
        ..HierarchyPosition::default()
    };
    trader.handle(Time::ZERO, Input::Connected(agent));
    let position = Command::Position(Box::new(position));
    trader.handle(Time::ZERO, Input::Command(position));
    let (app, mut slots, mut reported) = (OverlayId(1), 3.0, 0.0);
    for second in 1..12 {
        let until = Time::from_secs(second);
        for (_, message) in messages(fire_until(&mut trader, until)) {
            if let Message::Offer(offer) = message {
                reported = offer.demand.0.first().map_or(0.0, |demand| demand.slots);
            }
        }
        slots *= 1.05;
        trader.handle(until, Input::Command(Command::Demand { app, slots }));
    }
    assert!(f64::from(reported) * 1.2 > slots, "{reported} of {slots}");
}
