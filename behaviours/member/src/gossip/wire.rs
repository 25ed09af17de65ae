//! The messages of the protocol `roster`.

use opus_core::{Malformed, Wire};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::{roster::BUCKETS, statement::Statement};

/// Statements in one message. So many of the longest kind fit its 8 KiB.
pub(super) const PAGE_MAX: usize = 20;

/// A message between two members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterMessage(pub(super) Body);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// The first message on a connection: the digest of the sender's roster.
    Digest(u64),
    /// The digest of each bucket, if the rosters differ.
    Summary {
        buckets: Vec<u64>,
        wants_reply: bool,
    },
    /// `is_last`: the page completes the answer to a summary.
    Page {
        statements: Vec<Statement>,
        is_last: bool,
    },
    /// Permits the next page.
    Ack,
    Roll(Roll),
}

/// The members that have answered a roll call so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Roll {
    pub(super) call: CallId,
    /// A hash of the sender's list of nodes.
    pub(super) list: u64,
    /// One bit for each node of that list, the lowest first.
    pub(super) present: ByteBuf,
}

/// A number that counts the calls and wraps, and a random one that breaks ties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CallId(pub(super) u32, pub(super) u32);

impl Wire for RosterMessage {
    fn check(&mut self) -> Result<(), Malformed> {
        match &self.0 {
            Body::Summary { buckets, .. } if buckets.len() != BUCKETS => {
                Err(Malformed::Invalid("number of buckets"))
            }
            Body::Page { statements, .. } if statements.len() > PAGE_MAX => {
                Err(Malformed::Invalid("number of statements"))
            }
            Body::Page { statements, .. } => statements.iter().try_for_each(Statement::check),
            Body::Digest(_) | Body::Summary { .. } | Body::Ack | Body::Roll(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, testing::Golden};

    use super::*;
    use crate::{NetworkKey, statement::Claim};

    #[test]
    fn messages_keep_their_golden_bytes() {
        let node = NodeId([1; 32]);
        let statements = vec![
            NetworkKey::new("main", [2; 32]).expulsion(node),
            Statement::unsigned(node, Claim::Seen(3)),
        ];

        Golden::new("roster")
            .value("RosterMessage", &RosterMessage(Body::Ack))
            .variants(&[
                Body::Digest(1),
                Body::Summary {
                    buckets: (0..).take(BUCKETS).collect(),
                    wants_reply: true,
                },
                Body::Page {
                    statements,
                    is_last: true,
                },
                Body::Ack,
                Body::Roll(Roll {
                    call: CallId(1, 2),
                    list: 3,
                    present: vec![0b101].into(),
                }),
            ])
            .check();
    }
}
