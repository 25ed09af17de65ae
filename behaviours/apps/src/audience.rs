//! Audiences: the machines that may take a role. All commands and specs share this grammar.
//!
//! An audience is a list of words, separated by commas:
//!
//! | word | means |
//! |---|---|
//! | a peer id | that machine |
//! | a group | its present machines |
//! | `members` | all machines of a closed network, except guests |
//! | `anyone` | every node, guests too |
//! | `any` | `members` in a closed network, and `anyone` in an open one |
//! | `owner` | the nodes with a permit from the owner. Every audience includes them |

use std::{collections::BTreeSet, fmt, str::FromStr};

use opus_core::NodeId;

use crate::{label::is_group_name, peer::PeerName, roster_view::RosterView};

/// Maximum machines and groups in one audience. So many ids take 3,400 of a spec's 8,192 bytes.
pub const AUDIENCE_MAX: usize = 64;

/// The machines that may take a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audience {
    pub circle: Circle,
    pub groups: BTreeSet<String>,
    pub machines: BTreeSet<NodeId>,
}

/// The part of an audience that needs no list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Circle {
    /// The nodes with a permit. Such an audience is *narrow*, and all others are *wide*.
    Owner,
    Members,
    /// The spec lacks the key. It admits as `any` does, but an update keeps the audience in force.
    Omitted,
    Any,
    Anyone,
}

/// Why a text is no audience.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AudienceError {
    #[error("names no one; write machines, groups, members, anyone or owner, with commas between")]
    Empty,
    #[error("has {0:?}, which is no machine or group")]
    Unknown(String),
    #[error("has `all`, which is ambiguous; write members, or anyone to include guests")]
    All,
    #[error("may name at most {AUDIENCE_MAX} machines and groups; put the machines into a group")]
    TooLong,
}

impl Audience {
    pub const OWNER: Self = Self::of(Circle::Owner);
    pub const ANY: Self = Self::of(Circle::Any);
    pub const OMITTED: Self = Self::of(Circle::Omitted);

    /// An audience without machines and groups.
    pub const fn of(circle: Circle) -> Self {
        Self {
            circle,
            groups: BTreeSet::new(),
            machines: BTreeSet::new(),
        }
    }

    /// The words of `text`, as people type them.
    pub fn words(text: &str) -> impl Iterator<Item = &str> {
        text.split(',')
            .map(str::trim)
            .filter(|word| !word.is_empty())
    }

    /// Adds all that `other` names.
    pub fn add(&mut self, other: &Self) {
        self.circle = match self.circle.max(other.circle) {
            Circle::Omitted => Circle::Any,
            circle @ (Circle::Owner | Circle::Members | Circle::Any | Circle::Anyone) => circle,
        };
        self.groups.extend(other.groups.iter().cloned());
        self.machines.extend(&other.machines);
    }

    /// Returns whether it includes `node`, even without a permit.
    pub fn includes(&self, node: NodeId, roster: &RosterView) -> bool {
        let is_in_circle = match self.circle {
            Circle::Owner => false,
            Circle::Members => roster.is_closed && !roster.guests.contains(&node),
            Circle::Omitted | Circle::Any => !roster.guests.contains(&node),
            Circle::Anyone => true,
        };
        is_in_circle
            || self.machines.contains(&node)
            || (self.groups.iter()).any(|group| roster.is_in_group(node, group))
    }

    pub fn is_narrow(&self) -> bool {
        self.circle == Circle::Owner
    }

    /// Returns whether only a closed network can interpret it.
    pub fn needs_roster(&self) -> bool {
        self.circle == Circle::Members || !self.groups.is_empty()
    }

    /// Returns the audience with `members` or `anyone` in place of `any` and of an omitted key.
    #[must_use]
    pub fn resolved(&self, is_closed: bool) -> Self {
        let circle = match self.circle {
            Circle::Omitted | Circle::Any if is_closed => Circle::Members,
            Circle::Omitted | Circle::Any => Circle::Anyone,
            Circle::Owner | Circle::Members | Circle::Anyone => self.circle,
        };
        Self {
            circle,
            ..self.clone()
        }
    }

    /// Errors: [`AudienceError::TooLong`], or a group has an invalid name.
    pub fn check(&self) -> Result<(), AudienceError> {
        if self.groups.len() + self.machines.len() > AUDIENCE_MAX {
            return Err(AudienceError::TooLong);
        }
        match self.groups.iter().find(|group| !is_group_name(group)) {
            Some(group) => Err(AudienceError::Unknown(group.clone())),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Audience {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let circle = match self.circle {
            Circle::Owner if self.groups.is_empty() && self.machines.is_empty() => Some("owner"),
            Circle::Owner => None,
            Circle::Members => Some("members"),
            Circle::Omitted | Circle::Any => Some("any"),
            Circle::Anyone => Some("anyone"),
        };
        let mut words = Vec::from_iter(circle.map(str::to_owned));
        words.extend(self.groups.iter().cloned());
        words.extend(self.machines.iter().map(|&node| PeerName(node).to_string()));
        f.write_str(&words.join(","))
    }
}

impl FromStr for Audience {
    type Err = AudienceError;

    /// Takes each other word for a group, so the caller must replace the names of machines first.
    fn from_str(text: &str) -> Result<Self, AudienceError> {
        Self::words(text).next().ok_or(AudienceError::Empty)?;

        let mut audience = Self::OWNER;
        for word in Self::words(text) {
            let lower = word.to_ascii_lowercase();
            let circle = match lower.as_str() {
                "owner" => Circle::Owner,
                "members" => Circle::Members,
                "any" => Circle::Any,
                "anyone" => Circle::Anyone,
                "all" => return Err(AudienceError::All),
                _ => {
                    match word.parse() {
                        Ok(PeerName(node)) => audience.machines.insert(node),
                        Err(_) => audience.groups.insert(lower),
                    };
                    Circle::Owner
                }
            };
            audience.circle = audience.circle.max(circle);
        }
        audience.check().map(|()| audience)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 4] = [
        NodeId([1; 32]),
        NodeId([2; 32]),
        NodeId([3; 32]),
        NodeId([4; 32]),
    ];

    /// The second node and the fourth are staff, and the last two are guests.
    fn roster() -> RosterView {
        RosterView {
            is_closed: true,
            guests: [NODES[2], NODES[3]].into(),
            groups: [("staff".to_owned(), [NODES[1], NODES[3]].into())].into(),
            ..RosterView::default()
        }
    }

    fn included(text: &str, roster: &RosterView) -> [bool; 4] {
        let audience: Audience = text.parse().unwrap();
        NODES.map(|node| audience.includes(node, roster))
    }

    #[test]
    fn each_word_includes_its_machines() {
        let guest = PeerName(NODES[2]).to_string();
        for (text, expected) in [
            ("owner", [false; 4]),
            ("staff", [false, true, false, true]),
            ("unknown", [false; 4]),
            (&guest, [false, false, true, false]),
            ("members", [true, true, false, false]),
            ("any", [true, true, false, false]),
            ("members,staff", [true, true, false, true]),
            ("anyone", [true; 4]),
        ] {
            assert_eq!(included(text, &roster()), expected, "{text}");
        }
    }

    #[test]
    fn open_network_has_no_members() {
        assert_eq!(included("members", &RosterView::default()), [false; 4]);
        assert_eq!(included("any", &RosterView::default()), [true; 4]);
    }

    #[test]
    fn spellings_give_one_text() {
        let id = PeerName(NODES[0]);
        let typed = format!(" {id}, Staff ,owner,staff,");
        let audience: Audience = typed.parse().unwrap();
        assert_eq!(audience.to_string(), format!("staff,{id}"));
        assert!(audience.is_narrow());
    }

    #[test]
    fn rejects_empty_damaged_and_long_lists() {
        let long: Vec<_> = (0..=AUDIENCE_MAX).map(|n| format!("g{n}")).collect();
        for text in ["", " , ", "all", "a b", "12D3KooWAbc", &long.join(",")] {
            assert!(text.parse::<Audience>().is_err(), "{text}");
        }
    }
}
