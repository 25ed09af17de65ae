//! `membership.watch`: the programs that are attached to an application.

use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use super::app::{As, MemberState};
use crate::body::bodies;

/// `membership.watch`: streams the current members, then `{synced: true}`, then changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipWatch {
    /// From `app.attach`.
    pub att: u64,
}

/// A program that is attached to an application.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Peer id of its node.
    pub node: String,
    /// The program, as in `src` of frames and in `to` of `frames.send`.
    pub id: NodeId,
    /// Its role.
    pub role: As,
    /// Its state.
    pub state: MemberState,
    /// Age of this information, ms.
    pub age_ms: u64,
    /// The name from its `app.attach`. Names are neither unique nor verified.
    pub name: Option<String>,
}

impl Member {
    /// Returns a member without a name, with an age of 0.
    pub fn new(node: String, id: NodeId, role: As, state: MemberState) -> Self {
        Self {
            node,
            id,
            role,
            state,
            age_ms: 0,
            name: None,
        }
    }
}

/// Item of `membership.watch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "EventMap", into = "EventMap")]
pub enum MemberEvent {
    /// A new or changed member.
    Member(Member),
    /// All current members have been sent. Repeated when `sinks` changes.
    Synced {
        /// Number of members that only receive, at nodes that do not list them.
        sinks: Option<u64>,
    },
}

bodies!(MembershipWatch, MemberEvent);

/// The two shapes of a [`MemberEvent`] in one map.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct EventMap {
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<NodeId>,
    #[serde(skip_serializing_if = "Option::is_none", rename = "as")]
    role: Option<As>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<MemberState>,
    #[serde(skip_serializing_if = "Option::is_none")]
    age_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    synced: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sinks: Option<u64>,
}

impl EventMap {
    fn member(self) -> Option<Member> {
        Some(Member {
            node: self.node?,
            id: self.id?,
            role: self.role?,
            state: self.state?,
            age_ms: self.age_ms?,
            name: self.name,
        })
    }
}

impl From<MemberEvent> for EventMap {
    fn from(event: MemberEvent) -> Self {
        match event {
            MemberEvent::Member(member) => Self {
                node: Some(member.node),
                id: Some(member.id),
                role: Some(member.role),
                state: Some(member.state),
                age_ms: Some(member.age_ms),
                name: member.name,
                ..Self::default()
            },
            MemberEvent::Synced { sinks } => Self {
                synced: Some(true),
                sinks,
                ..Self::default()
            },
        }
    }
}

impl TryFrom<EventMap> for MemberEvent {
    type Error = &'static str;

    fn try_from(map: EventMap) -> Result<Self, Self::Error> {
        if map.synced == Some(true) {
            return Ok(Self::Synced { sinks: map.sinks });
        }
        let member = map.member().ok_or("neither a member nor synced")?;
        Ok(Self::Member(member))
    }
}
