//! The owner of the hosted site, its replicas, and the promises of hosting.
//!
//! | promise | holds |
//! |---|---|
//! | `partial-release`: a node without a lease serves only a whole, deployed release | always |
//! | `banned`: a node that has banned the site does not serve it | always |
//! | `copies`: the origin and enough nodes with room serve the newest release | after recovery |
//! | `outdated`: no node serves an older release | after recovery |
//! | `lease`: each node with a lease serves the newest release | after recovery |
//! | `listed`: the visitor's list of replicas has exactly the nodes that serve | after recovery |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use opus_apps::{AppKind, Component, Content, ContentKind, PeerName, Release, Rollout, Spec};
use opus_chaos::Breach;
use opus_fetch::{
    Consent, Digest, HolderDuty, PART_BYTES,
    manifest::{Index, ListedFile},
};
use opus_site::{AttachOptions, Command, Event, Role};
use opus_stack::NodeEvent;
use rand::RngExt;

use super::{
    network::{SITE_NAME, WholeNetwork},
    node::{MemoryStore, StoreConditions},
    owners::{HostTrouble, SitePlan},
    service::add_replica,
};
use crate::driver::id_of;

/// Files of a release. The first is the same in all releases.
const FILES: u8 = 3;
/// The visitor's lookups in each tick, which need a part of one slot.
const LOOKUPS_PER_TICK: u64 = 10;
/// The first id of a replica's attachment, above those of all other programs.
const FIRST_ATTACHMENT: u32 = 1 << 30;

/// The hosted site of a run.
#[derive(Debug)]
pub(super) struct HostedSite {
    plan: SitePlan,
    /// The content of the newest spec.
    content: Option<Content>,
    /// The pieces of each deployed release.
    releases: BTreeMap<Digest, Vec<Digest>>,
    /// The attached or attaching replica of each node.
    replicas: BTreeMap<usize, SiteReplica>,
    last_attachment: u32,
}

#[derive(Debug)]
struct SiteReplica {
    att: u32,
    /// The run of the node in which it attached.
    boots: u64,
}

impl HostedSite {
    pub(super) const fn new(plan: SitePlan) -> Self {
        Self {
            plan,
            content: None,
            releases: BTreeMap::new(),
            replicas: BTreeMap::new(),
            last_attachment: FIRST_ATTACHMENT,
        }
    }

    /// Deploys a release that is due, and polls the stores. Returns the breaches.
    pub(super) fn tick(&mut self, network: &mut WholeNetwork<'_>) -> Vec<Breach> {
        let updates = self
            .plan
            .updates
            .iter()
            .filter(|&&at| network.has_reached(at));
        if self.releases.len() <= updates.count() && network.active(self.plan.origin).is_some() {
            self.deploy(network);
        }

        self.replicas
            .retain(|&node, replica| replica.boots == network.boots(node));
        let active = self
            .plan
            .nodes()
            .filter(|&node| network.active(node).is_some());
        let mut breaches = Vec::new();
        for node in active.collect::<Vec<_>>() {
            breaches.extend(self.poll_host(network, node));
        }
        self.visit(network);
        breaches
    }

    pub(super) fn on_event(
        &mut self,
        network: &mut WholeNetwork<'_>,
        node: usize,
        event: &NodeEvent,
    ) {
        if let NodeEvent::Site(Event::Attached { att, overlay, .. }) = *event
            && self
                .replicas
                .get(&node)
                .is_some_and(|replica| replica.att == att)
        {
            add_replica(network, node, overlay, att);
        } else if let NodeEvent::Site(Event::Entry {
            overlay,
            entry,
            is_urgent,
        }) = event
        {
            let command = opus_fetch::Command::Entry {
                app: *overlay,
                entry: entry.clone().map(Bytes::from),
                is_urgent: *is_urgent,
            };
            network.driver.mutate(node, |host, now| {
                host.store
                    .as_mut()
                    .expect("a holder has a store")
                    .command(now, command);
            });
        } else if let NodeEvent::Site(Event::Ended { att, .. }) = *event {
            self.replicas.retain(|_, replica| replica.att != att);
        } else if let NodeEvent::Site(Event::Refused { id, .. }) = *event {
            self.replicas
                .retain(|_, replica| u64::from(replica.att) != id);
        }
    }

    /// Checks that the newest release has its copies, and has replaced the others.
    pub(super) fn check_recovery(&self, network: &WholeNetwork<'_>) -> Vec<Breach> {
        let newest = self
            .content
            .as_ref()
            .map(|content| Digest(content.current.manifest));
        let now = network.driver.now();
        let mut breaches = Vec::new();
        let mut holders = Vec::new();
        for node in self.plan.nodes() {
            let store = network.active(node).and_then(|host| host.store.as_ref());
            match store.and_then(MemoryStore::serving) {
                None => {}
                serving if serving == newest => holders.push(node),
                Some(older) => breaches.push(Breach::new(
                    "outdated",
                    now,
                    node,
                    format!("serves {older}"),
                )),
            }
        }

        let is_able = |&&node: &&usize| {
            let conditions = self.conditions(network, node);
            network.active(node).is_some()
                && !conditions.is_disk_full
                && conditions.consent == Consent::Willing
        };
        let able = self.plan.hosts.iter().filter(is_able).count();
        let due = able.min(self.plan.copies.into());
        if !holders.contains(&self.plan.origin) || holders.len() <= due {
            let evidence = format!("{holders:?} serve the site, not the origin and {due} more");
            breaches.push(Breach::new("copies", now, self.plan.origin, evidence));
        }

        for (node, host) in network.driver.hosts() {
            let site = network.overlay_named(SITE_NAME);
            let has_lease = host
                .trader()
                .tenants()
                .any(|(bidder, _)| bidder.app == site);
            if has_lease && !(holders.contains(&node) && self.replicas.contains_key(&node)) {
                let evidence = "has a lease, but does not serve the site".to_owned();
                breaches.push(Breach::new("lease", now, node, evidence));
            }
        }
        breaches.extend(self.check_list(network));
        breaches
    }

    fn check_list(&self, network: &WholeNetwork<'_>) -> Option<Breach> {
        let subscriptions = &network.active(self.plan.visitor)?.wiring().subscriptions;
        let listed = subscriptions
            .replicas(network.overlay_named(SITE_NAME))
            .iter();
        let listed: BTreeSet<_> = listed
            .map(|replica| replica.contact.id.index() as usize)
            .collect();
        let mut serving: BTreeSet<_> = self.replicas.keys().copied().collect();
        serving.retain(|&node| network.active(node).is_some());

        let evidence = format!("lists {listed:?}, but {serving:?} serve");
        (listed.is_empty() || listed != serving)
            .then(|| Breach::new("listed", network.driver.now(), self.plan.visitor, evidence))
    }

    /// Polls a node's store, and attaches or detaches its replica as the daemon's runner does.
    fn poll_host(&mut self, network: &mut WholeNetwork<'_>, node: usize) -> Option<Breach> {
        let conditions = self.conditions(network, node);
        let role = network
            .driver
            .mutate(node, |host, now| host.poll_store(now, conditions))??;
        let serving = network.active(node)?.store.as_ref()?.serving();
        if serving.is_none() || !role.must_attach() {
            self.detach(network, node);
            return None;
        }

        self.attach(network, node);
        if conditions.consent == Consent::Banned {
            let evidence = format!("serves as {:?}", role.duty());
            Some(Breach::new("banned", network.driver.now(), node, evidence))
        } else if role.own_duty() == HolderDuty::Lease {
            None
        } else {
            self.check_pieces(network, node)
        }
    }

    fn visit(&self, network: &mut WholeNetwork<'_>) {
        if network.active(self.plan.visitor).is_none() {
            return;
        }

        let name = network.site_name();
        network.driver.mutate(self.plan.visitor, |host, now| {
            host.wired(now, |wiring, machines| {
                // The spec may not have arrived.
                if let Ok((_, site)) = wiring.subscribe(machines, &name, false) {
                    wiring.subscriptions.count(site, LOOKUPS_PER_TICK);
                }
            });
        });
    }

    fn deploy(&mut self, network: &mut WholeNetwork<'_>) {
        let version = self.releases.len() as u64 + 1;
        let (release, pieces) = draw_release(network, version);
        let digests = pieces.iter().map(|piece| Digest::of(piece)).collect();
        self.releases.insert(Digest(release.manifest), digests);

        network.driver.mutate(self.plan.origin, |host, _| {
            let store = host.store.as_mut().expect("the origin has a store");
            for piece in pieces {
                store.write(Bytes::from(piece));
            }
        });

        let origin = PeerName(id_of(self.plan.origin));
        let content = self
            .content
            .get_or_insert(Content::new(release, self.plan.copies, origin));
        content.advance(release, Rollout::Partial);
        let mut spec = Spec::new(SITE_NAME, AppKind::Service, version).expect("the name is valid");
        spec.components = vec![Component::Native(release.manifest)];
        spec.content = Some(Box::new(content.clone()));
        network.deploy_spec(self.plan.origin, FIRST_ATTACHMENT.into(), &spec);
    }

    fn attach(&mut self, network: &mut WholeNetwork<'_>, node: usize) {
        if self.replicas.contains_key(&node) {
            return;
        }

        self.last_attachment += 1;
        let att = self.last_attachment;
        let boots = network.boots(node);
        self.replicas.insert(node, SiteReplica { att, boots });

        let attach = Command::Attach {
            att,
            app: network.site_name(),
            role: Role::Peer,
            options: AttachOptions {
                holder: true,
                ..AttachOptions::default()
            },
        };
        network.command(node, attach);
    }

    fn detach(&mut self, network: &mut WholeNetwork<'_>, node: usize) {
        if let Some(SiteReplica { att, .. }) = self.replicas.remove(&node) {
            network.driver.mutate(node, |host, now| {
                host.wired(now, |wiring, _| wiring.replicas.remove(att))
            });
            network.command(node, Command::Detach { att });
        }
    }

    fn check_pieces(&self, network: &WholeNetwork<'_>, node: usize) -> Option<Breach> {
        let store = network.active(node)?.store.as_ref()?;
        let serving = store.serving()?;
        let pieces = self.releases.get(&serving);
        if pieces.is_some_and(|pieces| pieces.iter().all(|piece| store.disk.contains(piece))) {
            return None;
        }

        let evidence = format!("lacks pieces of {serving}");
        Some(Breach::new(
            "partial-release",
            network.driver.now(),
            node,
            evidence,
        ))
    }

    fn conditions(&self, network: &WholeNetwork<'_>, node: usize) -> StoreConditions {
        let applies = |trouble: &HostTrouble| {
            trouble.node == node
                && network.has_reached(trouble.during.start)
                && !network.has_reached(trouble.during.end)
        };
        let consent = if self.plan.ban.iter().any(applies) {
            Consent::Banned
        } else if node == self.plan.origin && !self.plan.is_origin_willing {
            Consent::Unwilling
        } else {
            Consent::Willing
        };

        StoreConditions {
            consent,
            is_disk_full: self.plan.full_disks.iter().any(applies),
        }
    }
}

/// Returns a release and its pieces. Each file is one piece, of one or two parts.
fn draw_release(network: &WholeNetwork<'_>, version: u64) -> (Release, Vec<Vec<u8>>) {
    let mut files = Vec::new();
    let mut pieces = Vec::new();
    for number in 0..FILES {
        let path = format!("{number}.html");
        let changed_in = if number == 0 { 1 } else { version };
        let seed = network.seed.derive("release", changed_in).derive(&path, 0);
        let block = seed.bytes();
        let piece = block.repeat(seed.rng().random_range(1..2 * PART_BYTES / block.len()));

        files.push(ListedFile {
            path,
            bytes: piece.len() as u64,
            pieces: vec![Digest::of(&piece)],
        });
        pieces.push(piece);
    }

    let manifest = Index::default().encode_with(&files);
    let release = Release {
        kind: ContentKind::Site,
        manifest: Digest::of(&manifest[0]).0,
        files: FILES.into(),
        bytes: files.iter().map(|file| file.bytes).sum(),
    };
    pieces.extend(manifest);
    (release, pieces)
}
