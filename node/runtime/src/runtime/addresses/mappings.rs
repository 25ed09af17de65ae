//! Passes the node's listeners to the task that maps them by `UPnP`, and reports its results.

use std::collections::BTreeSet;

use libp2p::Multiaddr;
use opus_transport::net::{
    addr::{Reach, Stack, reach_of},
    upnp::{self, Mappings},
};
use tokio::sync::watch;

use crate::runtime::{ctx::RuntimeCtx, event_log::Level};

/// The handle of the task.
#[derive(Debug)]
pub(super) struct PortMapper {
    /// `None` once the node drains.
    listeners: Option<watch::Sender<BTreeSet<Multiaddr>>>,
    reports: watch::Receiver<Mappings>,
    known: Mappings,
}

impl PortMapper {
    pub(super) fn start() -> Self {
        let (listeners, wanted) = watch::channel(BTreeSet::new());
        let (report, reports) = watch::channel(Mappings::default());
        opus_transport::task::spawn(upnp::keep_mapped(wanted, report));
        Self {
            listeners: Some(listeners),
            reports,
            known: Mappings::default(),
        }
    }

    /// Returns whether the mapped addresses have changed.
    pub(super) fn poll(&mut self, ctx: &mut RuntimeCtx) -> bool {
        let private = ctx.swarm.listeners().filter(|at| {
            reach_of(at) == Some(Reach::Private) && Stack::of(at).is_some_and(|it| !it.is_v6)
        });
        let private: BTreeSet<Multiaddr> = private.cloned().collect();
        if let Some(listeners) = self.listeners.as_ref().filter(|it| *it.borrow() != private) {
            listeners.send_replace(private);
        }
        let before = std::mem::replace(&mut self.known, self.reports.borrow().clone());
        if let Some(cause) = &self.known.failure
            && before.failure.is_none()
        {
            let msg = format!("UPnP: the router maps no port ({cause:?}); forward one by hand");
            ctx.log.record(Level::Info, "reach", msg);
        }
        for address in self.known.external.difference(&before.external) {
            let msg = format!("UPnP: the router forwards {address}");
            ctx.log.record(Level::Info, "reach", msg);
        }
        let has_changed = before.external != self.known.external;
        // Without AutoNAT, the router is trusted.
        if has_changed && !ctx.options.autonat_client {
            super::swarm::set_external_addresses(ctx, &self.known.external);
        }
        has_changed
    }

    pub(super) const fn external(&self) -> &BTreeSet<Multiaddr> {
        &self.known.external
    }

    /// Begins to remove the mappings.
    pub(super) fn stop(&mut self) {
        self.listeners = None;
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.reports.has_changed().is_err()
    }
}
