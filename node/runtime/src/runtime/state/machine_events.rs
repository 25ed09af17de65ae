//! Dispatch of the machines' events, to other machines through [`wiring`] and to the parts.

use opus_core::Contact;
use opus_dicast::Event as DicastEvent;
use opus_fetch::Event as FetchEvent;
use opus_site::{Event as SiteEvent, access, help};
use opus_stack::wiring::{self, SiteOutput};
use opus_swarm::Event as SwarmOutput;
use opus_transport::{
    net::{addr, datagrams::InboundDatagram},
    traffic::{Payload, SendReason},
};

use super::Core;
use crate::runtime::{attachments, downloads, event_log::Level, hierarchy};

impl Core {
    pub(super) fn on_probe_event(&mut self, event: SwarmOutput<opus_probe::Event>) {
        if let SwarmOutput::Datagram { to, message } = event {
            self.ctx.send_datagram(to, message);
            return;
        }
        let Some(event) = self.ctx.unwrap_adapted("probe", event) else {
            return;
        };
        for command in wiring::from_probe(event) {
            self.ctx.command(command);
        }
    }

    pub(super) fn on_overlay_event(&mut self, event: SwarmOutput<opus_overlay::Event>) {
        if let Some(event) = self.ctx.unwrap_adapted("overlay", event) {
            self.ctx.command(wiring::from_overlay(event));
        }
    }

    pub(in crate::runtime) fn on_relay_event(&mut self, event: opus_relay::Event) {
        self.ctx.command(wiring::from_relay(event));
    }

    pub(super) fn on_help_event(&mut self, event: SwarmOutput<help::Event>) {
        if let Some(event) = self.ctx.unwrap_adapted("help", event) {
            self.ctx.command(wiring::from_help(event));
        }
    }

    pub(super) fn on_access_event(&mut self, event: SwarmOutput<access::Event>) {
        if let Some(event) = self.ctx.unwrap_adapted("permit", event) {
            self.ctx.command(wiring::from_access(event));
        }
    }

    pub(super) fn on_site_event(&mut self, event: SwarmOutput<SiteEvent>) {
        let Some(event) = self.ctx.unwrap_adapted("site", event) else {
            return;
        };
        let event = match wiring::from_site(event) {
            SiteOutput::Command(command) => return self.ctx.command(command),
            SiteOutput::Local(event) => event,
        };
        match event {
            // The wiring has turned these into commands.
            SiteEvent::Probe(_)
            | SiteEvent::Overlay(_)
            | SiteEvent::Relay(_)
            | SiteEvent::Help(_)
            | SiteEvent::Access(_) => {}
            SiteEvent::Plan(job) => self.ctx.plan(job),
            SiteEvent::Contact(contact) => self.ctx.prepare_dial(&contact),
            SiteEvent::Replicas {
                overlay,
                replicas,
                need,
            } => self
                .routes
                .on_replicas(&mut self.ctx, overlay, replicas, need),
            SiteEvent::ReplicaPage {
                overlay,
                replicas,
                page,
            } => self
                .routes
                .pages
                .on_page(&self.ctx, overlay, replicas, page),
            SiteEvent::Log { level, kind, msg } => {
                let level = if level == "warn" {
                    Level::Warn
                } else {
                    Level::Info
                };
                self.ctx.log.record(level, kind, msg);
            }
            SiteEvent::Member { overlay, .. } => self.ctx.data.members().touch(overlay),
            SiteEvent::Members { overlay } => attachments::copy_members(&self.ctx, overlay),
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
        if let Some(command) = self.hierarchy.cell_command(&event) {
            self.ctx.command(command);
            self.market.poll_position(&mut self.ctx);
        }
        let measurement = wiring::from_dicast(&event);
        match event {
            DicastEvent::Measure { targets, .. } => {
                for target in &targets {
                    self.ctx.prepare_dial(target);
                }
            }
            DicastEvent::Address(contact) => self.ctx.prepare_dial(&contact),
            DicastEvent::WantSeeds => self.hierarchy.offer_seeds(&mut self.ctx),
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
            DicastEvent::Joined(cluster) => hierarchy::log_joined(&self.ctx, cluster.id),
            DicastEvent::Left => hierarchy::log_left(&self.ctx),
            DicastEvent::AgentRemoved(agent) => hierarchy::log_removed_agent(&self.ctx, agent),
            DicastEvent::RootChanged(cluster) => hierarchy::log_root(&self.ctx, cluster.id),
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

    pub(super) fn on_fetch_event(&mut self, event: SwarmOutput<FetchEvent>) {
        let Some(event) = self.ctx.unwrap_adapted("fetch", event) else {
            return;
        };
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
