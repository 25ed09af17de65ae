//! The local programs in one overlay.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use opus_core::NodeId;
use opus_relay::program_id;

use crate::{
    ctx::Ctx,
    wire::{Program, Programs, Role},
};

/// The local programs in an overlay, by attachment id. Bounded by the table of attachments.
#[derive(Debug, Default)]
pub(crate) struct LocalPrograms {
    /// The programs that receive, including confirmed peers.
    pub(crate) sinks: BTreeSet<u32>,
    /// The programs that send. Unless the application has many senders, there is at most one, and
    /// this node is the root.
    pub(crate) senders: BTreeMap<u32, LocalSender>,
    /// The only source, while it asks the known root whether that still has one.
    pub(crate) claimant: Option<u32>,
    /// Sources that wait until the application has none, in the order of their arrival.
    pub(crate) standbys: VecDeque<u32>,
    /// Whether this node stays in the overlay for the kept frames of senders that have ended.
    pub(crate) keeps_frames: bool,
    /// Whether this node stays in the overlay because partners still fetch a file from it.
    pub(crate) serves_file: bool,
    /// Indices of the ended senders, at most `SENDERS_MAX`. Overflow: the lowest is forgotten.
    pub(crate) ended: BTreeSet<u16>,
}

/// A local program that sends.
#[derive(Debug)]
pub(crate) struct LocalSender {
    pub(crate) id: NodeId,
    pub(crate) program: Program,
    pub(crate) stage: Stage,
}

/// The progress of a sender's attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The root has not accepted it yet.
    Pending,
    /// A standby source that made this node the root. A rival may still outrank it.
    Tentative,
    /// The program has received its reply.
    Confirmed,
}

impl LocalPrograms {
    /// Adds the attachment `att` as a sender, and assigns its id.
    pub(crate) fn add_sender(&mut self, ctx: &mut Ctx, att: u32, stage: Stage) {
        let attachment = ctx
            .attachments
            .get(att)
            .expect("the attachment was admitted");
        let (overlay, name) = (attachment.overlay, attachment.name.clone());
        let receives = attachment.role == Role::Peer;
        let index = if ctx.directory.has_many_senders(overlay) {
            let taken: Vec<u16> = self.senders.values().map(|it| it.program.index).collect();
            ctx.attachments
                .choose_index(overlay, name.as_deref(), &taken)
        } else {
            0
        };
        let sender = LocalSender {
            id: program_id(ctx.me.id, index),
            program: Program {
                index,
                name,
                receives,
            },
            stage,
        };
        self.ended.remove(&index);
        self.senders.insert(att, sender);
    }

    /// Returns the attachment ids of the senders that `keep` selects.
    pub(crate) fn select(&self, keep: impl Fn(&LocalSender) -> bool) -> Vec<u32> {
        let selected = self.senders.iter().filter(|(_, sender)| keep(sender));
        selected.map(|(&att, _)| att).collect()
    }

    /// Returns the senders that have received their reply.
    pub(crate) fn confirmed(&self) -> impl Iterator<Item = &LocalSender> {
        self.senders
            .values()
            .filter(|it| it.stage == Stage::Confirmed)
    }

    /// Returns whether the only sender is a standby source that is not confirmed yet.
    pub(crate) fn is_tentative(&self) -> bool {
        !self.senders.is_empty() && self.senders.values().all(|it| it.stage == Stage::Tentative)
    }

    /// Returns whether this node must be a member of the tree.
    pub(crate) fn needs_tree(&self) -> bool {
        !self.sinks.is_empty() || !self.senders.is_empty() || self.keeps_frames || self.serves_file
    }

    /// Returns whether a program only receives.
    pub(crate) fn listens(&self) -> bool {
        self.sinks.iter().any(|att| !self.senders.contains_key(att))
    }

    /// Returns the programs as a join declares them, the earliest first.
    pub(crate) fn declare(&self) -> Programs {
        Programs {
            senders: self.senders.values().map(|it| it.program.clone()).collect(),
            listens: self.listens(),
            ended: self.ended.clone(),
        }
    }
}
