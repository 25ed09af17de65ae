//! `overlays APP --tree`: draws the tree of an application.

use std::io::{self, Write};

use opus_api::page::words;
use opus_ipc::message::survey::{OverlayTree, TreeMember};

use super::output::{duration, table};

/// `me`: the peer id of this node.
pub(super) fn draw(to: &mut dyn Write, tree: &OverlayTree, me: &str) -> io::Result<()> {
    writeln!(to, "{}\n{}", tree.app, words::tree_summary(tree, me))?;
    if let Some(gap) = words::tree_gap(tree) {
        writeln!(to, "{gap}")?;
    }
    if tree.age_ms >= 1_000 {
        writeln!(to, "Reports are up to {} old.", duration(tree.age_ms))?;
    }
    let rows = tree
        .nodes
        .iter()
        .zip(branches(&tree.nodes))
        .map(|(member, branch)| {
            let notes = [
                member.label.clone(),
                (member.peer == me).then(|| "(this node)".to_owned()),
                words::member_gap(member).map(|it| format!("({it})")),
            ];
            vec![
                format!(
                    "{branch}{}{}",
                    opus_member::names::ID_PREFIX,
                    words::short_id(&member.peer)
                ),
                words::delay(member.rtt_ms),
                words::rate(member.rate_in),
                words::rate(member.rate_out),
                notes.into_iter().flatten().collect::<Vec<_>>().join(" "),
            ]
        });
    writeln!(to)?;
    table(to, &["NODE", "DELAY", "IN", "OUT", ""], rows)
}

/// The lines to the left of each member.
fn branches(members: &[TreeMember]) -> impl Iterator<Item = String> {
    let mut trunk: Vec<&str> = Vec::new();
    members.iter().enumerate().map(move |(at, member)| {
        let Some(level) = member.depth.checked_sub(1) else {
            return String::new();
        };
        let has_sibling = members[at + 1..]
            .iter()
            .any(|it| it.parent == member.parent);
        trunk.truncate(level.into());
        let branch = trunk.concat() + if has_sibling { "├─ " } else { "└─ " };
        trunk.push(if has_sibling { "│  " } else { "   " });
        branch
    })
}
