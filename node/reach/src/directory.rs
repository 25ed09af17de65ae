//! The names of machines and services in the zones `opus` and `opus.internal`.
//!
//! Only signed statements and local pins give short names. A look-up changes nothing, or else any
//! member could deploy `db` and collect passwords.

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::{AppRef, PeerName, RosterView, overlay_of};
use opus_core::NodeId;
use opus_member::names::{ID_LETTERS, label_of, short_label};

use crate::addresses::HostId;

/// The suffixes of each name. ICANN has reserved only the second.
pub const ZONES: [&str; 2] = [".opus", ".opus.internal"];

/// What an address leads to: a machine, a service, or a machine and the service of its name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedHost {
    pub machine: Option<NodeId>,
    pub service: Option<AppRef>,
}

/// A service that is not retired, by its full name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownService {
    pub app: AppRef,
    /// Whether a pin or a claim binds its short name to it.
    pub has_short_name: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostDirectory {
    /// Without their zone. All bearers have the best rank that the name has.
    names: BTreeMap<String, (NameRank, BTreeSet<HostId>)>,
    services: BTreeMap<HostId, AppRef>,
    /// The label of each machine's name, which may mean another host or none.
    labels: BTreeMap<NodeId, String>,
}

/// The source of a name, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NameRank {
    /// The roster reserves the labels of a machine, so such a service was there before it.
    Claimed,
    /// By an inviter, the network's key, or a pin.
    Given,
    /// From the letters of a key. Anyone can generate keys until these match.
    Derived,
}

impl HostDirectory {
    pub fn new(
        roster: &RosterView,
        machines: &BTreeSet<NodeId>,
        services: &[KnownService],
    ) -> Self {
        let mut directory = Self::default();
        for &node in machines {
            let host = HostId::Machine(node);
            directory.add(
                short_label(&PeerName(node).to_string()),
                NameRank::Derived,
                host,
            );
            if let Some(label) = roster.machine_names.get(&node).and_then(|it| label_of(it)) {
                directory.add(label.clone(), NameRank::Given, host);
                directory.labels.insert(node, label);
            }
        }
        for service in services {
            directory.add_service(roster, service);
        }
        directory
    }

    /// The host with this name, without its zone. A name that two share means neither.
    pub fn find(&self, name: &str) -> Option<HostId> {
        // A peer id keeps its meaning, and a label before it is only for people.
        if let Ok(PeerName(node)) = name.split_once('.').map_or(name, |(_, id)| id).parse() {
            return Some(HostId::Machine(node));
        }
        only(&self.names.get(&name.to_ascii_lowercase())?.1)
    }

    /// The best label that leads to `machine`. `None`: only its peer id does.
    pub fn label(&self, machine: NodeId) -> Option<String> {
        let given = self.labels.get(&machine).cloned();
        let short = short_label(&PeerName(machine).to_string());
        let mut labels = given.into_iter().chain([short]);
        labels.find(|label| self.find(label) == Some(HostId::Machine(machine)))
    }

    /// `None`: a service that this node no longer knows.
    pub fn host(&self, id: HostId) -> Option<NamedHost> {
        let service = self.services.get(&id).cloned();
        let machine = id.machine();
        (machine.is_some() || service.is_some()).then_some(NamedHost { machine, service })
    }

    /// The names of each host, best first, and whether a statement or a pin vouches for it.
    pub fn names(&self) -> BTreeMap<HostId, (Vec<&str>, bool)> {
        let mut names: Vec<_> = self.names.iter().collect();
        names.sort_by_key(|(name, (rank, _))| (*rank, name.len()));

        let mut hosts = BTreeMap::<_, (Vec<_>, bool)>::new();
        for (name, (rank, bearers)) in names {
            if let Some(host) = only(bearers) {
                let (names, is_trusted) = hosts.entry(host).or_default();
                names.push(name.as_str());
                *is_trusted |= *rank != NameRank::Derived;
            }
        }
        hosts
    }

    /// The service that shares the name of `machine`. Only the machine or the network's key can
    /// have chosen it.
    pub fn service_of(roster: &RosterView, machine: NodeId) -> Option<AppRef> {
        let label = label_of(roster.machine_names.get(&machine)?)?;
        let record = roster.names.get(&label)?;
        let is_its_own = record.claimant.or(record.bearer) == Some(machine);
        is_its_own.then_some(AppRef::new(&label, record.owner?))
    }

    fn add_service(&mut self, roster: &RosterView, service: &KnownService) {
        let KnownService { app, .. } = service;
        let Some(owner) = app.owner else { return };
        let record = roster.names.get(&app.name).copied().unwrap_or_default();

        let machine = record.claimant.or(record.bearer);
        let machine = machine.filter(|&it| Self::service_of(roster, it).as_ref() == Some(app));
        let own_id = HostId::Service(overlay_of(&app.name, &owner));
        let host = machine.map_or(own_id, HostId::Machine);
        self.services.insert(host, app.clone());
        self.services.insert(own_id, app.clone());

        let full = app.to_string();
        let shown = full[..app.name.len() + 1 + ID_LETTERS].to_owned();
        self.add(shown, NameRank::Derived, host);
        self.add(full, NameRank::Derived, host);
        if service.has_short_name {
            let is_claimed = record.owner == Some(owner);
            let rank = if is_claimed {
                NameRank::Claimed
            } else {
                NameRank::Given
            };
            self.add(app.name.clone(), rank, host);
        }
    }

    fn add(&mut self, name: String, rank: NameRank, host: HostId) {
        let (best, bearers) = self.names.entry(name).or_insert((rank, BTreeSet::new()));
        if rank < *best {
            *best = rank;
            bearers.clear();
        }
        if rank == *best {
            bearers.insert(host);
        }
    }
}

fn only(bearers: &BTreeSet<HostId>) -> Option<HostId> {
    bearers.first().copied().filter(|_| bearers.len() == 1)
}

/// `None`: the name is in neither zone.
pub fn without_zone(name: &str) -> Option<&str> {
    let name = name.strip_suffix('.').unwrap_or(name);
    ZONES.iter().find_map(|zone| {
        let (rest, end) = name.split_at_checked(name.len().checked_sub(zone.len())?)?;
        end.eq_ignore_ascii_case(zone).then_some(rest)
    })
}

#[cfg(test)]
mod tests {
    use opus_apps::NameRecord;

    use super::*;

    const NAS: NodeId = NodeId([1; 32]);
    const OTHER: NodeId = NodeId([2; 32]);
    const OWNER: [u8; 32] = [3; 32];

    fn roster(names: [&str; 2]) -> RosterView {
        RosterView {
            machine_names: [NAS, OTHER]
                .into_iter()
                .zip(names.map(Into::into))
                .collect(),
            ..RosterView::default()
        }
    }

    fn claim(roster: &mut RosterView, name: &str, claimant: NodeId) {
        let record = NameRecord {
            owner: Some(OWNER),
            claimant: Some(claimant),
            ..NameRecord::default()
        };
        roster.names.insert(name.to_owned(), record);
    }

    fn directory(roster: &RosterView, service: &str, has_short_name: bool) -> HostDirectory {
        let service = KnownService {
            app: AppRef::new(service, OWNER),
            has_short_name,
        };
        HostDirectory::new(roster, &[NAS, OTHER].into(), &[service])
    }

    fn service(name: &str) -> HostId {
        HostId::Service(overlay_of(name, &OWNER))
    }

    #[test]
    fn names_fold_to_labels() {
        for (name, label) in [
            ("Ann's  PC", Some("anns-pc")),
            ("Büro.2 (Straße)", Some("buro-2-strasse")),
            ("-nas-", Some("nas")),
            ("ノート", None),
        ] {
            assert_eq!(label_of(name).as_deref(), label);
        }
        assert_eq!(label_of(&"ab ".repeat(35)).unwrap().len(), 62);
        assert_eq!(without_zone("NAS.Opus.internal."), Some("NAS"));
        assert_eq!(without_zone("db.abcdef.opus"), Some("db.abcdef"));
        assert_eq!(without_zone("opus.example.org"), None);
        assert_eq!(without_zone("ééé"), None);
    }

    #[test]
    fn a_shared_name_means_neither_machine() {
        let directory = directory(&roster(["my nas", "My.NAS"]), "db", false);
        assert_eq!(directory.find("my-nas"), None);

        let peer = PeerName(NAS).to_string();
        for name in [short_label(&peer).to_uppercase(), peer] {
            assert_eq!(directory.find(&name), Some(HostId::Machine(NAS)));
        }
    }

    #[test]
    fn the_label_of_a_machine_always_leads_to_it() {
        let short = short_label(&PeerName(NAS).to_string());
        for (names, has_pin, expected) in [
            (["My NAS", "other"], false, Some("my-nas")),
            (["my nas", "My.NAS"], false, Some(&short[..])),
            (["db", "other"], true, Some(&short[..])),
            (["ノート", "other"], false, Some(&short[..])),
            (["ノート", &short[..]], false, None),
        ] {
            let directory = directory(&roster(names), "db", has_pin);
            assert_eq!(directory.label(NAS).as_deref(), expected, "{names:?}");
            assert_eq!(directory.label(NodeId([9; 32])), None);
        }
    }

    #[test]
    fn a_service_gets_its_short_name_only_by_a_claim_or_a_pin() {
        let roster = roster(["nas", "other"]);
        let unclaimed = directory(&roster, "db", false);
        let full = AppRef::new("db", OWNER).to_string();
        assert_eq!(unclaimed.find("db"), None);
        assert_eq!(unclaimed.find(&full), Some(service("db")));
        assert_eq!(unclaimed.find(&full[..9]), Some(service("db")));
        assert_eq!(
            directory(&roster, "db", true).find("db"),
            Some(service("db"))
        );
    }

    #[test]
    fn a_machine_shares_its_address_only_with_its_own_service() {
        let mut roster = roster(["nas", "db!"]);
        let stranger = directory(&roster, "nas", false);
        assert_eq!(stranger.find("nas"), Some(HostId::Machine(NAS)));
        assert_eq!(stranger.host(HostId::Machine(NAS)).unwrap().service, None);

        claim(&mut roster, "nas", NAS);
        let own = directory(&roster, "nas", true);
        let host = own.host(own.find("nas").unwrap()).unwrap();
        assert_eq!(host.machine, Some(NAS));
        assert_eq!(host.service, Some(AppRef::new("nas", OWNER)));

        claim(&mut roster, "db", NAS);
        assert_eq!(
            directory(&roster, "db", true).find("db"),
            Some(service("db"))
        );
    }
}
