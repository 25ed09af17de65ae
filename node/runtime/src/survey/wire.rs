//! The messages of the protocol `survey`. Each direction of a substream carries one CBOR item.

use opus_core::{
    Malformed, NodeId, OverlayId,
    codec::{Limits, Wire},
};
use serde::{Deserialize, Serialize};

/// Maximum reports in a reply. Overflow: the first report counts the rest.
pub(super) const REPORTS_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SurveyRequest(pub(super) OverlayId, pub(super) SurveyScope);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum SurveyScope {
    /// From the parent: the receiver and the members below it.
    Branch,
    /// From a child: all members.
    Whole,
}

/// Reports in depth-first order. Empty if the two nodes are not parent and child.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SurveyReply(pub(super) Vec<MemberReport>);

/// One member. Its parent is the last earlier report with a smaller depth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    #[serde(rename = "n")]
    pub node: NodeId,
    #[serde(rename = "d")]
    pub depth: u8,
    #[serde(rename = "s")]
    pub state: ReportState,
    /// Round trip to its parent.
    #[serde(rename = "t")]
    pub rtt_us: Option<u32>,
    /// Payload in and out, bit/s.
    #[serde(rename = "r")]
    pub rates: Option<(u64, u64)>,
    /// Members below it without a report.
    #[serde(rename = "u")]
    pub unlisted: u32,
    #[serde(rename = "a")]
    pub age_ms: u32,
}

/// The origin of a report, the most reliable first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ReportState {
    /// The member itself.
    #[serde(rename = "r")]
    Reported,
    /// A neighbour, because the member did not reply.
    Silent,
    /// A descendant's path to the root.
    Unasked,
}

impl MemberReport {
    pub(super) const fn new(node: NodeId, state: ReportState) -> Self {
        Self {
            node,
            depth: 0,
            state,
            rtt_us: None,
            rates: None,
            unlisted: 0,
            age_ms: 0,
        }
    }
}

impl Wire for SurveyRequest {
    fn check(&mut self) -> Result<(), Malformed> {
        Ok(())
    }
}

impl Wire for SurveyReply {
    const LIMITS: Limits = Limits {
        bytes: 128 * REPORTS_MAX,
        items: 24 * REPORTS_MAX,
        ..Limits::STRICT
    };

    fn check(&mut self) -> Result<(), Malformed> {
        if self.0.len() > REPORTS_MAX {
            return Err(Malformed::Invalid("too many reports"));
        }
        Ok(())
    }
}

/// Each report with its parent. Those at the top get `parent`.
pub fn with_parents(
    parent: Option<NodeId>,
    reports: &[MemberReport],
) -> impl Iterator<Item = (Option<NodeId>, MemberReport)> {
    let mut ancestors = Vec::new();
    reports.iter().map(move |report| {
        ancestors.truncate(report.depth.into());
        let parent = ancestors.last().copied().or(parent);
        ancestors.push(report.node);
        (parent, *report)
    })
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;

    #[test]
    fn messages_keep_their_golden_bytes() {
        let silent = MemberReport::new(NodeId([1; 32]), ReportState::Silent);
        let reported = MemberReport {
            node: NodeId([2; 32]),
            depth: 1,
            state: ReportState::Reported,
            rtt_us: Some(3),
            rates: Some((4, 5)),
            unlisted: 6,
            age_ms: 7,
        };

        Golden::new("survey")
            .value(
                "SurveyRequest",
                &SurveyRequest(OverlayId(1), SurveyScope::Whole),
            )
            .value("SurveyReply", &SurveyReply(vec![silent, reported]))
            .variants(&[SurveyScope::Branch, SurveyScope::Whole])
            .variants(&[
                ReportState::Reported,
                ReportState::Silent,
                ReportState::Unasked,
            ])
            .check();
    }
}
