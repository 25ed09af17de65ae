//! Read-only access to the site manager, for the node and the simulator.

use opus_apps::{AppRef, PermitRole, Spec};
use opus_core::{NodeId, OverlayId, Time};
use opus_model::audience::Choice;
use opus_relay::FlowStats;

use super::Site;
use crate::{
    apps::{KnownApp, LocalDirectory},
    command::Refusal,
    election::Election,
    membership::{Membership, Phase, census},
    plans::PlanView,
    policy::{Carry, Participation, Restraint},
    root::KnobChoice,
    summary::Summary,
    uplink::Shortage,
    view::{AppRow, AppState, AttachmentRow, MemberList, MemberView, Obstacle},
};

impl Site {
    /// Returns all known applications, ordered by overlay.
    pub fn apps(&self) -> impl Iterator<Item = AppRow<'_>> {
        self.ctx.directory.iter().map(|known| self.row(known))
    }

    /// Finds the application that `app` refers to. A short name must be pinned or unique.
    ///
    /// Errors: [`Refusal::NotFound`], [`Refusal::Ambiguous`].
    pub fn app(&self, app: &AppRef) -> Result<AppRow<'_>, Refusal> {
        self.ctx.directory.find(app).map(|known| self.row(known))
    }

    /// Returns the overlay of the application that `app` refers to. Errors: as for [`Site::app`].
    pub fn overlay_of(&self, app: &AppRef) -> Result<OverlayId, Refusal> {
        self.ctx.directory.find(app).map(|known| known.app.overlay)
    }

    /// The full name of the application with this overlay.
    pub fn name_of(&self, overlay: OverlayId) -> Option<&AppRef> {
        Some(&self.ctx.directory.get(overlay)?.app.app)
    }

    /// Returns the pinned names and the other state that the node must store besides the specs.
    pub fn local_directory(&self) -> LocalDirectory {
        self.ctx.directory.local()
    }

    /// Returns a number that increases whenever [`Site::local_directory`] changes.
    pub const fn local_revision(&self) -> u64 {
        self.ctx.directory.revision()
    }

    /// Returns the state of a [`crate::DirectoryCommand::Refresh`].
    pub fn refresh_progress(&self, id: u64) -> crate::RefreshProgress {
        self.ctx.directory.refreshes.progress(id)
    }

    /// Returns the specs that have displaced one of the same version that was deployed here.
    pub fn overruling_specs(&self) -> impl Iterator<Item = &opus_apps::App> {
        self.ctx
            .directory
            .iter()
            .filter(|known| known.has_overruled_own)
            .map(|known| &known.app)
    }

    /// Returns the spec in force for `overlay`.
    pub fn spec(&self, overlay: OverlayId) -> Option<&Spec> {
        self.ctx.directory.spec(overlay)
    }

    /// Returns the members of `overlay`, ordered by id. Empty unless this node is the root.
    pub fn members(&self, overlay: OverlayId) -> Vec<MemberView> {
        let Some(membership) = self.memberships.rooted(overlay) else {
            return Vec::new();
        };
        let members = membership
            .root
            .roster
            .iter()
            .filter(|(_, it)| !it.is_idle());
        let members = members.map(|(_, member)| MemberView {
            contact: member.contact.clone(),
            role: member.role,
            state: member.state,
        });
        members.collect()
    }

    /// Returns the senders of `overlay` and the number of its sinks.
    pub fn member_list(&self, overlay: OverlayId) -> MemberList {
        let membership = self.memberships.get(overlay);
        membership.map_or_else(MemberList::default, |it| census::member_list(it, &self.ctx))
    }

    /// Returns the source id of the frames of the local program `att`.
    pub fn program_id(&self, att: u32) -> Option<NodeId> {
        let membership = self.memberships.get(self.ctx.attachments.get(att)?.overlay);
        let sender = membership.and_then(|membership| membership.programs.senders.get(&att));
        Some(sender.map_or(self.ctx.me.id, |it| it.id))
    }

    /// Returns whether `node` may take `role` in `overlay`: the audience includes it, or this node
    /// has seen its permit.
    pub fn allows(&self, overlay: OverlayId, node: NodeId, role: PermitRole) -> bool {
        self.ctx
            .access
            .allows(&self.ctx.directory, overlay, node, role)
    }

    /// Returns the guests, groups and names of a closed network.
    pub const fn roster(&self) -> &std::sync::Arc<opus_apps::RosterView> {
        self.ctx.directory.roster()
    }

    /// Returns whether this node is a guest of its network.
    pub fn is_guest(&self) -> bool {
        self.ctx.is_guest(self.ctx.me.id)
    }

    /// Errors: this node is a guest, and takes no role in `app`. Lists then omit it.
    pub fn check_visible(&self, app: &opus_apps::App) -> Result<(), Refusal> {
        let (me, roster) = (self.ctx.me.id, self.roster());
        if !self.is_guest() || app.spec.admits_in_any_role(me, roster) {
            return Ok(());
        }
        let denial = crate::access::denial(app, roster, me, "use it", None);
        Err(Refusal::Denied(denial))
    }

    /// Checks that the short name of `app` means that application, or that this node may claim it.
    pub fn check_claim(&self, name: &str, owner: &[u8; 32]) -> Result<(), opus_apps::NameTaken> {
        let mut apps = self.ctx.directory.iter().map(|known| &known.app);
        let has_namesake = apps
            .any(|app| app.spec.name == name && !app.spec.retired && app.signed.owner() != owner);
        (self.roster()).check_claim(name, owner, self.ctx.me.id, has_namesake)
    }

    /// Returns whether the spec or a local replica makes a service private.
    pub fn is_private(&self, service: OverlayId) -> bool {
        self.ctx.access.is_private(&self.ctx.directory, service)
    }

    /// Returns whether the clients at `node` may reach the local replicas of a service.
    /// [`crate::Event::Members`] follows each change that ends this right.
    pub fn may_connect(&self, service: OverlayId, node: NodeId) -> bool {
        self.ctx
            .access
            .may_connect(&self.ctx.directory, service, node)
    }

    /// Errors: this node is outside the audience, and none of the encoded `permits` is valid.
    pub fn check_client(&self, service: OverlayId, permits: &[Vec<u8>]) -> Result<(), Refusal> {
        self.ctx
            .access
            .check_client(&self.ctx.directory, service, permits)
    }

    /// Returns all local attachments, ordered by id.
    pub fn attachments(&self) -> Vec<AttachmentRow> {
        let rows = self
            .ctx
            .attachments
            .iter()
            .map(|(att, attachment)| AttachmentRow {
                att,
                app: attachment.app.clone(),
                overlay: attachment.overlay,
                role: attachment.role,
                state: self.state(attachment.overlay),
            });
        rows.collect()
    }

    /// Returns the state of the application of `overlay` at this node.
    pub fn state(&self, overlay: OverlayId) -> AppState {
        let retired = self.spec(overlay).is_some_and(|spec| spec.retired);
        match self.memberships.get(overlay) {
            _ if retired => AppState::Retired,
            Some(membership) if !membership.is_helper() => {
                membership_state(membership, self.ctx.elections.get(overlay))
            }
            Some(_) | None => self
                .services
                .held
                .state(overlay, self.ctx.me.id)
                .unwrap_or(AppState::Unattached),
        }
    }

    /// Returns why the local programs of `overlay` have no path to its root. `None` if they have
    /// one, or if no root is announced.
    pub fn obstacle(&self, overlay: OverlayId) -> Option<Obstacle> {
        let membership = self.memberships.get(overlay).filter(|it| !it.is_helper())?;
        let (root, is_admitted) = match &membership.phase {
            Phase::Joining { root, .. } => (root.id, false),
            Phase::Member { root, .. } => (root.id, true),
            Phase::Waiting | Phase::Rooted { .. } => return None,
        };
        Some(match membership.edges().path.last() {
            Some(&top) if top == root => return None,
            Some(&top) if is_admitted => Obstacle::CutOff(top),
            _ if is_admitted && membership.share.reports.is_stranded() => Obstacle::NoChildSlot,
            _ if is_admitted && membership.has_joined_by_proxy() => Obstacle::NoParent,
            _ if !self.ctx.is_connected(root) => Obstacle::RootUnreachable(root),
            _ if is_admitted => Obstacle::NoParent,
            _ => Obstacle::NotAdmitted(root),
        })
    }

    /// Returns an event for each member of the cell whose address has changed, which dicast does
    /// not report. A home joins its cell before it has a relay.
    pub fn outdated_cell_members(&self, dicast: &opus_dicast::Dicast) -> Vec<crate::CellEvent> {
        let entries = dicast
            .leaf()
            .into_iter()
            .flat_map(|(view, _)| view.roster.iter());
        let outdated = entries.filter(|(_, entry)| self.cell.is_outdated(&entry.contact));
        outdated
            .map(|(_, entry)| crate::CellEvent::Up(entry.contact.clone()))
            .collect()
    }

    /// Returns the homes that this node feeds in `overlay` without a child slot, or expects to.
    pub fn guests(&self, overlay: OverlayId) -> Vec<NodeId> {
        self.memberships
            .get(overlay)
            .map_or_else(Vec::new, |membership| membership.guests().collect())
    }

    /// Returns the last request for help from a home that this node had no room for.
    pub const fn turned_away(&self) -> Option<crate::help::TurnedAway> {
        self.turned_away
    }

    /// Returns this node's parent and children in `overlay`.
    pub fn edges(&self, overlay: OverlayId) -> Option<(Option<NodeId>, &[NodeId])> {
        let edges = self.memberships.get(overlay)?.edges();
        Some((edges.parent, &edges.children))
    }

    /// Returns why this node takes part in `overlay`, or `None` if it does not.
    ///
    /// A root whose source has left counts as [`Participation::Attached`] until it leaves the
    /// overlay.
    pub fn participation(&self, overlay: OverlayId) -> Option<Participation> {
        let by_attachment = self.ctx.attachments.participation(overlay);
        by_attachment.or_else(|| match self.memberships.get(overlay) {
            Some(membership) if membership.is_helper() => Some(Participation::Plan),
            Some(_) => Some(Participation::Attached),
            None => self
                .assignments
                .contains(overlay)
                .then_some(Participation::Plan),
        })
    }

    /// Returns whether the upload limit or the measured line is below 1 Mbit/s.
    pub fn is_narrow(&self) -> bool {
        self.ctx.is_narrow()
    }

    /// Returns whether the owner's policy lets this node work for other nodes in `overlay`: in
    /// plans, as a helper, and with market slots.
    pub fn carries(&self, overlay: OverlayId) -> bool {
        self.ctx.carries(overlay)
    }

    /// Returns whether `owner` is among [`crate::Lending::owners`].
    pub fn is_own(&self, owner: &[u8; 32]) -> bool {
        self.ctx.policy.owners.contains(owner)
    }

    /// Returns whether the application is a deployed site or component.
    pub fn is_hosted(&self, overlay: OverlayId) -> bool {
        self.spec(overlay).is_some_and(|it| it.content.is_some())
    }

    /// Returns whether the application is a deployed site.
    pub fn is_site(&self, overlay: OverlayId) -> bool {
        self.ctx.directory.is_site(overlay)
    }

    /// Returns whether the node is about to stop.
    pub const fn is_draining(&self) -> bool {
        self.ctx.draining
    }

    /// Returns whether applications that this node does not know yet may lease its slots.
    pub fn carries_any(&self) -> bool {
        self.ctx.policy.carry == Carry::All && self.restraint() == Restraint::None
    }

    /// Returns the last reported restriction due to the monthly volume and the memory limit.
    pub const fn restraint(&self) -> Restraint {
        self.ctx.policy.restraint
    }

    /// Returns the trees rooted here in which members lack a parent because of upload limits.
    pub fn shortages(&self, now: Time) -> Vec<Shortage> {
        let rooted = self.memberships.iter().filter(|it| it.is_rooted());
        let shortages = rooted.filter_map(|it| Shortage::of(&self.ctx, now, it, &self.upload));
        shortages.collect()
    }

    /// Returns the overlays in which the local sinks have missed the target for 15 s.
    pub fn missed_targets(&self) -> Vec<OverlayId> {
        self.memberships
            .select(|it| it.delivery.target.is_failing() && !it.is_helper())
    }

    /// Returns the overlays rooted here in which members miss the target or have no child slot,
    /// with the number of those members and of all.
    pub fn failing_receivers(&self, now: Time) -> Vec<(OverlayId, usize, usize)> {
        let rooted = self
            .memberships
            .iter()
            .filter(|it| it.is_rooted() && it.has_source());
        let counts = rooted.map(|it| {
            let others = || {
                it.root
                    .roster
                    .iter()
                    .filter(|&(id, _)| id != self.ctx.me.id)
            };
            let failing =
                others().filter(|(_, member)| member.is_failing && !member.lacks_parent(now));
            let orphans = Shortage::of(&self.ctx, now, it, &self.upload).map_or(0, |it| it.orphans);
            (it.overlay, failing.count() + orphans, others().count())
        });
        counts.filter(|(_, failing, _)| *failing > 0).collect()
    }

    /// Returns whether the monitored link to `peer` has stopped answering.
    pub fn is_unanswered(&self, now: Time, peer: NodeId) -> bool {
        self.assignments.is_unanswered(now, peer)
    }

    /// Returns the deadline of a timed overlay.
    pub fn deadline(&self, overlay: OverlayId) -> Option<std::time::Duration> {
        self.ctx.directory.deadline(overlay)
    }

    /// Returns the root that has admitted this node to `overlay`.
    pub fn admitted_by(&self, overlay: OverlayId) -> Option<NodeId> {
        Some(self.memberships.get(overlay)?.admitted_by()?.id)
    }

    /// Returns the peers whose links this node monitors for plans.
    pub fn monitored(&self) -> Vec<NodeId> {
        self.assignments.monitored().collect()
    }

    /// Returns the plan of an overlay rooted here, if it has one.
    pub fn plan(&self, overlay: OverlayId) -> Option<PlanView> {
        self.memberships.get(overlay)?.root.planner.as_ref()?.view()
    }

    /// Returns the latest automatic knob choice for an overlay rooted here.
    pub fn knob_choice(&self, overlay: OverlayId) -> Option<KnobChoice> {
        self.memberships.get(overlay)?.root.knob_choice()
    }

    /// Returns the utility and cost per second of the second copy, if this node roots an overlay
    /// with many senders and has enabled it.
    pub fn second_copy(&self, overlay: OverlayId) -> Option<Choice> {
        self.memberships.rooted(overlay)?.root.second_copy()
    }

    /// Returns the status of this site. `flows` are the relay's counters.
    pub fn summary<'a>(&self, flows: impl IntoIterator<Item = &'a FlowStats>) -> Summary {
        let mut summary = Summary {
            slots_offered: self.ctx.config.overlays_max as u64,
            slots_used: self.memberships.len() as u64,
            ..Summary::default()
        };
        for flow in flows {
            summary.on_time += flow.on_time;
            summary.due += flow.on_time + flow.late + flow.lost;
        }
        summary
    }

    fn row<'a>(&self, known: &'a KnownApp) -> AppRow<'a> {
        let overlay = known.app.overlay;
        let live = known.root.as_ref().filter(|it| !it.gone);
        AppRow {
            app: &known.app,
            state: self.state(overlay),
            root: live.map(|it| &it.root),
            epoch: known.root.as_ref().map_or(0, |it| it.epoch),
            members: self
                .memberships
                .rooted(overlay)
                .map(|it| it.root.roster.len()),
        }
    }
}

fn membership_state(membership: &Membership, election: Election) -> AppState {
    match &membership.phase {
        Phase::Rooted { draining: true, .. } => AppState::Draining,
        Phase::Rooted { .. } => AppState::Rooted,
        _ if election.claim().is_some() => AppState::Claiming,
        Phase::Member { .. } if membership.is_attached() => AppState::Joined,
        Phase::Member { .. } => AppState::Searching,
        Phase::Joining { .. } => AppState::Joining,
        Phase::Waiting => AppState::Waiting,
    }
}
