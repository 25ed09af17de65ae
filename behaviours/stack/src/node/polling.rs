//! The periodic part of the wiring, which only a node with all machines needs.

use opus_core::{Deadline, Time};
use opus_site::summary;

use super::machines::Machines;
use crate::wiring::{AppTracker, Grants, MachineCommand, SiteTracker};

/// Connects the site manager to dicast and the trader, at the same intervals as the daemon.
#[derive(Debug)]
pub(super) struct Polling {
    site: SiteTracker,
    apps: AppTracker,
    apps_due: Time,
    summary_due: Time,
}

impl Polling {
    pub(super) fn new() -> Self {
        Self {
            site: SiteTracker::default(),
            apps: AppTracker::default(),
            apps_due: Time::ZERO + AppTracker::INTERVAL,
            summary_due: Time::ZERO + summary::PUBLISH_INTERVAL,
        }
    }

    pub(super) fn on_dicast_event(&mut self, event: &opus_dicast::Event) -> Option<MachineCommand> {
        self.site.on_dicast_event(event)
    }

    /// Runs the polls that are due, and returns their commands.
    pub(super) fn handle_timeout(&mut self, now: Time, machines: &Machines) -> Vec<MachineCommand> {
        let mut commands = Vec::new();
        let (Some(dicast), Some(market), Some(overlays)) =
            (&machines.dicast, &machines.market, &machines.overlays)
        else {
            unreachable!("only a node with all machines polls");
        };
        if self.apps_due <= now {
            self.apps_due = now + AppTracker::INTERVAL;
            // A simulated network has no grant authority.
            let grants = Grants {
                authority: None,
                network: "",
                now_s: now.since(Time::ZERO).as_secs(),
            };
            commands.extend(self.apps.poll(&overlays.site, &grants));
        }
        if self.summary_due <= now {
            self.summary_due = now + summary::PUBLISH_INTERVAL;
            if dicast.leaf().is_some() {
                let flows = overlays.relay.flows();
                let flows = flows.iter().map(|(_, stats)| stats);
                let (site, trader) = (&overlays.site, &market.trader);
                commands.extend(self.site.poll_summary(site, flows, trader, dicast));
            }
            commands.extend(self.site.poll_cell(dicast));
        }
        commands
    }

    pub(super) fn deadline(&self) -> Deadline {
        Deadline {
            at: self.apps_due.min(self.summary_due),
            reason: "wiring poll",
        }
    }
}
