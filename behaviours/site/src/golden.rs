//! Golden bytes of the protocols `site`, `help`, `permit` and `gateway`.

use core::net::IpAddr;
use std::time::Duration;

use opus_apps::{Permit, PermitRole, Proof};
use opus_core::{Contact, Hint, NodeId, OverlayId, Time, pack::Few, testing::Golden};
use opus_model::Position;
use opus_overlay::Rate;
use opus_probe::{
    delay::Quantiles,
    hint::Hint as TopologyHint,
    ring::SlotWord,
    state::{LinkState, LinkStates, Probability, ReportedLoss},
};
use opus_relay::{FlowId, InboundLink, Install, OutboundLink, PrimaryLink};

use crate::{
    access,
    gateways::{GatewayGroup, GatewayHealth, GatewayReport, GatewayState},
    help,
    routes::{Cursor, ListedPort, Listing, Offer, Offers, Page, Replica, RouteMessage, Serving},
    wire::{
        Census, DigestEntry, Edition, Enlistment, FormerSource, JoinRefusal, JoinRequest,
        MemberRow, MemberState, Message, Program, Programs, ProxiedWelcome, Role, RootAnnouncement,
        SenderRow, Uplink, Welcome,
    },
};

const OVERLAY: OverlayId = OverlayId(7);
const NODE: NodeId = NodeId([1; 32]);
const KEY: [u8; 32] = [2; 32];
const PLACE: Option<Position> = Some(Position([3, -4, 5], 6, 7));
const EDITION: Edition = Edition {
    epoch: 1,
    root: 2,
    number: 3,
    digest: 4,
};
const FLOW: FlowId = FlowId {
    overlay: OVERLAY,
    source: NODE,
    flow: 3,
};

#[test]
fn site_messages_match_their_golden_bytes() {
    let messages = [
        directory_messages(),
        join_messages(),
        member_messages(),
        plan_messages(),
    ];

    Golden::new("site")
        .variants(&messages.concat())
        .variants(&route_messages())
        .variants(&[JoinRefusal::NotRoot, JoinRefusal::Full, JoinRefusal::Taken])
        .variants(&[Role::Source, Role::Sink])
        .variants(&[
            MemberState::Joining,
            MemberState::Joined,
            MemberState::Leaving,
            MemberState::Gone,
        ])
        .value(
            "bare-announcement",
            &RootAnnouncement::new(OVERLAY, contact(), 9),
        )
        .value(
            "bare-row",
            &MemberRow::new(NODE, Role::Sink, MemberState::Joined, 1),
        )
        .value(
            "bare-replica",
            &Replica::new(contact(), None, &Serving::default()),
        )
        .value("bare-claim", &Message::claim(OVERLAY))
        .check();
}

#[test]
fn help_messages_match_their_golden_bytes() {
    use help::Refusal::{Busy, Draining, Full, NoWay, OtherRoot, Private, Unknown};

    let call = Box::new(help::HelpRequest {
        overlay: OVERLAY,
        root: contact(),
        epoch: 9,
        key: KEY.into(),
        members: vec![contact()],
        is_dialable: true,
    });

    Golden::new("help")
        .variants(&[
            help::Message::Ask { call },
            help::Message::Yes { overlay: OVERLAY },
            help::Message::No {
                overlay: OVERLAY,
                why: Busy,
                others: vec![contact()],
            },
        ])
        .variants(&[Private, Busy, Full, Unknown, OtherRoot, NoWay, Draining])
        .check();
}

#[test]
fn permit_messages_match_their_golden_bytes() {
    Golden::new("permit")
        .variants(&[
            access::Message::Request {
                overlay: OVERLAY,
                node: NODE,
            },
            access::Message::Reply {
                overlay: OVERLAY,
                permit: Some(Box::new(permit())),
                root: Some(Box::new(announcement())),
            },
            access::tests::sealing::key_message(),
        ])
        .check();
}

#[test]
fn gateway_report_matches_its_golden_bytes() {
    let health = GatewayHealth {
        addresses: addresses(),
        can_serve: true,
        spare: 9,
    };
    let state = GatewayGroup::new(NODE)
        .update(Time::ZERO, health, Some(KEY))
        .clone();
    let report = GatewayReport(vec![
        ("example.org".to_owned(), state),
        ("example.com".to_owned(), GatewayState::default()),
    ]);

    Golden::new("gateway")
        .value("GatewayReport", &report)
        .check();
}

fn directory_messages() -> Vec<Message> {
    let entry = DigestEntry {
        overlay: OVERLAY,
        version: 2,
        root: Some(announcement().rank()),
        tie: 3,
    };

    vec![
        Message::Digest {
            entries: vec![entry],
            more: true,
            hash: Some(4),
        },
        Message::Pull {
            items: vec![OVERLAY],
            after: Some(OverlayId(8)),
        },
        Message::Refresh { overlay: OVERLAY },
        Message::Refreshed,
        Message::Have {
            signed: Some(b"spec".to_vec().into()),
            root: Some(announcement()),
        },
        Message::Route {
            overlay: OVERLAY,
            word: RouteMessage::Serve(None),
        },
    ]
}

fn welcome(former: Option<FormerSource>) -> Welcome {
    Welcome {
        overlay: OVERLAY,
        generation: 2,
        epoch: 9,
        key: KEY.into(),
        members: vec![contact()],
        rate: Some(Rate {
            bytes_per_s: 3,
            measured: true,
        }),
        accepted: vec![4],
        former,
        proxied: Some(ProxiedWelcome {
            member: NODE,
            may_connect: true,
        }),
    }
}

fn join_messages() -> Vec<Message> {
    let former = Some(FormerSource {
        source: NODE,
        key: KEY.into(),
    });
    let join = JoinRequest {
        overlay: OVERLAY,
        role: Role::Source,
        contact: contact(),
        generation: 2,
        uplink: Some(Uplink {
            bytes_per_s: 3,
            is_default: false,
            is_line: true,
            proven: Some(4),
        }),
        stranded: true,
        programs: Programs {
            senders: vec![program()],
            listens: true,
            ended: [5].into(),
        },
        permit: Some(Box::new(permit())),
    };
    let bare = JoinRequest {
        role: Role::Sink,
        uplink: None,
        stranded: false,
        programs: Programs::default(),
        permit: None,
        ..join.clone()
    };

    vec![
        Message::Ask {
            overlay: OVERLAY,
            standby: true,
            edition: Some(EDITION),
            holder: true,
        },
        Message::Answer {
            overlay: OVERLAY,
            held: true,
            former,
        },
        Message::Join(join),
        Message::JoinVia(bare.clone()),
        Message::JoinFor(bare),
        Message::Welcome(welcome(former)),
        Message::Refuse {
            overlay: OVERLAY,
            why: JoinRefusal::Full,
            root: Some(announcement()),
            member: Some(NODE),
        },
    ]
}

fn member_messages() -> Vec<Message> {
    let member = MemberRow {
        place: PLACE,
        missed: 3,
        is_failing: true,
        ..MemberRow::new(NODE, Role::Sink, MemberState::Joined, 2)
    };
    let sender = SenderRow {
        node: contact(),
        program: program(),
        state: MemberState::Joined,
    };

    vec![
        Message::Report {
            overlay: OVERLAY,
            senders: EDITION,
            rows: vec![member],
        },
        Message::Carry {
            place: PLACE,
            overlays: vec![OVERLAY],
        },
        Message::Mates {
            overlay: OVERLAY,
            members: vec![contact()],
        },
        Message::Senders {
            overlay: OVERLAY,
            edition: EDITION,
            twice: true,
            census: Census {
                rows: vec![sender],
                sinks: 5,
            },
            permits: vec![permit()],
        },
        Message::Lost {
            overlay: OVERLAY,
            root: NODE,
        },
    ]
}

fn plan_messages() -> Vec<Message> {
    let enlistment = Enlistment {
        key: KEY.into(),
        prior: Some([3, 4]),
        peers: vec![contact()],
        rate: 5,
    };
    let part = Box::new(Install {
        flow: FLOW,
        epoch: 5,
        rate: 1_000,
        burst: 10,
        deadline: Duration::from_millis(100),
        inbound: Few(vec![InboundLink {
            peer: NODE,
            awaits: true,
        }]),
        outbound: Few(vec![OutboundLink {
            peer: NODE,
            delay_us: 2_000,
            timeout_us: 5_000,
            remaining_us: 3_000,
        }]),
        primary: Few(vec![PrimaryLink {
            link: 0,
            lazy: true,
        }]),
        retransmits: true,
        standby: Few(vec![0]),
        serves: false,
    });

    vec![
        Message::Enlist {
            overlay: OVERLAY,
            enlistment,
        },
        Message::Enlisted {
            overlay: OVERLAY,
            place: PLACE,
            mates: vec![contact()],
            refused: true,
        },
        Message::Links {
            states: Box::new(link_states()),
            quic: Some(1),
            tcp: None,
        },
        Message::Install { part },
        Message::Installed {
            flow: FLOW,
            epoch: 5,
        },
        Message::Served {
            overlay: OVERLAY,
            due: 9,
            on_time: 8,
        },
    ]
}

fn link_states() -> LinkStates {
    let loss = |billionths| ReportedLoss {
        loss: Probability::from_billionths(billionths),
        outage: Probability::from_billionths(billionths + 1),
    };
    let link = LinkState {
        to: NODE,
        delay: Quantiles {
            min_us: 2,
            mean_us: 3,
            p95_us: 4,
            p99_us: 5,
        },
        planned: loss(8),
        expected: loss(6),
        slots: SlotWord { known: 15, up: 13 },
    };

    LinkStates {
        slot: 9,
        hints: Few(vec![
            TopologyHint::FirstHop([0x23; 16]),
            TopologyHint::subnet([0x24; 16]),
            TopologyHint::System(5),
        ]),
        links: Few(vec![link]),
    }
}

fn route_messages() -> [RouteMessage; 6] {
    let listed = ListedPort {
        replica: 1,
        load_level: 2,
        port: 80.into(),
        ips: addresses(),
    };
    let offer = Offer {
        capacity: Some(5),
        url: Some("https://example.org".to_owned()),
    };
    let serving = Serving {
        ports: vec![listed.port],
        listing: Some(Listing::new(&[listed])),
        slots: 3,
        load: Some(0.5),
        served: None,
        offers: Offers::new([(1, offer)]),
        first_ports: vec![80],
        other_ports: vec![crate::routes::Port {
            udp: true,
            port: 53,
        }],
    };
    let mut replica = Replica::new(contact(), PLACE, &serving);
    replica.proof = Some(proof());

    [
        RouteMessage::Serve(Some((replica.clone(), Some(1.5)))),
        RouteMessage::Find {
            place: PLACE,
            asks: 2.5,
            page: Some(Cursor { after: Some(NODE) }),
        },
        RouteMessage::Found {
            replicas: vec![replica.with_factor(0.25)],
            need: 0.5,
            settled: true,
            page: Some(Page {
                after: Some(NODE),
                next: Some(NodeId(KEY)),
            }),
        },
        RouteMessage::Check,
        RouteMessage::Confirm,
        RouteMessage::Meet {
            replica: NODE,
            guest: contact(),
        },
    ]
}

fn announcement() -> RootAnnouncement {
    RootAnnouncement {
        boots: Some(2),
        gone: true,
        revision: 3,
        proof: Some(proof()),
        ..RootAnnouncement::new(OVERLAY, contact(), 9)
    }
}

fn proof() -> Box<Proof> {
    Box::new(Proof::sign(permit(), b"statement", &[1; 32]))
}

fn permit() -> Permit {
    access::tests::permit(1, PermitRole::Send, 2, Some(3))
}

fn program() -> Program {
    Program {
        index: 4,
        name: Some("alice".to_owned()),
        receives: true,
    }
}

fn contact() -> Contact {
    Contact {
        id: NODE,
        hint: Hint(b"hint".to_vec().into()),
    }
}

fn addresses() -> Vec<IpAddr> {
    vec![
        [192, 0, 2, 1].into(),
        [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into(),
    ]
}
