//! A closed network's group and the audience of its service `vault`, which change amid the faults.
//!
//! | promise | holds |
//! |---|---|
//! | `outsider`: no node admits a client that all changes known to it leave out | always |
//! | `audience-spread`: all nodes admit exactly the final audience | after recovery |
//!
//! Each node is asked as if it had a replica, with the call that guards its tunnels.

use std::{collections::BTreeMap, time::Duration};

use opus_apps::{AppKind, Audience, Spec};
use opus_chaos::{Breach, Plan};
use opus_core::Rng;
use rand::RngExt;

use super::{network::WholeNetwork, node::WholeNode};
use crate::driver::id_of;

const NAME: &str = "vault";
const GROUP: &str = "staff";
/// The first nodes get and lose rights. The next one never has any.
const SUBJECTS: usize = 3;
const CHANGES: usize = 10;

/// One change, at a time from the beginning of the faults.
#[derive(Clone, Copy, Debug)]
pub(super) enum AudienceChange {
    Group { node: usize, is_in: bool },
    Audience { machine: usize, has_group: bool },
}

/// The changes of a run. A change's number is its index plus 1, as version or as time of signing.
#[derive(Debug)]
pub(super) struct AudienceChanges {
    changes: Vec<(Duration, AudienceChange)>,
    /// The number of changes that the announcer has got.
    announced: usize,
    announcer: usize,
    /// The highest numbers that each node has had: of the spec, and of each subject's statement.
    known: BTreeMap<usize, (u64, [u64; SUBJECTS + 1])>,
}

impl AudienceChanges {
    pub(super) fn draw(plan: &Plan, announcer: usize, rng: &mut Rng) -> Self {
        let mut times: Vec<_> = (0..CHANGES)
            .map(|_| plan.faulty * rng.random_range(0..1_000) / 1_000)
            .collect();
        times.sort_unstable();

        let changes = times.into_iter().enumerate().map(|(index, at)| {
            let node = rng.random_range(0..SUBJECTS);
            let change = if index == 0 || rng.random_ratio(1, 3) {
                AudienceChange::Audience {
                    machine: node,
                    has_group: rng.random_ratio(3, 4),
                }
            } else {
                AudienceChange::Group {
                    node,
                    is_in: rng.random(),
                }
            };
            (at, change)
        });
        Self {
            changes: changes.collect(),
            announced: 0,
            announcer,
            known: BTreeMap::new(),
        }
    }

    /// Announces the change that is due. Call it after the gates were polled. Returns the breaches.
    pub(super) fn tick(&mut self, network: &mut WholeNetwork<'_>) -> Vec<Breach> {
        let breaches = (0..network.driver.len())
            .filter_map(|node| self.check_node(network, node))
            .collect();

        let is_ready = |host: &WholeNode| host.site().roster().is_closed;
        if let Some(&(at, change)) = self.changes.get(self.announced)
            && network.has_reached(at)
            && network.active(self.announcer).is_some_and(is_ready)
        {
            self.announced += 1;
            self.announce(network, change);
        }
        breaches
    }

    /// Checks that all nodes but the `expelled` one admit exactly the present audience.
    pub(super) fn check_recovery(
        &self,
        network: &WholeNetwork<'_>,
        expelled: usize,
    ) -> Vec<Breach> {
        let hosts = network.driver.hosts();
        let informed = hosts.filter(|&(node, _)| node != expelled && self.announced > 0);
        let last = self.announced as u64;

        let mut breaches = Vec::new();
        for (node, host) in informed {
            for client in (0..=SUBJECTS).filter(|&client| client != expelled) {
                let verdict = verdict(network, host, client);
                if verdict != Some(self.includes(client, last, last)) {
                    let evidence = format!("its verdict on {client} is {verdict:?}");
                    breaches.push(Breach::new(
                        "audience-spread",
                        network.driver.now(),
                        node,
                        evidence,
                    ));
                }
            }
        }
        breaches
    }

    fn announce(&self, network: &mut WholeNetwork<'_>, change: AudienceChange) {
        let number = self.announced as u64;
        match change {
            AudienceChange::Group { node, is_in } => {
                let keys = network.keys.as_ref().expect("the network is closed");
                let statement = keys.network.set_group(keys.ids[node], GROUP, is_in, number);
                network.driver.mutate(self.announcer, |host, now| {
                    let gate = host.gate.as_mut().expect("the network is closed");
                    gate.amend(now, statement);
                });
            }
            AudienceChange::Audience { machine, has_group } => {
                let mut users = Audience::OWNER;
                users.machines.insert(id_of(machine));
                users.groups.extend(has_group.then(|| GROUP.to_owned()));

                let mut spec =
                    Spec::new(NAME, AppKind::Service, number).expect("the name is valid");
                spec.set_users(users);
                network.deploy_spec(self.announcer, number, &spec);
            }
        }
    }

    fn check_node(&mut self, network: &WholeNetwork<'_>, node: usize) -> Option<Breach> {
        let (host, keys) = (network.active(node)?, network.keys.as_ref()?);
        let (version, statements) = self.known.entry(node).or_default();
        *version = (*version).max(host.site().spec(network.overlay_named(NAME))?.version);
        let admission = host.gate.as_ref()?.admission();
        for (number, &id) in statements.iter_mut().zip(&keys.ids) {
            *number = (*number).max(admission.machine(id).changed_s);
        }

        let (version, statements) = (*version, *statements);
        let outsider = (0..=SUBJECTS).find(|&client| {
            verdict(network, host, client) == Some(true)
                && !self.includes(client, version, statements[client])
        })?;
        let evidence = format!("admits {outsider} after version {version} and {statements:?}");
        Some(Breach::new(
            "outsider",
            network.driver.now(),
            node,
            evidence,
        ))
    }

    /// Whether the audience up to the change `version` has `client`, with its groups up to the
    /// change `statement`.
    fn includes(&self, client: usize, version: u64, statement: u64) -> bool {
        let (mut is_named, mut admits_group, mut is_in_group) = (false, false, false);
        for (number, &(_, change)) in (1..).zip(&self.changes) {
            match change {
                AudienceChange::Audience { machine, has_group } if number <= version => {
                    (is_named, admits_group) = (machine == client, has_group);
                }
                AudienceChange::Group { node, is_in } if number <= statement && node == client => {
                    is_in_group = is_in;
                }
                AudienceChange::Audience { .. } | AudienceChange::Group { .. } => {}
            }
        }
        is_named || (admits_group && is_in_group)
    }
}

/// `None` if the node lacks the spec, without which it has no replica.
fn verdict(network: &WholeNetwork<'_>, host: &WholeNode, client: usize) -> Option<bool> {
    let service = network.overlay_named(NAME);
    let site = host.site();
    site.spec(service)
        .map(|_| site.may_connect(service, id_of(client)))
}
