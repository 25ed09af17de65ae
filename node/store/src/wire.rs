//! The messages of the protocol `state`: one CBOR request, and one reply.
//!
//! Frequent variants have short names, and Raft's messages are arrays, because an idle group sends
//! nothing else.

use bytes::Bytes;
use opus_apps::{Permit, StateRight, StateTable};
use opus_core::{
    NodeId,
    codec::{self, Limits},
};
use opus_ipc::message::{
    Code, Fault,
    state::{CALL_KEYS_MAX, StateValues},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    app::StoreId,
    command::{StoreTotals, Write, WriteOutcome, bytes_of, check_writes},
    key::{EntryKey, check_size},
    raft::{CopyId, EntryForm, LogIdForm, VoteForm},
    storage::{Row, Summary},
    trust::Standing,
};

#[cfg(test)]
mod golden;

/// Maximum size of a message: the largest call, with the names of its buckets.
pub const MESSAGE_BYTES_MAX: usize = 640 << 10;

const LIMITS: Limits = Limits {
    bytes: MESSAGE_BYTES_MAX,
    depth: 12,
    items: 1 << 14,
    text_keys: true,
};

/// The store, and what is asked of it.
pub(crate) type Request = (StoreId, Ask);

/// After `deadline`, a write may take effect. After any other code, it has none.
pub(crate) type Reply = Result<Answer, Fault>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Ask {
    /// From member to member.
    #[serde(rename = "r")]
    Raft(Header, RaftAsk),
    #[serde(rename = "h")]
    Hello,
    /// From a member to its leader.
    #[serde(rename = "w")]
    Propose(Vec<Write>),
    #[serde(rename = "i")]
    ReadIndex,
    Survey,
    /// From a copy in doubt.
    Standing,
    /// From any node to a host.
    #[serde(rename = "c")]
    Call(Option<Permit>, StoreCall),
    /// Whether the node would become a host.
    Consent {
        owner: NodeId,
        generation: u64,
        bytes_max: u64,
    },
    /// From a founder: the node should keep a copy of a group that no spec names yet.
    Join(Permit, Box<StagedStore>),
}

/// The store that a restore will deploy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StagedStore {
    pub(crate) name: String,
    pub(crate) owner: NodeId,
    pub(crate) table: StateTable,
}

/// The sender's copy, the recipient's, the sender's stamp, the highest seen of the recipient, and
/// the round trip between them in milliseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Header(
    pub(crate) CopyId,
    pub(crate) CopyId,
    pub(crate) Stamp,
    pub(crate) Option<Stamp>,
    pub(crate) u16,
);

/// The syncs of a file, and a number drawn when it was opened. See [`crate::peers`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Stamp(pub(crate) u64, pub(crate) u16);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RaftAsk {
    /// The vote, the previous entry, the entries, and the last committed one.
    #[serde(rename = "a")]
    Append(
        VoteForm,
        Option<LogIdForm>,
        Vec<EntryForm>,
        Option<LogIdForm>,
    ),
    Vote {
        is_trial: bool,
        vote: VoteForm,
        last: Option<LogIdForm>,
        handed_over_by: Option<VoteForm>,
    },
    HandOver {
        vote: VoteForm,
        to: CopyId,
        last: Option<LogIdForm>,
    },
    /// A page of a snapshot.
    Page {
        vote: VoteForm,
        transfer: u64,
        number: u64,
        rows: Vec<Row>,
        summary: Box<Summary>,
        is_last: bool,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum StoreCall {
    /// The index that the host has applied.
    Position,
    /// They apply in this order.
    Write(Vec<Write>),
    /// `after`: an index that the result must include.
    Read {
        query: Query,
        age: Age,
        after: u64,
    },
    Survey,
    /// The first page of a range. `after`: as for a read.
    Range {
        range: Range,
        age: Age,
        after: u64,
    },
    /// A later page. Its reader has had the pages before `cursor`.
    Page {
        cursor: RangeCursor,
        number: u64,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Range {
    /// All secrets and keys.
    Export,
    Keys {
        prefix: EntryKey,
        after: Option<EntryKey>,
        has_values: bool,
        /// Whether the reader will ask for later pages.
        is_whole: bool,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Values(Vec<EntryKey>),
    Secrets,
}

/// How old a read may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Age {
    /// At most this many milliseconds. `None`: any, at a voter.
    Within(Option<u64>),
    /// Whatever this copy has.
    Local,
}

/// A page of a range that a host holds open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RangeCursor {
    pub(crate) host: NodeId,
    pub(crate) range: u64,
    pub(crate) is_export: bool,
    pub(crate) number: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RangePage {
    pub(crate) generation: u64,
    pub(crate) rev: u64,
    pub(crate) bytes_max: u64,
    pub(crate) is_partial: bool,
    pub(crate) rows: Vec<Row>,
    /// `None` at the last page.
    pub(crate) next: Option<RangeCursor>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    #[serde(rename = "r")]
    Raft(Stamp, RaftAnswer),
    /// The recipient has another copy than the header names.
    Stranger(CopyId),
    /// The sender has had this higher stamp before.
    Outdated(Stamp),
    /// Two copies of the group differ, so all stop.
    Diverged,
    Standing(Standing),
    /// The copy, its applied index, its digest there, and its role if it is among the voters.
    #[serde(rename = "h")]
    Hello(CopyId, u64, u64, CopyRole),
    #[serde(rename = "i")]
    Index(u64),
    /// The index of the last write, and the outcome of each.
    #[serde(rename = "w")]
    Written(u64, Vec<WriteOutcome>),
    Values(StateValues),
    Secrets(Vec<(String, Bytes)>),
    Survey(Box<Survey>),
    Page(RangePage),
    /// No other host would answer differently.
    Refused(Fault),
    Consent,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RaftAnswer {
    #[serde(rename = "a")]
    Appended(Option<LogIdForm>),
    Conflict(LogIdForm),
    /// The recipient's vote: higher than that of an append, or after a page.
    Vote(VoteForm),
    Ballot {
        vote: VoteForm,
        is_granted: bool,
        last: Option<LogIdForm>,
    },
    HandedOver,
}

/// A group as one member sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Survey {
    pub(crate) totals: StoreTotals,
    /// Whether a majority has confirmed that exactly the hosts of the settings are members.
    pub(crate) is_settled: bool,
    pub(crate) members: Vec<SurveyedMember>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SurveyedMember {
    pub(crate) node: NodeId,
    /// The role and the applied index, or why the node is down.
    pub(crate) state: Result<(CopyRole, u64), String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CopyRole {
    Leader,
    Follower,
    Joining,
}

impl StoreCall {
    /// The right that a permit needs for this.
    pub(crate) fn right(&self) -> StateRight {
        let has_secret = match self {
            Self::Position | Self::Survey => false,
            Self::Write(writes) => writes.iter().flat_map(Write::keys).any(EntryKey::is_secret),
            Self::Read { query, .. } => match query {
                Query::Values(keys) => keys.iter().any(EntryKey::is_secret),
                Query::Secrets => true,
            },
            Self::Range { range, .. } => match range {
                Range::Export => true,
                Range::Keys { prefix, .. } => prefix.is_secret(),
            },
            Self::Page { cursor, .. } => cursor.is_export,
        };

        if has_secret {
            StateRight::Own
        } else if matches!(self, Self::Write(_)) {
            StateRight::Write
        } else {
            StateRight::Read
        }
    }

    /// Errors: `too_large`.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        match self {
            Self::Write(writes) => check_writes(writes),
            Self::Read {
                query: Query::Values(keys),
                ..
            } => {
                check_size("the keys of a call", keys.len(), CALL_KEYS_MAX)?;
                keys.iter().try_for_each(EntryKey::check)
            }
            Self::Range {
                range: Range::Keys { prefix, after, .. },
                ..
            } => after.iter().chain([prefix]).try_for_each(EntryKey::check),
            Self::Position
            | Self::Survey
            | Self::Read { .. }
            | Self::Range { .. }
            | Self::Page { .. } => Ok(()),
        }
    }

    /// The size of a write's keys and values.
    pub(crate) fn bytes(&self) -> usize {
        if let Self::Write(writes) = self {
            bytes_of(writes)
        } else {
            0
        }
    }
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    codec::encode(message).into()
}

/// Errors: `bad_request`.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Fault> {
    codec::decode(bytes, LIMITS).map_err(|error| Fault::new(Code::BadRequest, error.to_string()))
}

pub(crate) fn unavailable(cause: impl std::fmt::Display) -> Fault {
    Fault::new(Code::Unavailable, cause.to_string())
}

/// The fault of an attempt that may have taken effect.
pub(crate) fn unknown(cause: impl std::fmt::Display) -> Fault {
    Fault::new(Code::Deadline, cause.to_string())
}

pub(crate) fn unexpected() -> Fault {
    unknown("its reply does not fit the request")
}

#[cfg(test)]
mod tests {
    use opus_core::OverlayId;
    use opus_ipc::message::state::{BUCKET_BYTES_MAX, KEY_BYTES_MAX};

    use super::*;
    use crate::command::Change;

    #[test]
    fn largest_call_fits_a_message() {
        let bucket = "b".repeat(BUCKET_BYTES_MAX);
        let key = EntryKey::in_bucket(Some(&bucket), "k".repeat(KEY_BYTES_MAX));
        let value = Change::Set(vec![0; 3 << 10].into());
        let call = StoreCall::Write(vec![Write {
            conditions: vec![(key.clone(), u64::MAX); CALL_KEYS_MAX],
            changes: vec![(key, value); CALL_KEYS_MAX],
            ..Write::default()
        }]);
        assert_eq!((call.check(), call.bytes()), (Ok(()), 512 << 10));

        let store = StoreId {
            overlay: OverlayId(u64::MAX),
            group: u64::MAX,
        };
        decode::<Request>(&encode(&(store, Ask::Call(None, call)))).unwrap();
    }

    #[test]
    fn any_call_that_names_a_secret_needs_the_owner() {
        let secret = || EntryKey::secret("token".to_owned());
        let read = |query| StoreCall::Read {
            query,
            age: Age::Local,
            after: 0,
        };
        let calls = [
            read(Query::Secrets),
            read(Query::Values(vec![secret()])),
            StoreCall::Range {
                range: Range::Keys {
                    prefix: secret(),
                    after: None,
                    has_values: false,
                    is_whole: false,
                },
                age: Age::Local,
                after: 0,
            },
            StoreCall::Write(vec![Write {
                conditions: vec![(secret(), 1)],
                ..Write::default()
            }]),
        ];

        for call in calls {
            assert_eq!(call.right(), StateRight::Own, "{call:?}");
        }
    }
}
