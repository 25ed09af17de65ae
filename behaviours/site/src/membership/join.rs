//! Joining an overlay, admitting others as its root, and leaving it.

use opus_apps::{AppKind, KNOB_MILLI_DEFAULT, PermitRole, Spec};
use opus_core::{Contact, NodeId, Time};
use opus_overlay::Command;
use opus_relay::program_id;
use rand::RngExt;

use super::{Edges, JoinRoute, Membership, Phase, census, crowd};
use crate::{
    apps::sync,
    command::Event,
    config,
    ctx::{Ctx, Interest},
    root::{self, RosterEntry},
    timer::{Timer, jitter},
    uplink::UplinkShare,
    wire::{
        JoinRefusal, JoinRequest, MemberState, Message, Programs, ProxiedWelcome, Role, SAMPLE_MAX,
        Welcome,
    },
};

/// Unanswered joins after which a sender suspects that the root is dead, and starts a claim.
const UNANSWERED_MAX: u32 = 2;

/// Joins through a proxy before a receiver dials the root. The first may only make the proxy dial.
const PROXY_TRIES: u32 = 4;

impl Membership {
    /// Asks the root for admission, and schedules a retry with exponential backoff. Returns whether
    /// the root may be dead, because several joins went unanswered.
    pub(crate) fn request_admission(&mut self, ctx: &mut Ctx, now: Time) -> bool {
        let unit = ctx.rng.random();
        let Phase::Joining { root, tries, .. } = &mut self.phase else {
            return false;
        };
        // The root may have announced a new address under the same epoch.
        if let Some(known) = ctx.directory.root(self.overlay)
            && known.root.id == root.id
        {
            root.clone_from(&known.root);
        }
        let wait = config::JOIN_RETRY.nth(*tries);
        match *tries {
            0 => self.registration.route = JoinRoute::Open,
            PROXY_TRIES => self.registration.route = JoinRoute::Direct,
            _ => {}
        }
        *tries = tries.saturating_add(1);
        let is_unanswered =
            *tries > UNANSWERED_MAX && !ctx.elections.get(self.overlay).is_disputed(now, root.id);
        ctx.timers
            .set(Timer::Join(self.overlay), now + jitter(wait, unit));

        self.reach_root(ctx);
        is_unanswered
    }

    /// Repeats a pending join at once if the root has a new address, such as its first circuit.
    pub(crate) fn on_root_address(&mut self, ctx: &mut Ctx, announced: &Contact) {
        if let Phase::Joining { root, .. } = &mut self.phase
            && root.id == announced.id
            && root != announced
        {
            root.clone_from(announced);
            self.reach_root(ctx);
        }
    }

    /// Returns whether this node's last join went through `peer`.
    pub(crate) fn has_asked_proxy(&self, peer: NodeId) -> bool {
        self.registration.route == JoinRoute::Proxy(peer)
    }

    /// Returns whether a live root has admitted this node without a connection to it.
    pub(crate) fn has_joined_by_proxy(&self) -> bool {
        matches!(self.registration.route, JoinRoute::Proxy(_)) && self.root_watch.lost.is_none()
    }

    /// Asks the root itself, because the proxy has passed on no welcome.
    pub(crate) fn bypass_proxy(&mut self, ctx: &mut Ctx) {
        self.registration.route = JoinRoute::Direct;
        self.share.reports.mark_reported(None);
        self.reach_root(ctx);
    }

    /// Sends the pending join, or dials the root for it.
    fn reach_root(&mut self, ctx: &mut Ctx) {
        let Some(root) = self.joining_at().cloned() else {
            return;
        };

        let has_proxy = self.proxy(ctx).is_some();
        if !has_proxy {
            ctx.want(&root, self.overlay, Interest::Join);
        }
        if has_proxy || ctx.is_connected(root.id) {
            self.send_join(ctx, root.id);
        }
    }

    /// Returns the public node that passes on this node's joins, if they would take a circuit.
    fn proxy(&self, ctx: &Ctx) -> Option<NodeId> {
        let root = self.joining_at().or(self.admitted_by())?;
        if !ctx.needs_circuit(root)
            || self.registration.route == JoinRoute::Direct
            || !self.allows_proxy(ctx, self.role(), &self.programs.declare())
        {
            return None;
        }

        ctx.helper().map(|helper| helper.id)
    }

    /// Returns whether a join needs no proof of its origin: it only asks to receive what any node
    /// may.
    fn allows_proxy(&self, ctx: &Ctx, role: Role, programs: &Programs) -> bool {
        let is_open = |spec: &Spec| {
            matches!(spec.kind, AppKind::Multicast | AppKind::MultiSender)
                && !spec.requires(PermitRole::Receive)
        };
        let only_receives =
            role == Role::Sink && programs.senders.is_empty() && programs.ended.is_empty();
        only_receives && ctx.directory.spec(self.overlay).is_some_and(is_open)
    }

    /// At the root: returns whether to believe a proxy. It cannot overrule a node's own join.
    fn accepts_proxied(&self, ctx: &Ctx, join: &JoinRequest) -> bool {
        let id = join.contact.id;
        ctx.me.is_behind_router()
            && id != ctx.me.id
            && self.root.roster.admits_proxied(id)
            && self.allows_proxy(ctx, join.role, &join.programs)
    }

    /// Sends a join with a new generation.
    pub(crate) fn send_join(&mut self, ctx: &mut Ctx, root: NodeId) {
        self.reports.set_generation(ctx.next_generation());
        self.repeat_join(ctx, root);
    }

    /// Sends a join with the current generation, so the root keeps this member's state.
    pub(crate) fn repeat_join(&mut self, ctx: &mut Ctx, root: NodeId) {
        let uplink = self.uplink(ctx);
        self.share.reports.mark_reported(uplink);
        let proxy = self.proxy(ctx);
        if let Some(proxy) = proxy {
            self.registration.route = JoinRoute::Proxy(proxy);
        }

        let join = JoinRequest {
            overlay: self.overlay,
            role: self.role(),
            contact: ctx.me.clone(),
            generation: self.reports.generation(),
            uplink,
            stranded: self.share.reports.is_stranded(),
            programs: self.programs.declare(),
            permit: ctx
                .access
                .own_permit(&ctx.directory, self.overlay)
                .map(Box::new),
        };
        match proxy {
            Some(proxy) => ctx.send(proxy, Message::JoinVia(join)),
            None => ctx.send(root, Message::Join(join)),
        }
    }

    /// Returns to the joining phase after a change of role, keeping the edges. Returns `false` if
    /// there is no other root to ask.
    pub(crate) fn restart_join(&mut self, ctx: &mut Ctx) -> bool {
        self.registration.role_since = ctx.next_generation();
        match &self.phase {
            Phase::Member { root, epoch } | Phase::Joining { root, epoch, .. } => {
                self.phase = Phase::Joining {
                    root: root.clone(),
                    epoch: *epoch,
                    tries: 0,
                };
                true
            }
            Phase::Waiting | Phase::Rooted { .. } => false,
        }
    }

    /// Returns whether `welcome` answers the pending join, and not one in this node's previous role
    /// or in the root's previous epoch. An announcement can overtake a welcome.
    pub(crate) const fn is_answered_by(&self, welcome: &Welcome) -> bool {
        matches!(self.phase, Phase::Joining { epoch, .. } if welcome.epoch >= epoch)
            && welcome.generation >= self.registration.role_since
    }

    /// Cancels the retries of a join, and releases the connection to the root.
    pub(crate) fn stop_joining(&self, ctx: &mut Ctx) {
        ctx.timers.clear(Timer::Join(self.overlay));
        if let Some(root) = self.joining_at() {
            ctx.unwant(root.id, self.overlay, Interest::Join);
        }
    }

    /// Reports changed restrictions to the root, which is dialled if necessary.
    pub(crate) fn report_uplink(&mut self, ctx: &mut Ctx) {
        let is_due = self.share.reports.is_outdated(self.uplink(ctx))
            && self.is_attached()
            && !self.is_helper();
        let Some(root) = self.admitted_by().filter(|_| is_due).cloned() else {
            self.share.reports.release_root(ctx, self.overlay);
            return;
        };
        let has_proxy = self.proxy(ctx).is_some();
        if !has_proxy {
            self.share.reports.dial_root(ctx, self.overlay, &root);
        }
        if has_proxy || ctx.is_connected(root.id) {
            self.repeat_join(ctx, root.id);
        }
    }

    /// Handles a parent search that failed because of the members' limits.
    pub(crate) fn on_no_child_slot(&mut self, ctx: &mut Ctx) {
        let Some(root) = self.admitted_by().map(|root| root.id) else {
            return;
        };
        self.share.reports.on_search_failed();
        if !self.share.reports.is_stranded() || self.is_helper() {
            return;
        }
        if self.share.reports.is_newly_stranded() {
            let what = "finds no parent: the limits of the members leave no free child slot";
            self.log(ctx, "warn", what);
        }
        if ctx.is_connected(root) || self.proxy(ctx).is_some() {
            self.send_join(ctx, root);
        }
    }

    /// At the root: adds a node to the roster. The caller completes the welcome with the rate.
    pub(crate) fn admit(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        mut join: JoinRequest,
        is_proxied: bool,
    ) -> Result<Welcome, JoinRefusal> {
        let (&Phase::Rooted { epoch, .. }, Some(key)) = (&self.phase, self.key()) else {
            return Err(JoinRefusal::NotRoot);
        };
        if is_proxied && !self.accepts_proxied(ctx, &join) {
            return Err(JoinRefusal::Full);
        }
        let (id, generation, permit) = (join.contact.id, join.generation, join.permit.as_deref());
        let role = ctx
            .access
            .admit_member(&ctx.directory, self.overlay, id, join.role, permit);
        let role = role.ok_or(JoinRefusal::Full)?;
        if role == Role::Sink {
            join.programs.senders.clear();
        }
        let spec = ctx.directory.spec(self.overlay);
        let is_unicast = spec.is_some_and(|spec| spec.kind == AppKind::Unicast);
        let roster = &mut self.root.roster;
        if is_unicast && roster.iter().any(|(other, _)| other != id) {
            return Err(JoinRefusal::Taken);
        }
        let changed = roster
            .enter(join.contact, role, generation, now)
            .ok_or(JoinRefusal::Full)?;
        roster.set_uplink(now, id, join.uplink, join.stranded);
        roster.set_proxied(id, is_proxied);
        let was_idle = roster.get(id).map(RosterEntry::is_idle);
        let is_sender = |spec: &&Spec| spec.is_reliable_group() && ctx.may_send(self.overlay, id);
        if let Some(spec) = spec.filter(is_sender) {
            for &index in &join.programs.ended {
                let until = now + census::keep_time(spec);
                self.root.senders.add_ended(id, index, until);
            }
        }
        roster.set_programs(id, generation, join.programs);
        let changed = changed || was_idle != roster.get(id).map(RosterEntry::is_idle);
        if is_unicast {
            // A report must not restore the previous sink next to the new one.
            roster.forget_missing();
        }
        let proxied = is_proxied.then(|| ProxiedWelcome {
            member: id,
            may_connect: roster.len() <= ctx.config.cap.into(),
        });
        let members = self.sample_for(ctx, id, proxied);
        self.request_root_helper(ctx);
        if changed {
            self.emit_member(ctx, now, id, role, MemberState::Joining);
        }
        // A member may have started or stopped sending without a change of state.
        self.root.senders.on_heartbeat(id);
        census::on_member_change(self, ctx, now);
        // Replicas serve clients even if their frames are not carried.
        let is_service = ctx
            .directory
            .spec(self.overlay)
            .is_some_and(|it| it.kind == AppKind::Service);
        let table = &self.root.senders;
        let is_accepted = |index| is_service || table.has_accepted(program_id(id, index));
        let accepted = self.root.roster.retain_senders(id, is_accepted);
        Ok(Welcome {
            overlay: self.overlay,
            accepted,
            former: self.root.handover.former(now),
            generation,
            epoch,
            key: key.into(),
            members,
            rate: None,
            proxied,
        })
    }

    /// At the root: returns the members that a newcomer tries first.
    fn sample_for(
        &self,
        ctx: &mut Ctx,
        id: NodeId,
        proxied: Option<ProxiedWelcome>,
    ) -> Vec<Contact> {
        let mut members = self.root.roster.sample(id, &mut ctx.rng);
        members.sort_by_key(|member| member.hint.router());

        // Helpers come first, because a newcomer behind a router may reach no other member. In a
        // crowd, each turns to its own proxy instead.
        if proxied.is_none_or(|proxied| proxied.may_connect) {
            members.splice(
                0..0,
                self.helper_search
                    .helpers_among(&self.edges.children)
                    .cloned(),
            );
        }
        members.truncate(SAMPLE_MAX);
        members
    }

    /// Announces this node as the root, with an epoch above all known ones.
    pub(crate) fn announce_root(&mut self, ctx: &mut Ctx) {
        let epoch = sync::outbid_root(ctx, self.overlay);
        self.phase = Phase::Rooted {
            epoch,
            draining: !self.has_source(),
        };
        let msg = format!("this node roots {}, epoch {epoch}", self.app);
        ctx.log("info", "overlay", msg);
    }

    /// Announces that this root has withdrawn. Returns `false` if this node is not the root.
    pub(crate) fn announce_withdrawal(&self, ctx: &mut Ctx) -> bool {
        let Phase::Rooted { epoch, .. } = self.phase else {
            return false;
        };
        sync::spread_own_root(ctx, self.overlay, epoch, true);
        true
    }

    /// Records the root of the tree. Returns the command that makes the overlay machine join the
    /// tree or switch to that root.
    pub(crate) fn set_tree_root(&mut self, ctx: &mut Ctx, root: &Contact) -> Command {
        let (id, overlay, root) = (ctx.next_id(), self.overlay, root.clone());
        if self.registration.tree_root.replace(root.clone()).is_some() {
            return Command::Reroot { overlay, root };
        }
        self.registration.join_id = id;
        Command::Join {
            id,
            overlay,
            root,
            kind: overlay_kind(ctx.directory.spec(overlay)),
            cap: ctx.config.cap,
        }
    }

    /// Passes members to the overlay machine and the address book. `near` marks them as nearby.
    pub(crate) fn introduce(&self, ctx: &mut Ctx, members: Vec<Contact>, near: bool) {
        if members.is_empty() || !self.is_in_tree() {
            return;
        }
        for contact in &members {
            ctx.emit(Event::Contact(contact.clone()));
        }
        ctx.overlay(Command::Introduce {
            overlay: self.overlay,
            members,
            near,
        });
    }

    /// Sets the overlay's knob if this node is the root. Attachments are not affected.
    pub(crate) fn set_knob(&self, ctx: &mut Ctx, knob_milli: u32) {
        if self.is_rooted() {
            root::set_knob(ctx, self.overlay, knob_milli);
        }
    }

    /// Leaves the tree and closes the overlay in the relay. Returns the former edges.
    ///
    /// The membership remains, so that local programs can wait for the next root.
    pub(crate) fn leave_tree(&mut self, ctx: &mut Ctx) -> Edges {
        let overlay = self.overlay;
        self.report_leaving(ctx);
        self.root.end_plan(ctx, overlay);
        self.helper_search.stop(ctx, overlay);
        crowd::release_partners(ctx, overlay);
        self.share.reports.release_root(ctx, overlay);
        self.share = UplinkShare::default();
        self.delivery.reset(ctx, overlay);
        self.reports.clear();
        self.senders.clear();
        self.programs.keeps_frames = false;
        self.programs.serves_file = false;
        ctx.timers.clear(Timer::Report(overlay));
        ctx.timers.clear(Timer::Flush(overlay));
        let id = ctx.next_id();
        if self.registration.tree_root.take().is_some() {
            ctx.overlay(Command::Leave { id, overlay });
        }
        if self.registration.relay.take().is_some() {
            ctx.relay(opus_relay::Command::Close { overlay });
        }
        std::mem::take(&mut self.edges)
    }
}

/// Returns the topology that an application needs, or a tree if its spec is unknown.
fn overlay_kind(spec: Option<&Spec>) -> opus_overlay::OverlayKind {
    let alpha_milli = spec.map_or(KNOB_MILLI_DEFAULT, Spec::knob_milli);
    match spec.map(|spec| spec.kind) {
        Some(AppKind::MultiSender | AppKind::Service) => opus_overlay::OverlayKind::Spanner {
            k_milli: alpha_milli,
        },
        Some(AppKind::Multicast | AppKind::Unicast) | None => {
            opus_overlay::OverlayKind::Last { alpha_milli }
        }
    }
}
