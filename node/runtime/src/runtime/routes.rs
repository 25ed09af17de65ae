//! Subscriptions to services, which provide the replicas for local clients.
//!
//! `route.resolve`, the DNS server and the gateway each obtain a [`Subscription`] once, and then
//! resolve without the event loop. The loop passes their lookup counts to [`Subscriptions`], which
//! makes the decisions, and copies its replicas back.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use opus_apps::{AppRef, Permit, PermitRole};
use opus_core::{OverlayId, Rng, Seed};
use opus_site::{
    Command, Refusal, access,
    routes::{Replica, Subscriptions, latency_ms, source_of, weights_at},
};
use rand::RngExt;
use tokio::sync::watch;

pub(super) use self::addresses::{ips_of, is_private, locate_client};
use self::pages::PageRequests;
pub use self::{
    addresses::widest_ips,
    node_routes::NodeRoutes,
    pages::TablePage,
    subscription::{ChosenReplica, ClientPlace, ReplicaSet, Subscription},
};
use super::ctx::RuntimeCtx;

mod addresses;
mod node_routes;
mod pages;
mod subscription;

/// The shared ends of the subscriptions.
#[derive(Debug)]
pub(super) struct Routes {
    rng: Rng,
    subscribed: BTreeMap<OverlayId, Arc<Subscription>>,
    pub(super) pages: PageRequests,
}

impl Routes {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            subscribed: BTreeMap::new(),
            pages: PageRequests::default(),
        }
    }

    /// The subscription to a service, if there is one.
    pub(super) fn subscription(&self, service: OverlayId) -> Option<Arc<Subscription>> {
        self.subscribed.get(&service).map(Arc::clone)
    }

    /// The shared end of a service to which the wiring has subscribed.
    pub(super) fn share(
        &mut self,
        ctx: &RuntimeCtx,
        app: AppRef,
        overlay: OverlayId,
    ) -> Arc<Subscription> {
        let service = self.subscribed.entry(overlay).or_insert_with(|| {
            Arc::new(Subscription {
                app,
                overlay,
                latency_ms: AtomicU32::new(latency_ms(ctx.site(), overlay)),
                lookups: AtomicU64::new(0),
                idle: AtomicBool::new(false),
                private: AtomicBool::new(false),
                found: watch::channel(ReplicaSet::default()).0,
                rng: Mutex::new(Seed::from_entropy(self.rng.random()).rng()),
                stalled: AtomicBool::new(false),
                since: tokio::time::Instant::now(),
            })
        });
        service
            .private
            .store(ctx.site().is_private(overlay), Ordering::Relaxed);
        Arc::clone(service)
    }

    /// See [`super::Core::admit_client`].
    pub(super) fn admit_client(
        &self,
        ctx: &mut RuntimeCtx,
        app: &AppRef,
        permits: &[Vec<u8>],
    ) -> Result<(), Refusal> {
        let overlay = ctx.site().overlay_of(app)?;
        for permit in permits.iter().filter_map(|it| Permit::decode(it).ok()) {
            ctx.site_command(Command::Access(access::Input::Own(Box::new(permit))));
        }
        // Replicas that were found before the spec arrived are unverified until the next poll.
        if let Some(service) = self.subscribed.get(&overlay) {
            let found = Arc::clone(&service.found.borrow().replicas);
            let may_serve =
                |it: &Replica| ctx.site().allows(overlay, it.contact.id, PermitRole::Serve);
            if !found.iter().all(may_serve) {
                let verified: Vec<_> = found.iter().filter(|it| may_serve(it)).cloned().collect();
                set_replicas(ctx, service, &verified);
            }
        }
        ctx.site().check_client(overlay, permits)
    }

    /// Passes on the lookups since the last call. A subscription stays while another task holds it.
    pub(super) fn collect_lookups(&self, subscriptions: &mut Subscriptions) {
        for (&overlay, service) in &self.subscribed {
            subscriptions.count(overlay, service.lookups.swap(0, Ordering::Relaxed));
            subscriptions.hold(overlay, Arc::strong_count(service) > 1);
        }
    }

    /// Copies the changes of `subscriptions` to their shared ends.
    pub(super) fn sync(&mut self, ctx: &mut RuntimeCtx, subscriptions: &mut Subscriptions) {
        self.subscribed.retain(|&overlay, service| {
            if let Some(replicas) = subscriptions.take_change(overlay) {
                set_replicas(ctx, service, replicas);
            }
            let is_idle = subscriptions.is_idle(overlay);
            (service.idle).store(is_idle.unwrap_or(true), Ordering::Relaxed);
            if service.stalled.swap(false, Ordering::Relaxed) {
                ctx.site_command(Command::Unserved(overlay));
            }
            is_idle.is_some()
        });
    }
}

/// Replaces the replicas to which clients are sent.
fn set_replicas(ctx: &mut RuntimeCtx, service: &Subscription, replicas: &[Replica]) {
    for replica in replicas {
        // Tunnels can also use the circuit addresses.
        ctx.learn_hint(&replica.contact);
    }
    // The spec may have arrived after the first lookup.
    let latency_ms = latency_ms(ctx.site(), service.overlay);
    service.latency_ms.store(latency_ms, Ordering::Relaxed);
    let routes = replicas.iter().map(|it| addresses::for_clients(ctx, it));
    let place = Some(ctx.probe().coordinate().into());
    service.found.send_replace(ReplicaSet {
        replicas: replicas.into(),
        source: source_of(ctx.site(), service.overlay),
        weights: weights_at(ctx.site(), service.overlay, replicas, ctx.me, place).into(),
        routes: routes.collect(),
        place,
    });
}
