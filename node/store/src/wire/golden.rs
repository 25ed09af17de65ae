//! The golden bytes of requests and replies, and of the commands that the log carries.

use std::collections::BTreeMap;

use openraft::{EntryPayload, impls::leader_id_adv::LeaderId};
use opus_apps::{PeerName, PermitClaim, PermitRole};
use opus_core::{OverlayId, testing::Golden};
use opus_ipc::message::state::StateValue;

use super::*;
use crate::{
    command::{Change, Command, Settings, WriteId},
    raft::{Entry, LogId, MemberNode, Membership, Proposal, Vote},
};

const NODE: NodeId = NodeId([20; 32]);
const CURSOR: RangeCursor = RangeCursor {
    host: NODE,
    range: 1,
    is_export: true,
    number: 2,
};
const STAMP: Stamp = Stamp(21, 22);

#[test]
fn requests_keep_their_golden_bytes() {
    let store = StoreId {
        overlay: OverlayId(1),
        group: 2,
    };
    let claim = PermitClaim {
        node: NODE,
        role: PermitRole::Serve,
        serial: 1,
        until_s: Some(2),
    };
    let permit = Permit::sign(claim, "notes", "main", &[3; 32]);

    Golden::new("state-requests")
        .value::<Request>("Request", &(store, Ask::Hello))
        .variants(&[
            Ask::Raft(
                Header(1, 2, STAMP, Some(Stamp(3, 4)), 5),
                RaftAsk::Append(vote(), None, vec![], None),
            ),
            Ask::Hello,
            Ask::Propose(vec![write()]),
            Ask::ReadIndex,
            Ask::Survey,
            Ask::Standing,
            Ask::Call(Some(permit.clone()), StoreCall::Position),
            Ask::Consent {
                owner: NODE,
                generation: 1,
                bytes_max: 2,
            },
            Ask::Join(permit, staged().into()),
        ])
        .variants(&raft_asks())
        .variants(&[
            StoreCall::Position,
            StoreCall::Write(vec![write()]),
            StoreCall::Read {
                query: Query::Secrets,
                age: Age::Local,
                after: 1,
            },
            StoreCall::Survey,
            StoreCall::Range {
                range: Range::Export,
                age: Age::Local,
                after: 1,
            },
            StoreCall::Page {
                cursor: CURSOR,
                number: 3,
            },
        ])
        .variants(&ranges())
        .variants(&[
            Query::Values(vec![key(), EntryKey::secret("token".to_owned())]),
            Query::Secrets,
        ])
        .variants(&[Age::Within(Some(1)), Age::Within(None), Age::Local])
        .variants(&[Command::Write(write()), Command::Configure(settings())])
        .variants(&[
            Change::Set("value".into()),
            Change::Delete,
            Change::Add(-1),
            Change::DeletePrefix,
        ])
        .check();
}

#[test]
fn replies_keep_their_golden_bytes() {
    Golden::new("state-replies")
        .variants::<Reply>(&[Ok(Answer::Consent), Err(fault())])
        .variants(&answers())
        .variants(&[
            RaftAnswer::Appended(Some(log_id(1).into())),
            RaftAnswer::Conflict(log_id(1).into()),
            RaftAnswer::Vote(vote()),
            RaftAnswer::Ballot {
                vote: vote(),
                is_granted: true,
                last: Some(log_id(1).into()),
            },
            RaftAnswer::HandedOver,
        ])
        .variants(&[
            WriteOutcome::Done {
                rev: 1,
                sums: vec![-2],
            },
            WriteOutcome::Refused(fault()),
            WriteOutcome::Expired,
        ])
        .variants(&[CopyRole::Leader, CopyRole::Follower, CopyRole::Joining])
        .check();
}

fn staged() -> StagedStore {
    StagedStore {
        name: "notes".to_owned(),
        owner: NODE,
        table: StateTable {
            generation: 1,
            group: 2,
            hosts: vec![PeerName(NODE)],
            former: Vec::new(),
            node: PeerName(NODE),
            staleness_ms: None,
            bytes_max: 3,
        },
    }
}

fn ranges() -> [Range; 2] {
    [
        Range::Export,
        Range::Keys {
            prefix: key(),
            after: Some(key()),
            has_values: true,
            is_whole: true,
        },
    ]
}

fn raft_asks() -> [RaftAsk; 4] {
    let nodes = BTreeMap::from([(1, MemberNode(NODE))]);
    let membership = Membership::new(vec![[1].into()], nodes).unwrap();
    let last = Some(log_id(1).into());
    let summary = Summary {
        applied: last,
        membership: Some((log_id(2).into(), (&membership).into())),
        totals: totals(),
        digest: 3,
        terms: [log_id(1).into()].into(),
    };

    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Proposal("command".into())),
        EntryPayload::Membership(membership),
    ];
    let entries = (2..).map(log_id).zip(payloads);
    let entries = entries.map(|(log_id, payload)| EntryForm::from(Entry { log_id, payload }));

    [
        RaftAsk::Append(vote(), last, entries.collect(), Some(log_id(0).into())),
        RaftAsk::Vote {
            is_trial: true,
            vote: vote(),
            last,
            handed_over_by: Some(vote()),
        },
        RaftAsk::HandOver {
            vote: vote(),
            to: 2,
            last,
        },
        RaftAsk::Page {
            vote: vote(),
            transfer: 1,
            number: 2,
            rows: vec![("row".into(), "value".into())],
            summary: summary.into(),
            is_last: true,
        },
    ]
}

fn answers() -> [Answer; 14] {
    let values = StateValues::new(2, vec![Some(StateValue::new("value".into(), 1)), None]);
    let page = RangePage {
        generation: 1,
        rev: 2,
        bytes_max: 3,
        is_partial: true,
        rows: vec![("row".into(), "value".into())],
        next: Some(CURSOR),
    };

    let states = [Ok((CopyRole::Leader, 1)), Err("down".to_owned())];
    let members = states.map(|state| SurveyedMember { node: NODE, state });
    let survey = Survey {
        totals: totals(),
        is_settled: true,
        members: members.into(),
    };

    [
        Answer::Raft(STAMP, RaftAnswer::Appended(None)),
        Answer::Stranger(1),
        Answer::Outdated(STAMP),
        Answer::Diverged,
        Answer::Standing(Standing {
            vote: Some(vote()),
            last: Some(log_id(1).into()),
            voters: vec![(1, NODE)],
            leads: true,
        }),
        Answer::Hello(1, 2, 3, CopyRole::Leader),
        Answer::Index(1),
        Answer::Written(1, vec![WriteOutcome::Expired]),
        Answer::Values(values),
        Answer::Secrets(vec![("token".to_owned(), "value".into())]),
        Answer::Survey(survey.into()),
        Answer::Page(page),
        Answer::Refused(fault()),
        Answer::Consent,
    ]
}

fn log_id(index: u64) -> LogId {
    LogId::new(
        LeaderId {
            term: 23,
            node_id: 24,
        },
        index,
    )
}

fn vote() -> VoteForm {
    let leader_id = LeaderId {
        term: 25,
        node_id: 26,
    };
    Vote {
        leader_id,
        committed: true,
    }
    .into()
}

fn key() -> EntryKey {
    EntryKey::in_bucket(Some("bucket"), "key".to_owned())
}

fn write() -> Write {
    Write {
        id: WriteId {
            floor: 27,
            caller: 28,
            number: 29,
        },
        conditions: vec![(key(), 30)],
        changes: vec![(key(), Change::Delete)],
    }
}

fn settings() -> Settings {
    Settings {
        version: 31,
        generation: 32,
        hosts: vec![NODE],
        bytes_max: 33,
    }
}

fn totals() -> StoreTotals {
    StoreTotals {
        settings: Some(settings()),
        rev: 34,
        keys: 35,
        bytes: 36,
        secrets: 37,
        secret_bytes: 38,
    }
}

fn fault() -> Fault {
    Fault {
        help: Some("remedy".to_owned()),
        retry_ms: Some(39),
        ..unavailable("cause")
    }
}
