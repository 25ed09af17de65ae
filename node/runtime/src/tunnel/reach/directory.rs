//! Resolves names and addresses, from what the node knows about machines and services.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc, time::Duration};

use opus_apps::{AppKind, AppRef, RosterView};
use opus_core::NodeId;
use opus_member::MachineRecord;
use opus_reach::{HostDirectory, HostId, KnownService, NamedHost, without_zone};
use tokio::time::Instant;

use crate::{
    admission::Gatekeeper,
    runtime::{Core, Stopped},
    tunnel::Tunnels,
};

/// Connections share a directory for this time, unless it lacks their host.
const AGE_MAX: Duration = Duration::from_secs(1);

/// Where a client wants to go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    Named(NamedHost),
    /// A host in the LAN of `via`, by its address there.
    Lan {
        via: NodeId,
        host: Ipv4Addr,
    },
}

/// The address and the names of each host. The revision changes with them.
#[derive(Debug, Default)]
pub struct HostList {
    pub revision: u64,
    pub hosts: Vec<(Ipv4Addr, Vec<String>)>,
}

#[derive(Debug)]
pub(super) struct CachedDirectory {
    read_at: Instant,
    sources: NameSources,
    directory: Arc<HostDirectory>,
    revision: u64,
    list: Option<Arc<HostList>>,
}

#[derive(Debug, PartialEq, Eq)]
struct NameSources {
    roster: Arc<RosterView>,
    machines: BTreeSet<NodeId>,
    /// Whether `machines` is the list of a closed network.
    are_members: bool,
    services: Vec<KnownService>,
}

impl Tunnels {
    /// Whether `text` has the form of a host: a name in one of our zones, or an IPv4 address.
    pub fn is_host(text: &str) -> bool {
        without_zone(text).is_some() || text.parse::<Ipv4Addr>().is_ok()
    }

    /// Returns the meaning of such a text, if it has one.
    pub async fn resolve_host(&self, text: &str) -> Result<Option<Destination>, Stopped> {
        match (text.parse(), without_zone(text)) {
            (Ok(ip), _) => self.locate(ip).await,
            (_, Some(name)) => self.look_up(|directory| directory.find(name)).await,
            (Err(_), None) => Ok(None),
        }
    }

    /// The present names of all hosts.
    pub async fn host_directory(&self) -> Result<Arc<HostDirectory>, Stopped> {
        let mut slot = self.reach_state().directory.lock().await;
        let cached = self.refresh(&mut slot, Duration::ZERO).await?;
        Ok(Arc::clone(&cached.directory))
    }

    /// Lists all hosts, and gives each an address.
    pub async fn list_hosts(&self) -> Result<Arc<HostList>, Stopped> {
        let mut slot = self.reach_state().directory.lock().await;
        let cached = self.refresh(&mut slot, Duration::ZERO).await?;
        if let Some(list) = &cached.list {
            return Ok(Arc::clone(list));
        }

        let (block, are_members) = (self.block(), cached.sources.are_members);
        let names = cached.directory.names();
        let hosts = self.with_addresses(|book| {
            let listed = names.into_iter().filter_map(|(host, (names, is_named))| {
                let is_member = are_members && matches!(host, HostId::Machine(_));
                let address = block.address(book.assign(host, is_named || is_member)?);
                Some((address, names.into_iter().map(str::to_owned).collect()))
            });
            listed.collect()
        });
        let list = HostList {
            revision: cached.revision,
            hosts: hosts.await,
        };
        Ok(Arc::clone(cached.list.insert(list.into())))
    }

    pub(super) async fn locate(&self, ip: Ipv4Addr) -> Result<Option<Destination>, Stopped> {
        let Some(slot) = self.block().slot(ip) else {
            let found = self.with_hosts(|hosts| hosts.lans.locate(ip));
            return Ok(found.map(|(via, host)| Destination::Lan { via, host }));
        };
        let host_at = || self.with_hosts(|hosts| hosts.addresses.host_at(slot));
        if host_at().is_none() {
            // The program may have a new host's address from another machine.
            self.list_hosts().await?;
        }
        match host_at() {
            Some(host) => self.look_up(|_| Some(host)).await,
            None => Ok(None),
        }
    }

    async fn look_up(
        &self,
        find: impl Fn(&HostDirectory) -> Option<HostId>,
    ) -> Result<Option<Destination>, Stopped> {
        let mut slot = self.reach_state().directory.lock().await;
        for age_max in [AGE_MAX, Duration::ZERO] {
            let directory = &self.refresh(&mut slot, age_max).await?.directory;
            if let Some(host) = find(directory).and_then(|id| directory.host(id)) {
                return Ok(Some(Destination::Named(host)));
            }
        }
        Ok(None)
    }

    async fn refresh<'a>(
        &self,
        slot: &'a mut Option<CachedDirectory>,
        age_max: Duration,
    ) -> Result<&'a mut CachedDirectory, Stopped> {
        if slot
            .as_ref()
            .is_none_or(|it| it.read_at.elapsed() >= age_max)
        {
            let gatekeeper = self.handle.gatekeeper().cloned();
            let read = move |core: &mut Core| NameSources::read(core, gatekeeper.as_ref());
            let mut sources = self.handle.ask(read).await?;
            if !sources.are_members {
                // Without a list, a machine keeps its name while it is off.
                self.with_hosts(|hosts| {
                    let machines = hosts.addresses.hosts().filter_map(HostId::machine);
                    sources.machines.extend(machines);
                });
            }

            match slot {
                Some(cached) if cached.sources == sources => cached.read_at = Instant::now(),
                _ => {
                    let revision = slot.as_ref().map_or(1, |earlier| earlier.revision + 1);
                    *slot = Some(CachedDirectory::new(sources, revision));
                }
            }
        }
        slot.as_mut().ok_or(Stopped)
    }
}

impl CachedDirectory {
    fn new(sources: NameSources, revision: u64) -> Self {
        let directory = HostDirectory::new(&sources.roster, &sources.machines, &sources.services);
        Self {
            read_at: Instant::now(),
            directory: directory.into(),
            sources,
            revision,
            list: None,
        }
    }
}

impl NameSources {
    fn read(core: &mut Core, gatekeeper: Option<&Gatekeeper>) -> Self {
        core.sync_roster();
        let site = core.site();
        let mut roster = Arc::clone(site.roster());
        if site.is_guest() {
            // A guest sees no other machine's name.
            Arc::make_mut(&mut roster).machine_names.clear();
        }
        let members = gatekeeper.filter(|_| !site.is_guest()).map(|gatekeeper| {
            let records = gatekeeper.read().machines().into_iter();
            let current = records.filter(MachineRecord::is_current);
            current.map(|it| it.node).chain([core.me()]).collect()
        });

        let pins: BTreeSet<_> = site.local_directory().pins.into_iter().collect();
        let has_short_name = |app: &AppRef| {
            let is_bound = pins.contains(app) || roster.owner_of(&app.name) == app.owner;
            let short = app.name.parse().ok().filter(|_| is_bound);
            short.is_some_and(|short| site.app(&short).is_ok_and(|row| row.app.app == *app))
        };
        let services = site.apps().map(|row| row.app).filter(|app| {
            app.spec.kind == AppKind::Service
                && !app.spec.retired
                && site.check_visible(app).is_ok()
        });
        let services = services.map(|app| KnownService {
            has_short_name: has_short_name(&app.app),
            app: app.app.clone(),
        });

        Self {
            services: services.collect(),
            are_members: members.is_some(),
            machines: members.unwrap_or_else(|| core.known_nodes().into_iter().collect()),
            roster,
        }
    }
}
