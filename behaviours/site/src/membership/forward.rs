//! Configuration of the relay for one overlay: its key, edges, senders and local programs.

use opus_apps::{Behind, Spec};
use opus_core::{Contact, NodeId, Time};
use opus_model::Class;
use opus_relay::{Command, CrowdCommand, Policy};

use super::{
    Edges, Membership, census, crowd,
    sealing::{self, Sealing},
};
use crate::{command::Event, ctx::Ctx, plans::needs_redundancy, timer::Timer, wire::FormerSource};

/// The properties of a spec that the relay cannot change while the overlay is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RelayMode {
    class: Class,
    has_many_senders: bool,
    is_signed: bool,
}

impl Membership {
    /// Opens the overlay in the relay with `key`, for frames from `root`.
    pub(crate) fn open_relay(&mut self, ctx: &mut Ctx, key: [u8; 32], root: NodeId) {
        let overlay = self.overlay;
        let Some(mode @ RelayMode { class, .. }) = ctx.directory.spec(overlay).map(mode) else {
            return;
        };
        let before = self.registration.relay.replace((key, mode));
        // The relay can change the key of an open overlay, but not its class.
        let stays_open = before.is_some_and(|(_, before)| before == mode);
        if before.is_some() && !stays_open {
            ctx.relay(Command::Close { overlay });
        }
        if before != Some((key, mode)) {
            ctx.relay(Command::Open {
                overlay,
                class,
                key,
            });
            self.registration.policy = None;
            self.registration.crowd = crowd::SentTerms::default();
            if !stays_open {
                self.keyring.on_relay_opened();
            }
            self.configure_delivery(ctx);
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

    /// Opens the overlay for the previous source first, so that this node can fetch and forward its
    /// kept frames. A node that has the overlay open knows that source already.
    pub(crate) fn open_former(&mut self, ctx: &mut Ctx, former: Option<FormerSource>) {
        let is_new = self.key().is_none() && !ctx.directory.has_many_senders(self.overlay);
        if let Some(former) = former.filter(|it| is_new && it.source != ctx.me.id) {
            self.open_relay(ctx, former.key.into_array(), former.source);
        }
    }

    /// Applies a new spec. Returns whether that changed the [`RelayMode`], so that the overlay was
    /// reopened.
    pub(crate) fn apply_spec(&mut self, ctx: &mut Ctx, now: Time) -> bool {
        let (Some(key), Some((root, _))) = (self.key(), self.current_root(ctx.me.id)) else {
            return false;
        };
        let current = self.registration.relay.map(|(_, mode)| mode);
        if current == ctx.directory.spec(self.overlay).map(mode) {
            self.configure_delivery(ctx);
            return false;
        }
        if current.is_some_and(|it| it.is_signed) && !ctx.directory.is_signed(self.overlay) {
            self.log(ctx, "warn", "has a new version whose frames are not signed");
        }
        self.root.end_plan(ctx, self.overlay);
        self.open_relay(ctx, key, root);
        if self.is_rooted() && self.has_source() {
            self.start_source(ctx);
        }
        census::update(self, ctx, now);
        true
    }

    /// Adds a local program that receives.
    pub(crate) fn add_sink(&mut self, ctx: &mut Ctx, now: Time, att: u32) {
        self.programs.sinks.insert(att);
        if self.key().is_some() {
            self.start_sink(ctx, att);
        }
        self.prefetch_keys(ctx);
        if self.is_rooted() {
            self.list_own_sinks(ctx, now);
        }
    }

    /// Removes a local program from those that receive, if it is one of them.
    pub(crate) fn remove_sink(&mut self, ctx: &mut Ctx, now: Time, att: u32) {
        if !self.programs.sinks.remove(&att) {
            return;
        }
        if self.key().is_some() {
            let overlay = self.overlay;
            ctx.relay(Command::SinkGone { overlay, att });
        }
        if self.is_rooted() {
            self.list_own_sinks(ctx, now);
        }
    }

    /// Registers a local sink with the relay, which fetches the frames sent since it attached.
    fn start_sink(&self, ctx: &mut Ctx, att: u32) {
        if let Some(start) = ctx.attachments.get(att).map(|it| it.start.clone()) {
            let overlay = self.overlay;
            ctx.relay(Command::SinkFrom {
                overlay,
                att,
                start,
            });
        }
    }

    /// Registers the only source with the relay. One of many senders starts once it is listed.
    pub(crate) fn start_source(&self, ctx: &mut Ctx) {
        let (overlay, seq_first) = (self.overlay, ctx.first_sequence());
        if !ctx.directory.has_many_senders(overlay) {
            ctx.relay(Command::Source { overlay, seq_first });
        }
    }

    /// Unregisters the local sender `source` from the relay.
    pub(crate) fn stop_source(&self, ctx: &mut Ctx, source: NodeId) {
        let overlay = self.overlay;
        ctx.relay(if ctx.directory.has_many_senders(overlay) {
            Command::SenderGone { overlay, source }
        } else {
            Command::SourceGone { overlay }
        });
    }

    /// Passes the spec's delivery policy to the relay, unless it has that already.
    fn configure_delivery(&mut self, ctx: &mut Ctx) {
        let overlay = self.overlay;
        if let Some(policy) = ctx.directory.spec(overlay).map(policy)
            && self.registration.policy.replace(policy) != Some(policy)
        {
            ctx.relay(Command::Policy { overlay, policy });
        }
        self.configure_crowd(ctx);
        self.review_seals(ctx);
    }

    /// Applies a change of the audience to the keys of frames.
    pub(crate) fn review_seals(&mut self, ctx: &mut Ctx) {
        if self.keyring.is_active() || sealing::is_secret(ctx, self.overlay) {
            self.sealing(ctx).review(ctx);
        }
    }

    /// See [`Sealing::prefetch_keys`].
    pub(super) fn prefetch_keys(&mut self, ctx: &mut Ctx) {
        if self.keyring.is_active() {
            self.sealing(ctx).prefetch_keys(ctx);
        }
    }

    pub(crate) fn sealing(&mut self, ctx: &Ctx) -> Sealing<'_> {
        let listed = census::member_list(self, ctx).senders.into_iter();
        let senders = listed.map(|sender| sender.node.id);

        let neighbours = self.edges.neighbours().into_iter().map(Contact::bare);
        let members = neighbours
            .chain(self.admitted_by().cloned())
            .chain(self.senders.rows().into_iter().map(|row| row.node))
            .chain(self.helper_search.members().iter().cloned());

        Sealing {
            overlay: self.overlay,
            is_open: self.key().is_some(),
            has_programs: !self.programs.sinks.is_empty() || self.has_source(),
            senders: senders.filter(|&node| node != ctx.me.id).collect(),
            members: members.collect(),
            app: &self.app,
            keyring: &mut self.keyring,
        }
    }

    /// Applies new edges from the overlay machine, and returns the previous ones.
    pub(crate) fn set_edges(&mut self, ctx: &mut Ctx, now: Time, edges: Edges) -> Edges {
        let before = std::mem::replace(&mut self.edges, edges);
        self.reports.set_children(now, &self.edges.children);
        self.configure_edges(ctx);
        for &child in &self.edges.children {
            if !before.children.contains(&child) {
                census::send(self, ctx, child);
            }
        }
        if self.edges.parent != before.parent {
            let overlay = self.overlay;
            ctx.timers
                .set_earliest(Timer::Watch(overlay), now + census::HEARTBEAT_INTERVAL);
            ctx.emit(Event::Members { overlay });
        }
        before
    }

    fn configure_edges(&self, ctx: &mut Ctx) {
        self.configure_mesh(ctx);
        if self.key().is_some() {
            ctx.relay(Command::Edges {
                overlay: self.overlay,
                parent: self.edges.parent,
                children: self.edges.children.clone(),
            });
        }
    }

    /// Passes the mesh and the senders to the relay, and starts the local senders that are listed.
    pub(crate) fn configure_mesh(&self, ctx: &mut Ctx) {
        if self.key().is_none() || !ctx.directory.has_many_senders(self.overlay) {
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
        let listed = list.ids().iter().zip(self.senders.rows());
        let permitted =
            listed.filter(|(_, row)| ctx.access.check_sender(&ctx.directory, overlay, &row.node));
        let mut nodes: Vec<_> = permitted.map(|(&id, row)| (id, row.node.id)).collect();
        let senders = nodes.iter().map(|&(id, _)| id).collect();
        nodes.retain(|(id, node)| id != node);
        ctx.relay(Command::Senders {
            overlay,
            senders,
            nodes: nodes.into_iter().collect(),
            copies: if two_copies { 2 } else { 1 },
        });
        // Frames need an edge, and a tag key that will last.
        let is_current = self
            .current_root(ctx.me.id)
            .is_some_and(|it| list.is_from(it));
        let is_settled = ctx.timers.get(Timer::Settle(overlay)).is_none();
        if is_current && is_settled && self.is_attached() {
            for sender in self
                .programs
                .confirmed()
                .filter(|it| list.ids().contains(&it.id))
            {
                let (source, seq_first) = (sender.id, ctx.first_sequence());
                ctx.relay(Command::Sender {
                    overlay,
                    source,
                    seq_first,
                });
            }
        }
    }

    /// Tells the relay of changes in what this node lends, and in the spec's revocations.
    pub(crate) fn configure_crowd(&mut self, ctx: &mut Ctx) {
        let overlay = self.overlay;
        let Some(spec) = ctx.directory.spec(overlay).filter(|_| self.key().is_some()) else {
            return;
        };

        let revoked = CrowdCommand::Revoked(spec.revoked.clone());
        let lend = CrowdCommand::Lend {
            serves: self.may_forward(ctx),
            limit: ctx.up_limit(self.is_source(ctx)),
        };
        self.registration.crowd.update(ctx, overlay, lend, revoked);
    }
}

fn mode(spec: &Spec) -> RelayMode {
    RelayMode {
        class: spec.class(),
        has_many_senders: spec.has_many_senders(),
        is_signed: spec.is_signed(),
    }
}

/// Returns the relay's form of the spec's table `[delivery]`.
fn policy(spec: &Spec) -> Policy {
    let Some(delivery) = spec.delivery else {
        return Policy::implied(spec.class());
    };
    let behind = match delivery.behind {
        Behind::Wait => opus_relay::Behind::Wait,
        Behind::Skip => opus_relay::Behind::Skip,
    };
    let mut policy = Policy::new(
        behind,
        delivery.patience(),
        delivery.keep_bytes(),
        delivery.keep_for(),
    )
    .with_stall(delivery.stall());
    if delivery.signed {
        policy = policy.with_signatures();
    }
    if let Some(copies) = crowd::piece_copies(spec) {
        policy = policy.with_pieces(copies);
    }
    match spec.sender_copies() {
        Some(_) => policy.with_failover(),
        None => policy,
    }
}
