//! Connects the machine that spreads hosted content with the content store.

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::{Content, ContentKind, PermitRole, Precedence};
use opus_core::{Contact, OverlayId};
use opus_dicast::{Scope, aggregate::KeyId};
use opus_fetch::{
    Command, Digest, Event, Headroom, HolderState, HostingFacts, HostingRole, HostingTerms, Spread,
};
use opus_site::{AppRow, Restraint};
use opus_stack::MachineCommand;
use opus_transport::traffic::{Payload, SendReason};

use super::ctx::RuntimeCtx;
use crate::hosting::StoreJob;

/// A hosted application, as the event loop sees it.
#[derive(Debug)]
pub(crate) struct HostedApp {
    pub(crate) name: String,
    pub(crate) version: Precedence,
    pub(crate) content: Content,
    pub(crate) permit: Option<Vec<u8>>,
    /// The terms for the machine, without the store's part.
    pub(crate) terms: HostingTerms,
    pub(crate) role: HostingRole,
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

    /// Passes this node's entry in the replica list of a site to the machine.
    pub(super) fn set_entry(&mut self, app: OverlayId, entry: Option<Vec<u8>>, is_urgent: bool) {
        let entry = entry.map(Into::into);
        self.command(Command::Entry {
            app,
            entry,
            is_urgent,
        });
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
        } else if let Event::Entries(overlay, entries) = event {
            let entries = entries
                .into_iter()
                .map(|(node, entry)| (node, entry.into()))
                .collect();
            self.0
                .command(MachineCommand::Site(opus_site::Command::Entries {
                    overlay,
                    entries,
                }));
        } else if let Event::Unanswered(overlay, root) = event {
            self.0
                .command(MachineCommand::Site(opus_site::Command::Unanswered {
                    overlay,
                    root,
                }));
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
        let facts = HostingFacts {
            consent: ctx.consent(row.app),
            clearance: ctx.clearance(spec),
            headroom: match ctx.site().restraint() {
                Restraint::None => Headroom::Ample,
                Restraint::NoNewWork => Headroom::Used,
                Restraint::Shed => Headroom::Exceeded,
            },
            is_origin: content.node.0 == ctx.me && uploaded.contains(&row.app.overlay),
            has_lease: ctx.trader().tenants().any(|it| it.0.app == row.app.overlay),
            is_root: row.root.is_some_and(|root| root.id == ctx.me),
        };
        let role = self.machine().role(ctx.now(), row.app.overlay, facts);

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
            duty: role.own_duty(),
            has_content: false,
            is_watched: false,
            is_site: content.current.kind == ContentKind::Site,
            nodes: nodes.map_or(0, |view| view.count),
            state: HolderState::default(),
        };
        Some(HostedApp {
            name: row.app.app.to_string(),
            version: row.app.precedence(),
            content: content.clone(),
            permit: content.permit_of(ctx.me).map(|it| it.permit.clone()),
            terms,
            role,
        })
    }
}
