//! The golden bytes of all messages, and of the aggregates within them.

use opus_core::{Hint, testing::Golden};
use opus_model::Position;

use super::*;
use crate::{
    Definition,
    aggregate::{
        AuditRow, Distinct, Function, KeyId, KeySpec, Mode, Origin, PushedRecord, Record, Sample,
        Summary, TOP_MAX, Tolerance, ValueChange, ValueReport,
    },
    cluster::{Ancestor, EntryStatus},
    label::{Label, MemberFlags},
};

const TAG: u16 = 0x1234;
const KEY: KeyId = KeyId(9);
const OLD: ClusterRef = ClusterRef { id: 20, epoch: 21 };
const CLUSTER: ClusterRef = ClusterRef { id: 22, epoch: 23 };
const LABEL: Label = Label([24; 16]);
const FLAGS: MemberFlags = MemberFlags {
    fit: true,
    label: Some(LABEL),
    closed: true,
};
const ECHO: Echo = Echo {
    number: 25,
    dwell: Duration::from_millis(26),
};
const ADJUSTMENT: SlotAdjustment = SlotAdjustment {
    slot: 27,
    double: 28,
    left: Duration::from_secs(29),
};
const FUNCTIONS: [Function; 10] = [
    Function::Count,
    Function::Sum,
    Function::Mean,
    Function::WeightedMean,
    Function::Variance,
    Function::Min,
    Function::Max,
    Function::TopK(3),
    Function::Quantiles,
    Function::Distinct,
];

#[test]
fn messages_keep_their_golden_bytes() {
    let messages = [
        heartbeats(),
        joins(),
        roles(),
        reshaping(),
        values(),
        audits(),
    ];
    let top_lengths = (1..=TOP_MAX).map(Function::TopK);
    let functions: Vec<_> = FUNCTIONS.into_iter().chain(top_lengths).collect();

    Golden::new("dicast")
        .value("Message", &Message::Ping(1))
        .kinds(&messages.concat())
        .kinds(&functions)
        .kinds(&[&[Summary::Nothing], &FUNCTIONS.map(summary)[..]].concat())
        .check();
}

fn heartbeats() -> Vec<Message> {
    let heartbeat = Heartbeat {
        tag: TAG,
        slot: 1,
        seq: 2,
        size: 3,
        flags: FLAGS,
        place: place(),
        child: Some(CLUSTER),
        keys: 4,
        echo: ECHO,
        pushed: 5,
        urgent: true,
        lacks_snapshot: true,
        report: Some(report(2)),
    };
    let snapshot = Snapshot {
        number: 8,
        base: 7,
        keys: 9,
        age: Duration::from_secs(10),
        columns: Few(vec![(KEY, Few(vec![11, 12]))]),
    };

    vec![
        Message::Heartbeat(heartbeat),
        Message::Heartbeat(tests::heartbeat()),
        Message::AgentHeartbeat(AgentHeartbeat {
            tag: TAG,
            view: 1,
            path: 2,
            number: 3,
            echo: ECHO,
            pushed: 4,
            own_age: Duration::from_secs(5),
            above_age: Duration::from_secs(6),
            sibling_age: Duration::from_secs(7),
            snapshot: Some(snapshot),
        }),
        Message::Ping(1),
        Message::Pong(Pong {
            nonce: 1,
            clusters: Few(vec![TAG, 2]),
        }),
        Message::IndirectPing(IndirectPing {
            nonce: 1,
            about: contact(2),
        }),
        Message::PingResult(PingResult {
            nonce: 1,
            clusters: Some(Few(vec![TAG])),
        }),
        Message::ViewDigest(ViewDigest {
            tag: TAG,
            path: 1,
            occupied: 0b110,
            digests: Few(vec![2, 3]),
        }),
        Message::ViewDelta(ViewDelta {
            tag: TAG,
            view: 3,
            slot: 1,
            deputies: Few(vec![2]),
            occupied: 0b110,
            changed: Few(vec![(2, entry())]),
            path: Some(path()),
        }),
    ]
}

fn joins() -> Vec<Message> {
    let node = MemberEntry {
        place: OptionalPosition::default(),
        status: EntryStatus::of(MemberFlags::of(false), None),
        size: 1,
        ..entry()
    };

    vec![
        Message::Join(Join {
            target: 1,
            at: 2,
            moves: true,
            counted: false,
            entry: node,
        }),
        Message::Redirect(Redirect {
            level: 2,
            same: true,
            agents: Few(vec![(contact(3), place())]),
        }),
        Message::Welcome(welcome()),
        Message::Busy((1, Duration::from_secs(2))),
        Message::GetView(TAG),
        Message::NotMember(TAG),
        Message::Leave(Leave {
            tag: TAG,
            slot: 2,
            known: true,
        }),
        Message::EntryUpdate(EntryUpdate {
            tag: TAG,
            slot: 1,
            entry: Some(entry()),
            deputies: Few(vec![2]),
        }),
        Message::GetPath(TAG),
        Message::Path((TAG, path())),
        Message::LabelCount(LabelCount {
            label: LABEL,
            nodes: 1,
            cluster: CLUSTER,
            agent: contact(2),
            parent: Some(contact(3)),
            asks: true,
        }),
        Message::Colocate(Colocate {
            tag: TAG,
            label: LABEL,
            agent: contact(1),
        }),
    ]
}

fn roles() -> Vec<Message> {
    let (old, cluster) = (OLD, CLUSTER);
    vec![
        Message::RoleClaim(RoleClaim {
            cluster,
            entry: entry(),
            voluntary: true,
        }),
        Message::Grant(Grant {
            old,
            cluster,
            up: welcome(),
        }),
        Message::Fenced(Fenced {
            old,
            cluster,
            agent: contact(1),
        }),
        Message::Takeover(Takeover {
            old,
            cluster,
            agent: contact(1),
            slot: 2,
        }),
        Message::RoleTransfer(Box::new(RoleTransfer {
            old,
            view: welcome().view,
            up: Some(welcome()),
            far: Few(vec![contact(1)]),
            silences: Few(vec![(3, Duration::from_secs(2))]),
            adjustments: Few(vec![ADJUSTMENT]),
            missing: 2,
            double: 3,
            barred: Few(vec![NodeId([4; 32])]),
        })),
        Message::BecomeRoot(cluster),
    ]
}

fn reshaping() -> Vec<Message> {
    let (old, cluster) = (OLD, CLUSTER);
    vec![
        Message::Reshape(Reshape {
            cluster,
            add: Some(entry()),
            absorb: Some(old),
        }),
        Message::Reshaped(Reshaped {
            old,
            cluster,
            slot: Some(2),
        }),
        Message::SplitProbe(SplitProbe {
            tag: TAG,
            one: contact(1),
            other: contact(2),
        }),
        Message::SplitDelays(SplitDelays {
            tag: TAG,
            slot: 1,
            one_us: 2,
            other_us: 3,
        }),
        Message::Merge(Merge {
            view: welcome().view,
            missing: 1,
            silences: Few(vec![(3, Duration::from_secs(2))]),
            adjustments: Few(vec![ADJUSTMENT]),
        }),
        Message::Merged(Merged {
            old,
            cluster,
            slot_map: Few(vec![(1, 2)]),
        }),
        Message::Hello(Hello {
            root: cluster,
            height: 2,
            size: 3,
            contacts: Few(vec![contact(4)]),
            relayed: true,
        }),
    ]
}

fn values() -> Vec<Message> {
    let origin = |is_sibling| Origin {
        level: 2,
        slot: 3,
        is_sibling,
    };
    let pushed = |function, is_sibling| {
        PushedRecord::of(KEY, origin(is_sibling), &record(function), &spec(function)).unwrap()
    };
    let records = vec![
        pushed(Function::Sum, false),
        pushed(Function::Sum, true),
        pushed(Function::Count, true),
        pushed(Function::TopK(3), false),
        PushedRecord::gone(KEY, origin(true)),
    ];

    let per_level = KeySpec {
        tolerance: Tolerance::PerLevel([1.0, 2.0, 3.0, 4.0, 5.0, 6.0]),
        mode: Mode::Statistical,
        exact_in_cluster: false,
        ..spec(Function::Mean).eager()
    };
    let defined = |spec, gone| Definition {
        spec,
        version: 2,
        owner: NodeId([3; 32]),
        gone,
    };
    let table = vec![
        (KEY, defined(spec(Function::Sum), false)),
        (KeyId(300), defined(per_level, true)),
    ];

    vec![
        Message::Push(Push {
            tag: TAG,
            number: 2,
            echo: ECHO,
            urgent: true,
            base: 3,
            last: 4,
            records: Few(records),
        }),
        Message::PushAck(PushAck {
            tag: TAG,
            slot: 1,
            pushed: 2,
        }),
        Message::Widths(Widths {
            tag: TAG,
            round: 1,
            widths: Few(vec![(KEY, 2.5)]),
        }),
        Message::GetFullReport(TAG),
        Message::Specs(Specs { table: Few(table) }),
    ]
}

fn audits() -> Vec<Message> {
    let cluster = CLUSTER;
    let row = AuditRow {
        key: KEY,
        value: 1.5,
        error_bound: 2.5,
        count: 4,
        missing: 3,
        age: Duration::from_secs(5),
    };

    vec![
        Message::Audit(Audit {
            cluster,
            member: true,
            keys: Few(vec![KEY]),
        }),
        Message::AuditReply(AuditReply {
            cluster,
            member: true,
            rows: Few(vec![row]),
        }),
        Message::Accusation(Accusation {
            cluster,
            agent: NodeId([1; 32]),
            rank: 2,
            own: true,
            others: false,
            sure: true,
            entry: entry(),
        }),
    ]
}

fn contact(byte: u8) -> Contact {
    Contact {
        id: NodeId([byte; 32]),
        hint: Hint([0xaa, 0xbb].into()),
    }
}

fn place() -> OptionalPosition {
    OptionalPosition::at(Position([-3, 70_000, 5], 900, 40))
}

fn entry() -> MemberEntry {
    MemberEntry {
        contact: contact(30),
        incarnation: 31,
        place: place(),
        status: EntryStatus::of(FLAGS, Some(OLD)).after(32),
        size: 33,
    }
}

fn path() -> Path {
    Few(vec![Ancestor {
        level: 3,
        cluster: OLD,
        agent: contact(34),
        deputies: Few(vec![contact(35)]),
    }])
}

fn welcome() -> Welcome {
    let view = View {
        cluster: CLUSTER,
        level: 2,
        agent: contact(36),
        deputies: Few(vec![1]),
        roster: [(1, entry())].into_iter().collect(),
    };
    Welcome {
        view,
        slot: 1,
        path: path(),
    }
}

/// A report with each kind of change.
fn report(number: u32) -> ValueReport {
    let changes = vec![
        ValueChange::Value(KeyId(1), 1.5),
        ValueChange::Weighted(KeyId(2), 2.5, 0.5),
        ValueChange::Withdrawn(KeyId(3)),
        ValueChange::of_record(KeyId(300), &record(Function::Sum)),
    ];
    ValueReport {
        number,
        seq: 1,
        round: 40,
        age: Duration::from_secs(41),
        full: true,
        partial: true,
        sets: Few(vec![Few(changes)]),
    }
}

fn spec(function: Function) -> KeySpec {
    KeySpec::new(function, (0.0, 100.0), 0.5)
}

fn record(function: Function) -> Record {
    Record {
        summary: summary(function),
        count: 4,
        error_bound: 1.25,
        age: Duration::from_secs(2),
        missing: 3,
        double: 1,
    }
}

fn summary(function: Function) -> Summary {
    let sample = if function == Function::Distinct {
        let mut items = Distinct::default();
        items.insert(0x0123_4567_89ab_cdef);
        Sample::Items(items.into())
    } else {
        Sample::Number(42.0)
    };
    Summary::of(&sample, 7, &spec(function)).unwrap()
}
