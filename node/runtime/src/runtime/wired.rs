//! The daemon as the wiring of [`opus_stack`] sees it.

use libp2p::PeerId;
use opus_apps::{App, Spec};
use opus_core::{Contact, OverlayId, Time};
use opus_fetch::{Clearance, Consent, HostingFacts};
use opus_relay::{FlowId, FlowStats, Forward};
use opus_site::{Traffic, routes::NodeAddresses};
use opus_stack::{
    MachineCommand,
    wiring::{Grants, KnownPeers, MachineRefs, WiredNode},
};
use opus_transport::net::addr::{addresses_of, peer_of};

use super::{
    ctx::RuntimeCtx,
    event_log::Level,
    routes::{ips_of, is_private},
};

impl RuntimeCtx {
    /// Whether the operator lets this node hold the application's content.
    pub(super) fn consent(&self, app: &App) -> Consent {
        let (Some(programs), Some(content)) = (&self.programs, &app.spec.content) else {
            return Consent::Unknown;
        };
        let is_own = self.site().is_own(app.signed.owner());

        if programs.banned.contains(&app.overlay) {
            Consent::Banned
        } else if programs.hosts(app.overlay, content.current.kind, is_own)
            && !self.site().is_guest()
        {
            Consent::Willing
        } else {
            Consent::Unwilling
        }
    }

    /// Whether the spec lets this node hold its content.
    pub(super) fn clearance(&self, spec: &Spec) -> Clearance {
        if spec.retired {
            Clearance::Retired
        } else if spec.revoked.contains(&self.me) {
            Clearance::Revoked
        } else if spec.may_be_hosted_by(self.me) {
            Clearance::Cleared
        } else {
            Clearance::Unlisted
        }
    }
}

impl WiredNode for RuntimeCtx {
    fn now(&self) -> Time {
        self.clock.now()
    }

    fn machines(&self) -> MachineRefs<'_> {
        MachineRefs {
            probe: self.probe(),
            dicast: self.dicast(),
            trader: self.trader(),
            site: self.site(),
        }
    }

    fn command(&mut self, command: MachineCommand) {
        Self::command(self, command);
    }

    fn flows(&self) -> Vec<(FlowId, FlowStats)> {
        self.data.inspect(Forward::flows)
    }

    fn traffic(&self) -> (Traffic, u64) {
        let uploaded = self.guard.traffic().meter().totals().up;
        (self.data.inspect(Traffic::of), uploaded)
    }

    fn grants(&self) -> Grants<'_> {
        Grants {
            authority: self.authority,
            network: &self.options.network,
            now_s: self.now_s(),
        }
    }

    fn known_peers(&self) -> KnownPeers {
        let contact = |peer: PeerId| self.contact_of(&peer).filter(|it| it.id != self.me);
        let bootstrap = self.options.bootstrap.iter().filter_map(peer_of);
        let has_anonymous = bootstrap.clone().count() < self.options.bootstrap.len();
        KnownPeers {
            neighbours: self.peers.dicast_peers().filter_map(contact).collect(),
            bootstrap: bootstrap.filter_map(contact).collect(),
            has_other_addresses: has_anonymous || !self.options.known.is_empty(),
        }
    }

    fn introduce(&mut self, contact: &Contact) {
        self.learn_hint(contact);
    }

    fn addresses(&self) -> NodeAddresses {
        let listening = ips_of(self.swarm.listeners());
        NodeAddresses {
            advertised: ips_of(&addresses_of(&self.hint)),
            private: listening
                .iter()
                .copied()
                .filter(|ip| is_private(*ip))
                .collect(),
            listening,
        }
    }

    fn only(&self) -> &[OverlayId] {
        self.programs.as_ref().map_or(&[], |it| &it.only)
    }

    fn runs(&self, app: &App) -> bool {
        if self.site().is_guest() {
            return false;
        } else if app.spec.content.is_some() {
            return HostingFacts::may_lease(self.consent(app), self.clearance(&app.spec))
                && !self.hosting.is_unable(app.overlay);
        }
        self.programs.as_ref().is_none_or(|it| {
            !it.banned.contains(&app.overlay) && it.runs(app.signed.owner(), &app.spec.components)
        })
    }

    fn warn_unrunnable(&self, app: OverlayId) {
        let name = self.name_of(app);
        let msg = format!("apps.only names {name}, but none of its programs can run here");
        self.log.record(Level::Warn, "market", msg);
    }
}
