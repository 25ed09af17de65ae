//! The capacity that a node lends to others: its upload, its help behind routers, and its slots.
//!
//! The driver supplies the owner's policy and its own measurements. This part turns them into the
//! inputs of the site manager, the helper protocol and the market.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_apps::App;
use opus_core::{Contact, OverlayId, Time};

pub use crate::policy::NARROW_BYTES_PER_S;
use crate::{Command, Lending, Restraint, Site, Traffic, help};

/// Minimum period over which the use of the upload limit is measured.
const UP_PERIOD: Duration = Duration::from_millis(1_500);
/// Maximum number of overlays that a public node helps. The other 16 of its 64 are for its owner.
const HELPED_MAX: usize = 48;

/// How other nodes reach this one, and which of them can help it.
#[derive(Clone, Debug, Default)]
pub struct Connectivity {
    /// Whether the node is proven to accept incoming connections.
    pub is_public: bool,
    /// Whether the node tests its reachability at all.
    pub is_tested: bool,
    /// Whether the owner lets it relay for nodes behind routers.
    pub relays: bool,
    /// See [`help::Command::Helpers`].
    pub helpers: Vec<Contact>,
}

/// The owner's policy, and the state behind its reports.
#[derive(Debug, Default)]
pub struct Lender {
    policy: Option<Lending>,
    /// The bytes uploaded at each report, oldest first. Only one is older than [`UP_PERIOD`].
    samples: VecDeque<(Time, u64)>,
    /// The last input of the helper protocol.
    help: (help::Reachability, Vec<Contact>),
}

impl Lender {
    /// Stores the policy, whose `up_used` is ignored. Returns whether it has changed.
    pub fn set_policy(&mut self, policy: Lending) -> bool {
        self.policy.replace(policy) != self.policy
    }

    /// The site manager's command; `None` without a policy. Call it once a second, and after each
    /// change. `uploaded`: all bytes that have counted against the upload limit.
    pub fn report(&mut self, now: Time, uploaded: u64, traffic: Traffic) -> Option<Command> {
        let mut lending = Box::new(self.policy.clone()?);
        self.samples.push_back((now, uploaded));
        let is_old = |(at, _): &(Time, u64)| now.since(*at) >= UP_PERIOD;
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
        let (then, before) = self.samples[0];
        let ms = (now.since(then).as_millis()).max(1_000);
        let rate = u128::from(uploaded.saturating_sub(before)) * 1_000 / ms;
        lending.up_used = u64::try_from(rate).unwrap_or(u64::MAX);
        Some(Command::Lend { lending, traffic })
    }

    /// The commands for the helper protocol, if its inputs have changed.
    pub fn update_help(&mut self, connectivity: &Connectivity) -> Vec<help::Command> {
        let reach = help::Reachability {
            public: connectivity.is_public,
            overlays_max: if connectivity.relays { HELPED_MAX } else { 0 },
        };
        let helpers = connectivity.helpers.clone();
        if self.help.0 == reach && self.help.1 == helpers {
            return Vec::new();
        }
        self.help = (reach, helpers.clone());
        vec![help::Command::Reach(reach), help::Command::Helpers(helpers)]
    }
}

/// For each application, whether one of its programs may run here.
///
/// `only`: the value of `apps.only`, which excludes all other applications unless it is empty.
/// `runs`: whether the node can run the application.
pub fn runnable(
    site: &Site,
    only: &[OverlayId],
    runs: impl Fn(&App) -> bool,
) -> BTreeMap<OverlayId, bool> {
    let known = site.apps().map(|row| row.app).filter(|it| !it.spec.retired);
    let known = known.map(|it| (it.overlay, runs(it)));
    let known: BTreeMap<OverlayId, bool> = known.collect();
    if only.is_empty() {
        return known;
    }
    // An application whose spec has not arrived yet counts as runnable.
    let named = only.iter();
    let named = named.map(|app| (*app, known.get(app).copied().unwrap_or(true)));
    named.collect()
}

/// Whether the owner's policy lets an application lease slots here, if it holds `slots` already.
pub fn may_lease(site: &Site, app: OverlayId, slots: u32) -> bool {
    let is_new_work = (site.restraint() == Restraint::NoNewWork || site.is_narrow()) && slots == 0;
    // The operator consents to hosting separately from `carry`.
    let hosts = site.is_hosted(app) && site.restraint() != Restraint::Shed;
    (hosts || site.carries(app)) && !is_new_work
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_the_upload_over_the_last_two_reports() {
        let mut lender = Lender::default();
        assert!(lender.report(Time::ZERO, 0, Traffic::default()).is_none());
        assert!(lender.set_policy(Lending::default()));
        assert!(!lender.set_policy(Lending::default()));
        for (ms, uploaded, rate) in [
            (0, 500, 0),
            (100, 600, 100),
            (1_000, 1_500, 1_000),
            (2_000, 4_400, 2_000),
            (3_000, 4_500, 1_500),
            (4_000, 4_500, 50),
        ] {
            let command = lender.report(Time::from_millis(ms), uploaded, Traffic::default());
            let Some(Command::Lend { lending, .. }) = command else {
                panic!("{command:?}");
            };
            assert_eq!(lending.up_used, rate, "at {ms} ms");
        }
    }

    #[test]
    fn helps_while_relaying_and_reports_only_changes() {
        let mut lender = Lender::default();
        for (relays, commands, overlays_max) in [(false, 0, 0), (true, 2, 48), (true, 0, 48)] {
            let connectivity = Connectivity {
                relays,
                ..Connectivity::default()
            };
            assert_eq!(lender.update_help(&connectivity).len(), commands);
            assert_eq!(lender.help.0.overlays_max, overlays_max);
        }
    }
}
