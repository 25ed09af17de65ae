//! Inputs of the trader that come from other machines, and its part of the site summary.

use std::collections::BTreeMap;

use opus_apps::{App, Precedence, Spec};
use opus_core::{NodeId, OverlayId};
use opus_dicast::{Dicast, cluster::View};
use opus_market::cell::{AppTerms, Command, HierarchyPosition, HubRole, Trader};
use opus_model::{
    Coordinate, OptionalPosition,
    coordinate::ERROR_MAX,
    grant::{Cut, Grant},
    money::value,
};
use opus_site::{
    Site,
    summary::{PRICE_MAX, Trade},
};

use super::MachineCommand;

/// Keeps the trader informed of the node's position in the hierarchy.
#[derive(Debug, Default)]
pub(crate) struct PositionTracker {
    reported: HierarchyPosition,
}

impl PositionTracker {
    /// The trader's command, if the position has changed since the last one.
    pub(crate) fn poll(
        &mut self,
        dicast: &Dicast,
        coordinate: &Coordinate,
    ) -> Option<MachineCommand> {
        let position = position(dicast, coordinate);
        if !self.reported.has_changed(&position) {
            return None;
        }
        self.reported.clone_from(&position);
        let command = Command::Position(Box::new(position));
        Some(MachineCommand::Trader(command))
    }
}

/// The context in which the grant of a spec is verified.
#[derive(Clone, Copy, Debug)]
pub struct Grants<'a> {
    /// Public key that signs valid grants. With `None`, all applications get the open grant.
    pub authority: Option<[u8; 32]>,
    /// Name of the network.
    pub network: &'a str,
    /// Seconds since the Unix epoch.
    pub now_s: u64,
}

impl Grants<'_> {
    /// The market terms of an application, and the claims of its spec that exceed its grant.
    pub fn terms(&self, app: OverlayId, spec: &Spec) -> (AppTerms, Vec<Cut>) {
        let granted = self.authority.and_then(|authority| {
            let grant = spec.grant.as_ref()?;
            grant.limits(app, self.network, &authority, self.now_s)
        });
        AppTerms::of(spec, &granted.unwrap_or(Grant::open(0)))
    }

    fn has_expired(&self, spec: &Spec) -> bool {
        let grant = spec.grant.as_ref();
        grant.is_some_and(|grant| grant.is_expired(self.now_s))
    }
}

/// Keeps the trader and the site manager informed of the terms of all known applications.
#[derive(Debug, Default)]
pub(super) struct AppTracker {
    /// The spec version last reported, and whether its grant had expired. Bounded by the site
    /// manager's directory.
    reported: BTreeMap<OverlayId, (Precedence, bool)>,
}

impl AppTracker {
    /// The commands for applications that were added, changed or removed since the last call.
    pub(super) fn poll(&mut self, site: &Site, grants: &Grants<'_>) -> Vec<MachineCommand> {
        let version = |app: &App| (app.precedence(), grants.has_expired(&app.spec));
        let active = site.apps().filter(|row| !row.app.spec.retired);
        let versions: BTreeMap<_, _> = active
            .map(|row| (row.app.overlay, version(row.app)))
            .collect();
        if versions == self.reported {
            return Vec::new();
        }
        let (mut for_trader, mut for_site) = (Vec::new(), Vec::new());
        for row in site.apps() {
            let app = row.app.overlay;
            let current = versions.get(&app);
            if current.is_some() && self.reported.get(&app) != current {
                let (terms, _) = grants.terms(app, &row.app.spec);
                for_site.push(opus_site::Command::Utility {
                    overlay: app,
                    curve: Box::new(terms.worth.curve.clone()),
                });
                let terms = Some(Box::new(terms));
                for_trader.push(Command::App { app, terms });
            }
        }
        let removed = self.reported.keys();
        let removed = removed.filter(|app| !versions.contains_key(app));
        for_trader.extend(removed.map(|&app| Command::App { app, terms: None }));
        self.reported = versions;
        let for_trader = for_trader.into_iter().map(MachineCommand::Trader);
        let for_site = for_site.into_iter().map(MachineCommand::Site);
        for_trader.chain(for_site).collect()
    }
}

/// The node's current position in the hierarchy and in the coordinate space.
fn position(dicast: &Dicast, coordinate: &Coordinate) -> HierarchyPosition {
    let me = dicast.id();
    let Some((leaf, _)) = dicast.leaf() else {
        return HierarchyPosition::default();
    };
    // A coordinate is meaningless until the first measurement.
    let known = coordinate.error() < ERROR_MAX;
    let above = |level| dicast.parent_view(level).map(|(view, _)| view.agent.id);
    let own = dicast.agent_views().find(|view| view.level == 1);
    let posts = dicast.agent_views().filter(|view| view.level > 1);
    let view = own.unwrap_or(leaf);
    HierarchyPosition {
        cell: Some(view.cluster),
        agent: Some(own.map_or(leaf.agent.id, |_| me)),
        size: u32::try_from(view.roster.len()).unwrap_or(u32::MAX),
        members: own.map_or_default(members),
        hub: own.and_then(|_| above(1)),
        hub_roles: posts
            .map(|view| HubRole {
                level: view.level,
                children: view
                    .roster
                    .iter()
                    .map(|(at, seat)| (seat.id(), at))
                    .collect(),
                hub: above(view.level),
            })
            .collect(),
        place: if known {
            OptionalPosition::at((*coordinate).into())
        } else {
            OptionalPosition::default()
        },
    }
}

fn members(view: &View) -> Vec<NodeId> {
    let mut members: Vec<_> = view.roster.iter().map(|(_, seat)| seat.id()).collect();
    members.sort_unstable();
    members.dedup();
    members
}

/// The slots that an application holds at this node, without those under notice.
pub(super) fn slots_of(trader: &Trader, app: OverlayId) -> u32 {
    let tenants = trader.tenants().filter(|(bidder, _)| bidder.app == app);
    tenants.map(|(_, slots)| slots).sum()
}

/// The market figures of this site; `None` if it offers no slots or its cell has no price yet.
pub(super) fn trade_summary(trader: &Trader) -> Option<Trade> {
    trader.cell()?;
    let (slots, taken) = trader.slots();
    if slots == 0 {
        return None;
    }
    let price = value(trader.price().0.into());
    Some(Trade {
        slots,
        free: slots.saturating_sub(taken),
        price: price.clamp(0.0, PRICE_MAX),
    })
}
