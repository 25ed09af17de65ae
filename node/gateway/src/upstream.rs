//! The source of an entry's responses: a mirror for a site, and otherwise the service's replicas.

use std::{
    io,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use opus_apps::{AppRef, ContentKind};
use opus_config::{Gate, GateAccess, GateScheme};
use opus_core::OverlayId;
use opus_places::{Claimant, HeldPlace, Places};
use opus_runtime::{Core, Subscription, tunnel::EntryService};
use opus_site::Refusal;
use opus_transport::task::lock;
use tokio::time::sleep;

use super::{
    login::LoginTable,
    mirror::{Mirrors, SiteMirror, SiteTerms},
    replicas::ReplicaLinks,
};

/// Requests of one address at a component, which has 512 connections. Further ones wait.
const TURNS_MAX: usize = 256;
const TURN_INTERVAL: Duration = Duration::from_millis(50);

/// A service as one gateway entry knows it.
pub struct Upstream {
    gate: Gate,
    pub(super) links: ReplicaLinks,
    /// `None` for an entry that does not read HTTP.
    mirrors: Option<Mirrors>,
    view: Mutex<Option<ServiceView>>,
    /// `None` without a login, and while the entry cannot serve.
    logins: Mutex<Option<Arc<LoginTable>>>,
    /// Whether the last view was denied.
    is_denied: AtomicBool,
    /// The site whose mirror must stay on disk.
    mirrored: Mutex<Option<OverlayId>>,
    /// The requests in progress at a component.
    turns: Places,
}

/// What the spec and the permit allow, at most a second old.
#[derive(Clone)]
pub enum ServiceView {
    Site(SiteMirror),
    Server(ServerView),
}

/// A service whose replicas answer the requests.
#[derive(Clone)]
pub struct ServerView {
    pub(super) service: Arc<Subscription>,
    pub(super) is_hosted: bool,
    /// `None` until the service has had a replica.
    port: Option<u16>,
}

/// The part of a spec that concerns a gateway.
struct KnownService {
    is_hosted: bool,
    site: Option<SiteTerms>,
    /// Whether a site returns if the current component fails.
    has_fallback: bool,
}

impl Upstream {
    pub fn new(gate: &Gate, mirrors: &Mirrors) -> Self {
        Self {
            gate: gate.clone(),
            links: ReplicaLinks::new(gate.app.clone(), mirrors.tunnels.clone()),
            mirrors: (gate.url.scheme != GateScheme::Tls).then(|| mirrors.clone()),
            view: Mutex::default(),
            logins: Mutex::default(),
            is_denied: false.into(),
            mirrored: Mutex::default(),
            turns: Places::default(),
        }
    }

    /// The last view, or a new one after a failure.
    pub(super) async fn view(&self) -> io::Result<ServiceView> {
        if let Some(view) = lock(&self.view).clone() {
            return Ok(view);
        }
        Box::pin(self.refresh()).await.map_err(io::Error::other)
    }

    /// Reads the spec, checks the permit, and closes old connections. Call it every second.
    pub async fn refresh(&self) -> Result<ServiceView, Refusal> {
        self.links.expire();
        let view = self.read_view().await;
        *lock(&self.view) = view.as_ref().ok().cloned();
        self.is_denied
            .store(matches!(view, Err(Refusal::Denied(_))), Relaxed);
        match &view {
            Ok(ServiceView::Site(mirror)) => *lock(&self.mirrored) = Some(mirror.overlay()),
            Ok(ServiceView::Server(_)) | Err(Refusal::Draining) => {}
            Err(_) => {
                *lock(&self.mirrored) = None;
                *lock(&self.logins) = None;
            }
        }
        view
    }

    pub(super) fn logins(&self) -> Option<Arc<LoginTable>> {
        lock(&self.logins).clone()
    }

    /// Whether the rules forbid the entry to serve.
    pub fn is_denied(&self) -> bool {
        self.is_denied.load(Relaxed)
    }

    /// The one port to which the entry leads. Errors: it has none, and no replica appears.
    pub(super) async fn port(&self, server: &ServerView) -> io::Result<u16> {
        let tunnels = &self.links.tunnels;
        match server.port {
            Some(port) => Ok(port),
            None => Box::pin(tunnels.await_entry_port(&self.gate, &server.service)).await,
        }
    }

    pub fn mirrored(&self) -> Option<OverlayId> {
        *lock(&self.mirrored)
    }

    /// Whether it has a release, or a replica that answers.
    pub(super) fn has_source(&self, has_just_failed: bool) -> bool {
        match &*lock(&self.view) {
            Some(ServiceView::Site(mirror)) => mirror.can_serve(),
            Some(ServiceView::Server(ServerView { service, .. })) => {
                !has_just_failed && !service.watch().borrow().replicas.is_empty()
            }
            None => false,
        }
    }

    /// Waits until `visitor` has few enough requests in progress.
    pub(super) async fn take_turn(&self, visitor: IpAddr) -> HeldPlace {
        let claimant = Claimant::visitor(visitor);
        while self.turns.count_of(claimant) >= TURNS_MAX {
            sleep(TURN_INTERVAL).await;
        }
        self.turns.add(claimant)
    }

    async fn read_logins(&self, entry: EntryService) -> Option<LoginTable> {
        let (url, tunnels) = (&self.gate.url, &self.links.tunnels);
        let door = tunnels.login_door(url, entry.app, entry.overlay, entry.port?);
        Some(LoginTable::new(door.await.ok()?, url))
    }

    async fn read_view(&self) -> Result<ServiceView, Refusal> {
        let (app, tunnels) = (self.links.app.clone(), &self.links.tunnels);
        let known = tunnels
            .handle()
            .ask(move |core| KnownService::read(core, &app));
        let KnownService {
            is_hosted,
            site,
            has_fallback,
        } = known.await.map_err(|_| Refusal::Draining)??;
        let entry = tunnels.admit_entry(&self.gate).await?;
        if self.gate.access() == GateAccess::Login {
            let table = self.read_logins(entry).await;
            *lock(&self.logins) = table.map(Arc::new);
        }

        let Some((terms, mirrors)) = site.zip(self.mirrors.as_ref()) else {
            lock(&self.mirrored).take_if(|_| !has_fallback);
            let service = self.links.subscribe().await?;
            return Ok(ServiceView::Server(ServerView {
                port: tunnels.bind_entry(&self.gate, &service).await?,
                service,
                is_hosted,
            }));
        };

        let mirror = mirrors.open(terms).await;
        mirror.map(ServiceView::Site).map_err(|_| Refusal::Draining)
    }
}

impl ServiceView {
    pub(super) fn overlay(&self) -> OverlayId {
        match self {
            Self::Site(mirror) => mirror.overlay(),
            Self::Server(server) => server.service.overlay,
        }
    }
}

impl KnownService {
    fn read(core: &mut Core, app: &AppRef) -> Result<Self, Refusal> {
        core.use_name(app);
        // Without its spec, a site would pass unverified.
        let known = core.site().app(app)?.app;
        if known.spec.retired {
            return Err(Refusal::Retired(known.app.to_string()));
        }

        let content = known.spec.content.as_deref();
        let site = content.filter(|content| content.current.kind == ContentKind::Site);
        if site.is_some() && core.is_banned(known.overlay) {
            return Err(Refusal::Denied(format!(
                "{} is banned at this node",
                known.app
            )));
        }
        Ok(Self {
            is_hosted: content.is_some(),
            has_fallback: !core.is_banned(known.overlay)
                && content.is_some_and(|content| {
                    content
                        .fallbacks()
                        .any(|release| release.kind == ContentKind::Site)
                }),
            site: site.map(|content| SiteTerms::new(known, content)),
        })
    }
}
