//! Connects the machine that spreads hosted content with the content store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_apps::{Content, ContentKind, PermitRole, Precedence};
use opus_core::{Contact, OverlayId};
use opus_dicast::{Scope, aggregate::KeyId};
use opus_fetch::{Command, Digest, Event, HolderDuty, HolderState, Holding, HostingTerms, Spread};
use opus_site::{AppRow, Restraint};
use opus_transport::traffic::{Payload, SendReason};

use super::ctx::RuntimeCtx;
use crate::hosting::StoreJob;

/// Mean interval between the first reports of two spares, if all nodes are willing.
const REPORT_SPACING: Duration = Duration::from_millis(10);
/// Upper limit of the time that these reports take together.
const REPORT_SPREAD_MAX: Duration = Duration::from_secs(60);

/// A hosted application, as the event loop sees it.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(crate) struct HostedApp {
    pub(crate) name: String,
    pub(crate) version: Precedence,
    pub(crate) content: Content,
    pub(crate) permit: Option<Vec<u8>>,
    /// The terms for the machine, without the store's part.
    pub(crate) terms: HostingTerms,
    /// This node's duty, with the root's choice. `None`: it must not hold the content.
    pub(crate) duty: Option<HolderDuty>,
    /// Whether the machine must follow it. A root keeps the roster even after its own duty.
    pub(crate) is_followed: bool,
    /// Whether the node must offer itself to clients.
    pub(crate) must_attach: bool,
    /// Whether all pieces of the last inventory are on disk.
    pub(crate) is_complete: bool,
    /// Whether a replica must serve before its copy is whole.
    pub(crate) is_urgent: bool,
    /// Whether an earlier upload may stay on disk, although the owner has since used another node.
    pub(crate) may_keep_upload: bool,
}

/// The event loop's operations on hosted content.
#[expect(missing_debug_implementations, reason = "borrows the whole event loop")]
pub struct ContentControl<'a>(pub(super) &'a mut RuntimeCtx);

impl ContentControl<'_> {
    pub fn machine(&self) -> &Spread {
        self.0.swarm.behaviour().opus.spread.machine()
    }

    /// This node's contact, and all hosted applications of the network. `uploaded`: those whose
    /// content a local user has passed to this node.
    pub(crate) fn survey(
        &self,
        uploaded: &BTreeSet<OverlayId>,
    ) -> (Contact, BTreeMap<OverlayId, HostedApp>) {
        let apps = self
            .0
            .site()
            .apps()
            .filter_map(|row| Some((row.app.overlay, self.describe(&row, uploaded)?)));
        (
            Contact {
                id: self.0.me,
                hint: self.0.hint.clone(),
            },
            apps.collect(),
        )
    }

    pub(crate) fn command(&mut self, command: Command) {
        if let Command::Send(to, piece, Some(bytes)) = &command {
            // Applications share a substream, so the latest piece sets the priority.
            self.0
                .guard
                .traffic()
                .set_deploying(self.0.is_origin(piece.app));
            self.0.guard.traffic().note(Payload {
                overlay: Some(piece.app),
                why: SendReason::Program,
                to: Some(*to),
                is_own: self.0.is_origin(piece.app),
                bytes: bytes.len() as u64,
            });
        }
        self.0.behaviour().opus.spread.command(command);
    }

    pub(super) fn on_event(&mut self, event: opus_swarm::Event<Event>) {
        let (Some(event), Some(jobs)) = (
            self.0.unwrap_adapted("content", event),
            self.0.hosting.jobs(),
        ) else {
            return;
        };
        tracing::debug!(target: "opus_fetch", event = ?super::trace::Name(&event), "content event");
        if let Event::Address(contact) = &event {
            self.0.prepare_dial(contact);
        } else if let Event::Read(to, piece, _) = event
            && jobs.capacity() < jobs.max_capacity() / 2
        {
            // The other half of the queue is for this node's own work.
            self.command(Command::Send(to, piece, None));
        } else {
            // The machine repeats what the store does not confirm.
            drop(jobs.try_send(StoreJob::Machine(event)));
        }
    }

    fn describe(&self, row: &AppRow<'_>, uploaded: &BTreeSet<OverlayId>) -> Option<HostedApp> {
        let ctx = &*self.0;
        let spec = &row.app.spec;
        let content = spec.content.as_deref()?;
        let holding = self.machine().holding(row.app.overlay);
        let assigned = holding.map_or(HolderDuty::Spare, Holding::duty);
        let is_willing = ctx.will_host(row.app);
        // Any owner can name any node, so the content must also have been uploaded here.
        let is_origin = content.node.0 == ctx.me && uploaded.contains(&row.app.overlay);
        let is_banned = ctx
            .programs
            .as_ref()
            .is_some_and(|it| it.banned.contains(&row.app.overlay));
        let may_hold = (is_origin || is_willing) && !is_banned && spec.may_be_hosted_by(ctx.me);
        let has_capacity = match ctx.site().restraint() {
            Restraint::None => true,
            Restraint::NoNewWork => assigned == HolderDuty::Copy,
            Restraint::Shed => false,
        };
        let duty = if may_hold && is_origin {
            HolderDuty::Origin
        } else if may_hold && ctx.trader().tenants().any(|it| it.0.app == row.app.overlay) {
            HolderDuty::Lease
        } else if is_willing && has_capacity {
            HolderDuty::Spare
        } else {
            HolderDuty::Watcher
        };
        let hosts = content
            .hosts
            .iter()
            .map(|it| it.node)
            .filter(|&it| spec.may_be_hosted_by(it));
        let nodes = ctx.dicast().view(ctx.now(), KeyId::MEMBERS, Scope::Root);
        let terms = HostingTerms {
            manifest: Digest(content.current.manifest),
            copies: content.copies.into(),
            origin: content.node.0,
            hosts: spec.requires(PermitRole::Serve).then(|| hosts.collect()),
            guests: ctx.site().roster().guests.clone(),
            root: row.root.cloned(),
            epoch: row.epoch,
            duty,
            has_content: false,
            is_watched: false,
            is_site: content.current.kind == ContentKind::Site,
            report_spread: (REPORT_SPACING
                * nodes.map_or(0, |it| it.count.try_into().unwrap_or(u32::MAX)))
            .min(REPORT_SPREAD_MAX),
            state: HolderState::default(),
        };
        let is_relieved =
            is_origin && !is_willing && holding.is_some_and(|it| it.is_relieved(ctx.now()));
        Some(HostedApp {
            name: row.app.app.to_string(),
            version: row.app.precedence(),
            content: content.clone(),
            permit: content.permit_of(ctx.me).map(|it| it.permit.clone()),
            terms,
            // The operator's policy arrives a moment after the start.
            duty: (may_hold || ctx.programs.is_none() && !spec.retired).then_some(assigned),
            is_followed: duty != HolderDuty::Watcher
                || !spec.retired && row.root.is_some_and(|it| it.id == ctx.me),
            must_attach: may_hold && assigned < HolderDuty::Spare && !is_relieved,
            may_keep_upload: !is_banned && !spec.retired && !spec.revoked.contains(&ctx.me),
            is_complete: holding.is_some_and(Holding::is_complete),
            is_urgent: duty == HolderDuty::Lease
                && content.current.kind == ContentKind::Site
                && holding.is_some_and(Holding::is_in_service),
        })
    }
}
