//! Dispatch of the machines' events, to other machines through [`wiring`] and to the parts.

use libp2p::PeerId;
use opus_core::Contact;
use opus_dicast::Event as DicastEvent;
use opus_fetch::module::Event as FetchEvent;
use opus_site::{Event as SiteEvent, access, help};
use opus_stack::wiring::{self, SiteOutput};
use opus_swarm::Event as SwarmOutput;
use opus_transport::{
    net::{addr, datagrams::InboundDatagram},
    traffic::{Payload, SendReason},
};

use super::Core;
use crate::runtime::{
    attachments, downloads,
    event_log::Level,
    trace::{self, Name},
};

impl Core {
    pub(super) fn on_probe_event(&mut self, event: SwarmOutput<opus_probe::Event>) {
        if let SwarmOutput::Datagram { to, message } = event {
            self.ctx.send_datagram(to, message);
            return;
        }
        let Some(event) = self.ctx.unwrap_adapted("probe", event) else {
            return;
        };
        tracing::debug!(target: "opus_probe", ?event, "probe event");
        for command in wiring::from_probe(event) {
            self.ctx.command(command);
        }
    }

    pub(super) fn on_overlay_event(&mut self, event: SwarmOutput<opus_overlay::Event>) {
        if let Some(event) = self.ctx.unwrap_adapted("overlay", event) {
            tracing::debug!(target: "opus_overlay", ?event, "overlay event");
            self.ctx.command(wiring::from_overlay(event));
        }
    }

    pub(in crate::runtime) fn on_relay_event(&mut self, event: opus_relay::Event) {
        tracing::debug!(target: "opus_relay", ?event, "relay event");
        self.ctx.command(wiring::from_relay(event));
    }

    pub(super) fn on_help_event(&mut self, event: SwarmOutput<help::Event>) {
        if let Some(event) = self.ctx.unwrap_adapted("help", event) {
            tracing::debug!(target: "opus_site::help", event = ?Name(&event), "help event");
            self.ctx.command(wiring::from_help(event));
        }
    }

    pub(super) fn on_access_event(&mut self, event: SwarmOutput<access::Event>) {
        if let Some(event) = self.ctx.unwrap_adapted("permit", event) {
            tracing::debug!(target: "opus_site::access", event = ?Name(&event), "permit event");
            self.ctx.command(wiring::from_access(event));
        }
    }

    pub(super) fn on_site_event(&mut self, event: SwarmOutput<SiteEvent>) {
        let Some(event) = self.ctx.unwrap_adapted("site", event) else {
            return;
        };
        trace::site_event(&event);
        let event = match wiring::from_site(event) {
            SiteOutput::Command(command) => return self.ctx.command(command),
            SiteOutput::Local(event) => event,
        };
        self.wiring.on_site_event(&mut self.ctx, &event);
        match event {
            // The wiring has turned these into commands.
            SiteEvent::Probe(_)
            | SiteEvent::Overlay(_)
            | SiteEvent::Relay(_)
            | SiteEvent::Help(_)
            | SiteEvent::Access(_) => {}
            SiteEvent::Unreachable(peer) => self.paths().on_silence(peer),
            SiteEvent::Plan(job) => self.ctx.plan(job),
            SiteEvent::Contact(contact) => self.ctx.prepare_dial(&contact),
            SiteEvent::Replicas { .. } => self
                .routes
                .sync(&mut self.ctx, &mut self.wiring.subscriptions),
            SiteEvent::ReplicaPage {
                overlay,
                replicas,
                page,
            } => self
                .routes
                .pages
                .on_page(&self.ctx, overlay, replicas, page),
            SiteEvent::Entry {
                overlay,
                entry,
                is_urgent,
            } => self.content().set_entry(overlay, entry, is_urgent),
            SiteEvent::Log { level, kind, msg } => {
                self.ctx.log.record(level_named(level), kind, msg);
            }
            SiteEvent::Member { overlay, .. } => self.ctx.data.members().touch(overlay),
            SiteEvent::Members { overlay } => {
                attachments::copy_members(&self.ctx, overlay);
                self.replicas().review_clients(overlay);
            }
            SiteEvent::Deployed { id, app, version } => {
                self.attachments.on_deployed(id, app, version);
            }
            SiteEvent::Attached {
                att,
                app,
                overlay,
                spec,
                id,
            } => {
                let ctx = &self.ctx;
                if !self
                    .attachments
                    .on_attached(ctx, att, app, (overlay, id), spec)
                {
                    self.detach(att);
                }
            }
            SiteEvent::Refused { id, reason } => self.attachments.on_refused(&self.ctx, id, reason),
            SiteEvent::Ended { att, why } => {
                self.attachments.on_ended(att, why);
                self.replicas().end(att);
                self.ctx.data.close_queue(att);
            }
        }
    }

    pub(super) fn on_dicast_event(&mut self, event: SwarmOutput<DicastEvent>) {
        let Some(event) = self.ctx.unwrap_adapted("dicast", event) else {
            return;
        };
        tracing::debug!(target: "opus_dicast", ?event, "dicast event");
        self.wiring.on_dicast_event(&mut self.ctx, &event);
        let measurement = wiring::from_dicast(&event);
        match event {
            DicastEvent::Measure { targets, .. } => {
                for target in &targets {
                    self.ctx.prepare_dial(target);
                }
            }
            DicastEvent::Address(contact) => self.ctx.prepare_dial(&contact),
            // The wiring has replied.
            DicastEvent::WantSeeds => {}
            DicastEvent::Unresponsive(peer) => self.addresses.on_unresponsive(&mut self.ctx, peer),
            DicastEvent::Want(name) => self.directory.look_up(&mut self.ctx, name),
            DicastEvent::Publish { name, contacts } => {
                self.directory.publish(&mut self.ctx, name, &contacts);
            }
            DicastEvent::MemberUp(contact) => {
                let peer = opus_swarm::peer_id(&contact.id);
                let addresses = addr::addresses_of(&contact.hint);
                self.ctx
                    .behaviour()
                    .links
                    .addresses
                    .expect(peer, &addresses);
                self.ctx.learn_hint(&contact);
            }
            DicastEvent::AgentChanged(contact) => {
                self.ctx.learn_hint(&contact);
            }
            DicastEvent::MemberDown(peer) => {
                let peer = opus_swarm::peer_id(&peer);
                self.ctx.behaviour().links.addresses.forget(&peer);
                let msg = format!("{peer} left this node's cluster");
                self.ctx.log.record(Level::Debug, "dicast", msg);
            }
            DicastEvent::Joined(cluster) => {
                let msg = format!("joined cluster {:016x}", cluster.id);
                self.ctx.log.record(Level::Info, "dicast", msg);
            }
            DicastEvent::Left => {
                let msg = if self.ctx.draining {
                    "left the tree"
                } else {
                    "lost cluster membership; searching for another cluster"
                };
                self.ctx.log.record(Level::Info, "dicast", msg);
            }
            DicastEvent::AgentRemoved(agent) => {
                let peer = opus_swarm::peer_id(&agent);
                let msg = format!("{peer} was removed as a cluster's agent for misreporting");
                self.ctx.log.record(Level::Warn, "dicast", msg);
            }
            DicastEvent::RootChanged(cluster) => {
                let msg = format!("the root cluster is {:016x}", cluster.id);
                self.ctx.log.record(Level::Debug, "dicast", msg);
            }
            DicastEvent::Refused { id, reason } => {
                if !self.keys.on_refused(id, reason) {
                    tracing::debug!(id, ?reason, "dicast refused a command");
                }
            }
        }
        if let Some(command) = measurement {
            self.ctx.command(command);
        }
    }

    /// Handles a connected peer that turns out to support dicast.
    pub(super) fn on_neighbour(&mut self, peer: &PeerId) {
        if let Some(contact) = self.ctx.contact_of(peer) {
            self.wiring.on_neighbour(&mut self.ctx, contact);
        }
    }

    pub(super) fn on_fetch_event(&mut self, event: SwarmOutput<FetchEvent>) {
        let Some(event) = self.ctx.unwrap_adapted("fetch", event) else {
            return;
        };
        tracing::debug!(target: "opus_fetch", event = ?Name(&event), "fetch event");
        if matches!(event, FetchEvent::Served { .. }) {
            self.ctx.guard.traffic().set_deploying(false);
        }
        match event {
            FetchEvent::Got(digest, bytes) => self.downloads.finish(digest, Some(&bytes)),
            FetchEvent::Missing(digest) => self.downloads.finish(digest, None),
            FetchEvent::Seek(digest) => {
                let name = downloads::name_of_item(&self.ctx, &digest);
                self.directory.look_up(&mut self.ctx, name);
            }
            FetchEvent::Publish(digest) => {
                let name = downloads::name_of_item(&self.ctx, &digest);
                let own = Contact {
                    id: self.ctx.me,
                    hint: self.ctx.hint.clone(),
                };
                self.directory.publish(&mut self.ctx, name, &[own]);
            }
            FetchEvent::Served {
                digest,
                to,
                bytes,
                is_given,
            } => self.ctx.guard.traffic().note(Payload {
                overlay: downloads::app_of_item(&self.ctx, &digest),
                why: SendReason::Program,
                to: Some(to),
                is_own: is_given,
                bytes: bytes as u64,
            }),
            FetchEvent::Dropped(digest) => {
                tracing::debug!(?digest, "evicted a program from the cache");
            }
        }
    }

    pub(in crate::runtime) fn on_datagram(&mut self, (from, message): InboundDatagram) {
        self.ctx
            .behaviour()
            .opus
            .probe
            .handle_datagram(from, &message);
    }
}

fn level_named(name: &str) -> Level {
    if name == "warn" {
        Level::Warn
    } else {
        Level::Info
    }
}
