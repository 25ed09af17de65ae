//! Configuration of the relay for one overlay: its key, edges, senders and local programs.

use opus_apps::Spec;
use opus_core::{NodeId, Time};
use opus_relay::Command;

use super::{Edges, Membership, Phase, SenderList};
use crate::{ctx::Ctx, plans::needs_redundancy};

impl Membership {
    /// Opens the overlay in the relay with `key`, for frames from `root`.
    pub(crate) fn open_relay(&mut self, ctx: &mut Ctx, key: [u8; 32], root: NodeId) {
        let overlay = self.overlay;
        let Some(class) = ctx.directory.spec(overlay).map(Spec::class) else {
            return;
        };
        let before = self.registration.relay.replace((key, class));
        // The relay can change the key of an open overlay, but not its class.
        let stays_open = before.is_some_and(|(_, before)| before == class);
        if before.is_some() && !stays_open {
            ctx.relay(Command::Close { overlay });
        }
        if before != Some((key, class)) {
            ctx.relay(Command::Open {
                overlay,
                class,
                key,
            });
        }
        if ctx.directory.has_many_senders(overlay) {
            self.configure_mesh(ctx);
        } else if root != ctx.me.id {
            let source = root;
            ctx.relay(Command::Root { overlay, source });
        }
        if !stays_open {
            self.configure_edges(ctx);
            for &att in &self.programs.sinks {
                self.start_sink(ctx, att);
            }
        }
    }

    /// Reopens the overlay after a new spec changed its class. Returns `false` if it was not open.
    pub(crate) fn reopen_relay(&mut self, ctx: &mut Ctx) -> bool {
        let (Some(key), Some((root, _))) = (self.key(), self.current_root(ctx.me.id)) else {
            return false;
        };
        self.root.end_plan(ctx, self.overlay);
        self.open_relay(ctx, key, root);
        if self.programs.source.is_some() {
            self.start_source(ctx);
        }
        self.update_senders(ctx);
        true
    }

    /// Registers a local sink with the relay. It resumes only if the source is unchanged.
    pub(crate) fn start_sink(&self, ctx: &mut Ctx, att: u32) {
        let root = self.current_root(ctx.me.id).map(|(root, _)| root);
        let resume = ctx
            .attachments
            .get(att)
            .and_then(|attachment| attachment.resume)
            .filter(|&(source, _)| Some(source) == root)
            .map(|(_, seq)| seq);
        ctx.relay(Command::Sink {
            overlay: self.overlay,
            att,
            resume,
        });
    }

    /// Registers the only source with the relay. One of many senders starts once it is listed.
    pub(crate) fn start_source(&self, ctx: &mut Ctx) {
        let (overlay, seq_first) = (self.overlay, ctx.first_sequence());
        if !ctx.directory.has_many_senders(overlay) {
            ctx.relay(Command::Source { overlay, seq_first });
        }
    }

    /// Applies new edges from the overlay machine, and returns the previous ones.
    pub(crate) fn set_edges(&mut self, ctx: &mut Ctx, now: Time, edges: Edges) -> Edges {
        let before = std::mem::replace(&mut self.edges, edges);
        self.reports.set_children(now, &self.edges.children);
        self.configure_edges(ctx);
        for &child in &self.edges.children {
            if !before.children.contains(&child) {
                self.send_senders(ctx, child);
            }
        }
        before
    }

    fn configure_edges(&self, ctx: &mut Ctx) {
        if ctx.directory.has_many_senders(self.overlay) {
            self.configure_mesh(ctx);
        }
        if self.key().is_some() {
            ctx.relay(Command::Edges {
                overlay: self.overlay,
                parent: self.edges.parent,
                children: self.edges.children.clone(),
            });
        }
    }

    /// Passes the mesh and the senders to the relay, and starts our own source if it is listed.
    fn configure_mesh(&self, ctx: &mut Ctx) {
        if self.key().is_none() {
            return;
        }
        let (overlay, list) = (self.overlay, self.senders.list());
        // The tree edges keep all members connected while the spanner forms. The relay soon prunes
        // the slower ones.
        let neighbours = self.edges.neighbours().into_iter().collect();
        ctx.relay(Command::Mesh {
            overlay,
            neighbours,
        });
        let target = ctx
            .directory
            .spec(overlay)
            .map_or(0.0, |spec| spec.sla.reliability);
        let two_copies = list.has_two_copies() || needs_redundancy(target);
        ctx.relay(Command::Senders {
            overlay,
            senders: list.ids().to_vec(),
            copies: if two_copies { 2 } else { 1 },
        });
        if self.has_source() && list.ids().contains(&ctx.me.id) {
            let seq_first = ctx.first_sequence();
            ctx.relay(Command::Source { overlay, seq_first });
        }
    }

    /// At the root: rebuilds the sender list, and distributes it if it changed.
    pub(crate) fn update_senders(&mut self, ctx: &mut Ctx) {
        let Phase::Rooted { epoch, .. } = self.phase else {
            return;
        };
        if !ctx.directory.has_many_senders(self.overlay) {
            return;
        }
        let (root, has_source) = ((ctx.me.id, epoch), self.programs.source.is_some());
        let two_copies = self.root.second_copy().is_some();
        if self
            .senders
            .rebuild(root, &self.root.roster, has_source, two_copies)
        {
            self.distribute_senders(ctx);
        }
    }

    /// Handles a sender list, which is accepted only from the parent.
    pub(crate) fn on_senders(&mut self, ctx: &mut Ctx, now: Time, from: NodeId, list: SenderList) {
        if ctx.directory.has_many_senders(self.overlay)
            && self.edges.parent == Some(from)
            && let Some(root) = self.current_root(ctx.me.id)
            && self.senders.offer(now, root, list)
        {
            self.distribute_senders(ctx);
        }
    }

    fn distribute_senders(&self, ctx: &mut Ctx) {
        self.configure_mesh(ctx);
        for &child in &self.edges.children {
            self.send_senders(ctx, child);
        }
    }

    pub(super) fn send_senders(&self, ctx: &mut Ctx, child: NodeId) {
        if ctx.directory.has_many_senders(self.overlay) {
            ctx.send(child, self.senders.list().to_message(self.overlay));
        }
    }

    /// Prepares a member of an overlay with many senders to become the root. Returns the tag key to
    /// keep, so that the other senders can continue, or `None` if there is no traffic to take over.
    pub(crate) fn inherit(&mut self, ctx: &Ctx, now: Time) -> Option<[u8; 32]> {
        let key = self
            .key()
            .filter(|_| ctx.directory.has_many_senders(self.overlay))?;
        let former_root = self.current_root(ctx.me.id).map(|(root, _)| root);
        self.senders.inherit(now, former_root);
        Some(key)
    }
}
