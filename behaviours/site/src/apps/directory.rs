//! The directory of applications: verified specs and the root of each overlay.
//!
//! Anti-entropy replicates this state. Specs and root announcements of a higher order
//! replace lower ones, so two directories agree after they have exchanged digests.

use std::sync::Arc;

use opus_apps::{App, AppRef, Precedence, RosterView, SignedApp, SignedError, Spec, overlay_of};
use opus_core::{BoundedMap, OverlayId};
use opus_model::{Class, audience::Audience, grant::Grant, utility::Curve};

use super::{
    eviction::{self, Claim, Contender, Evicted},
    local::LocalDirectory,
    names::Names,
    refresh::Refreshes,
};
use crate::{
    command::Refusal,
    wire::{DigestEntry, PAGE_MAX, RootAnnouncement},
};

/// Maximum candidates that the refusal of an ambiguous name lists.
const CANDIDATES_MAX: usize = 8;

/// Known applications, by overlay.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    network: String,
    apps: BoundedMap<OverlayId, KnownApp>,
    /// Never evicted, and not listed.
    charter: Option<AppRef>,
    names: Names,
    roster: Arc<RosterView>,
    evicted: Evicted,
    pub(crate) refreshes: Refreshes,
    /// Counts the changes of [`Directory::local`].
    revision: u64,
}

/// One application in the directory.
#[derive(Clone, Debug)]
pub(crate) struct KnownApp {
    pub(crate) app: App,
    pub(crate) root: Option<RootAnnouncement>,
    /// The utility curve within the application's grant. With `None`, the limits of a network
    /// without an authority apply.
    pub(crate) utility: Option<Curve>,
    /// The strongest claim that local use has given it in this run.
    local_claim: Option<Claim>,
    /// Whether this spec was deployed through this node, in this run.
    is_deployed_here: bool,
    /// Whether it has displaced such a spec of the same version.
    pub(crate) has_overruled_own: bool,
}

/// Where an offered spec comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A deployment through this node.
    Local,
    /// A local deployment that is only checked.
    DryRun,
    /// A peer that also announces a live root.
    Running,
    /// Any other peer, or an earlier run.
    Idle,
}

/// The result of offering an acceptable spec.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Offered {
    /// The spec is new. `replaced` is the previous version, if any.
    Fresh {
        overlay: OverlayId,
        replaced: Option<Box<App>>,
    },
    /// The spec is already in force.
    Known(OverlayId),
}

/// The reason why a spec was rejected.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Rejected {
    /// The encoding, the signature or a value is invalid.
    Bad(SignedError),
    /// The spec is valid, but its version is not higher than the known one.
    Stale { have: u64 },
    /// The spec is valid, but cannot be deployed in this network, for this reason.
    Unfit(&'static str),
    /// The directory is full.
    Full,
}

impl Directory {
    pub(crate) fn new(network: &str, apps_max: usize, charter: Option<AppRef>) -> Self {
        Self {
            network: network.to_owned(),
            apps: BoundedMap::new(apps_max + usize::from(charter.is_some())),
            charter,
            names: Names::default(),
            roster: Arc::default(),
            evicted: Evicted::default(),
            refreshes: Refreshes::default(),
            revision: 0,
        }
    }

    /// Stores a signed spec if it is valid and newer than the known one. A local deployment also
    /// reserves the application's place, and in an open network pins its name if that is free.
    pub(crate) fn offer(&mut self, bytes: &[u8], origin: Origin) -> Result<Offered, Rejected> {
        let offered = self.store(bytes, origin)?;
        let (Offered::Known(overlay) | Offered::Fresh { overlay, .. }) = offered;
        if origin == Origin::Local
            && let Some(known) = self.apps.get_mut(&overlay)
        {
            // A spec that is retired at once would otherwise hold its place forever.
            known.local_claim = (!known.app.spec.retired).then_some(Claim::Reserved);
            if !self.roster.is_closed {
                self.revision += u64::from(self.names.pin_if_free(&known.app.app));
            }
        }
        Ok(offered)
    }

    fn store(&mut self, bytes: &[u8], origin: Origin) -> Result<Offered, Rejected> {
        let signed = SignedApp::decode(bytes).map_err(Rejected::Bad)?;
        // Compare the bytes first, to avoid the expensive signature check for known specs.
        let known = self
            .apps
            .iter()
            .find(|(_, known)| known.app.signed == signed);
        if let Some((&overlay, _)) = known {
            return Ok(Offered::Known(overlay));
        }
        let mut app = signed.verify(&self.network).map_err(Rejected::Bad)?;
        let overlay = app.overlay;
        if matches!(origin, Origin::Local | Origin::DryRun) {
            self.check_fit(&app)?;
        }
        app.spec.retired |= self.roster.retired.contains(&overlay);

        let replaced = self.replaces(&app, origin)?;
        // Specs from peers skip this check, or nodes that saw different versions would diverge.
        if let (Origin::Local | Origin::DryRun, Some(old)) = (origin, &replaced) {
            let checked = old.spec.check_successor(&app.spec);
            checked.map_err(|error| Rejected::Bad(error.into()))?;
        }
        if origin == Origin::DryRun {
            return Ok(Offered::Fresh { overlay, replaced });
        }
        if replaced.is_none() && self.apps.is_full() {
            self.evict_for(&app, origin)?;
        }
        let earlier = self.apps.remove(&overlay);
        let requested = self.names.is_awaited(&app.app).then_some(Claim::Requested);
        self.names.on_arrival(&app.app);
        let has_overruled_own = earlier.as_ref().is_some_and(|old| {
            old.app.spec.version == app.spec.version
                && (old.is_deployed_here || old.has_overruled_own)
        });
        let known = KnownApp {
            app,
            utility: None,
            local_claim: earlier
                .as_ref()
                .and_then(|it| it.local_claim)
                .max(requested),
            is_deployed_here: origin == Origin::Local,
            has_overruled_own,
            root: earlier.and_then(|it| it.root),
        };
        self.apps
            .insert(overlay, known)
            .map_err(|_| Rejected::Full)?;
        Ok(Offered::Fresh { overlay, replaced })
    }

    fn check_fit(&self, app: &App) -> Result<(), Rejected> {
        if self.roster.retired.contains(&app.overlay) {
            let why = "the network's key has retired this application; use another name or key";
            Err(Rejected::Unfit(why))
        } else if app.spec.needs_roster() && !self.roster.is_closed {
            let why = "this network is open, so it has neither members nor groups";
            Err(Rejected::Unfit(why))
        } else {
            Ok(())
        }
    }

    /// Adopts a new view. Returns the earlier one, and the applications that it retires.
    pub(crate) fn set_roster(
        &mut self,
        roster: Arc<RosterView>,
    ) -> (Arc<RosterView>, Vec<OverlayId>) {
        let mut retired = Vec::new();
        for overlay in &roster.retired {
            if let Some(known) = self.apps.get_mut(overlay)
                && !std::mem::replace(&mut known.app.spec.retired, true)
            {
                retired.push(*overlay);
            }
        }
        (std::mem::replace(&mut self.roster, roster), retired)
    }

    pub(crate) const fn roster(&self) -> &Arc<RosterView> {
        &self.roster
    }

    /// Returns the version that `app` replaces, if any, or an error if `app` may not replace it.
    fn replaces(&self, app: &App, origin: Origin) -> Result<Option<Box<App>>, Rejected> {
        // A local deployment can still take the next version, so it never starts a tie.
        let is_stale = |known: &App| match origin {
            Origin::Local | Origin::DryRun => known.spec.version >= app.spec.version,
            Origin::Running | Origin::Idle => known.precedence() >= app.precedence(),
        };

        match self.apps.get(&app.overlay).map(|known| &known.app) {
            // Two applications share a 64-bit overlay id only by a deliberate collision. Keep the
            // first.
            Some(known) if known.app != app.app => Err(Rejected::Full),
            Some(known) if is_stale(known) => Err(Rejected::Stale {
                have: known.spec.version,
            }),
            Some(known) => Ok(Some(Box::new(known.clone()))),
            None => match self.evicted.version(app.overlay) {
                Some(have) if have > app.spec.version => Err(Rejected::Stale { have }),
                Some(_) | None => Ok(None),
            },
        }
    }

    /// Makes room for `app` in a full directory, if its claim is strong enough.
    fn evict_for(&mut self, app: &App, origin: Origin) -> Result<(), Rejected> {
        let local_claim = match origin {
            Origin::Local | Origin::DryRun => Some(Claim::Reserved),
            Origin::Running | Origin::Idle => {
                self.names.is_awaited(&app.app).then_some(Claim::Requested)
            }
        };
        let newcomer = self.contender(app, local_claim, origin == Origin::Running);
        let stored = self.apps.values().map(|known| {
            let is_running = known.root.as_ref().is_some_and(|root| !root.gone);
            self.contender(&known.app, known.local_claim, is_running)
        });
        let victim = eviction::choose(&stored.collect::<Vec<_>>(), newcomer);
        let victim = victim.and_then(|overlay| self.apps.remove(&overlay));
        let App { overlay, spec, .. } = victim.ok_or(Rejected::Full)?.app;
        self.evicted.insert(overlay, spec.version);
        self.revision += 1;
        Ok(())
    }

    fn contender<'a>(&self, app: &'a App, local: Option<Claim>, is_running: bool) -> Contender<'a> {
        let pinned = self.names.is_pinned(&app.app).then_some(Claim::Requested);
        let claim = match (app.spec.retired, local.max(pinned)) {
            _ if self.is_charter(app) => Claim::Reserved,
            (true, None) => Claim::Retired,
            // Its name must go on reporting the retirement, but active applications come first.
            (true, Some(_)) => Claim::Running,
            (false, Some(local)) => local,
            (false, None) if is_running => Claim::Running,
            (false, None) => Claim::Idle,
        };
        Contender {
            overlay: app.overlay,
            owner: app.signed.owner(),
            claim,
        }
    }

    /// Protects an application from eviction, because a local program has attached to it.
    pub(crate) fn reserve(&mut self, overlay: OverlayId) {
        if let Some(known) = self.apps.get_mut(&overlay) {
            known.local_claim = Some(Claim::Reserved);
        }
    }

    /// Stores a root announcement if its application is known and it outranks the stored one.
    /// Returns whether it was stored.
    pub(crate) fn learn_root(&mut self, announcement: &RootAnnouncement) -> bool {
        let Some(known) = self.apps.get_mut(&announcement.overlay) else {
            return false;
        };
        let newer = known
            .root
            .as_ref()
            .is_none_or(|old| announcement.rank() > old.rank());
        if newer {
            known.root = Some(announcement.clone());
        }
        newer
    }

    /// Drops the root announcement of an overlay, because its permit has lapsed.
    pub(crate) fn forget_root(&mut self, overlay: OverlayId) {
        if let Some(known) = self.apps.get_mut(&overlay) {
            known.root = None;
        }
    }

    /// Finds the application that `app` refers to. A short name means its pin or its claim. Unless
    /// the roster reserves it, it otherwise means the only application of that name.
    ///
    /// Errors: [`Refusal::NotFound`], [`Refusal::Ambiguous`].
    pub(crate) fn find(&self, app: &AppRef) -> Result<&KnownApp, Refusal> {
        let app = self.names.expand(app, &self.roster);
        let matches = |known: &&KnownApp| app.matches(&known.app.app);
        let matching: Vec<_> = match app.owner {
            Some(owner) => {
                let known = self.apps.get(&overlay_of(&app.name, &owner));
                known.into_iter().filter(matches).collect()
            }
            None if !app.names_owner() && self.roster.names.contains_key(&app.name) => Vec::new(),
            None => self.iter().filter(matches).take(CANDIDATES_MAX).collect(),
        };
        match matching[..] {
            [] => Err(Refusal::NotFound(app.to_string())),
            [known] => Ok(known),
            _ => {
                let names = matching.iter().map(|known| known.app.app.to_string());
                Err(Refusal::Ambiguous(names.collect()))
            }
        }
    }

    /// Records a local use of `app`. In an open network, pins a short name that has one meaning.
    ///
    /// Returns the name if its spec may have found no place here, and must be requested again.
    pub(crate) fn use_name(&mut self, app: &AppRef) -> Option<AppRef> {
        match self.find(app).map(|known| known.app.overlay) {
            Ok(overlay) => {
                let known = self.apps.get_mut(&overlay)?;
                known.local_claim = known.local_claim.max(Some(Claim::Requested));
                if !app.names_owner() && !self.roster.is_closed {
                    self.revision += u64::from(self.names.pin_if_free(&known.app.app));
                }
                None
            }
            Err(Refusal::NotFound(_)) => {
                let app = self.names.expand(app, &self.roster);
                (self.names.wait_for(&app) && self.apps.is_full()).then_some(app)
            }
            Err(_) => None,
        }
    }

    /// Pins the short name of `app`, in place of an earlier pin.
    pub(crate) fn pin(&mut self, app: &AppRef) {
        self.revision += u64::from(self.names.pin(app));
    }

    pub(crate) fn forget(&mut self, name: &String) {
        self.revision += u64::from(self.names.forget(name));
    }

    /// Returns the state that only this node has.
    pub(crate) fn local(&self) -> LocalDirectory {
        LocalDirectory {
            pins: self.names.pins().collect(),
            evicted: self.evicted.iter().collect(),
        }
    }

    pub(crate) const fn revision(&self) -> u64 {
        self.revision
    }

    /// Adopts the local state of an earlier run.
    pub(crate) fn restore(&mut self, local: &LocalDirectory) {
        for app in &local.pins {
            self.names.pin(app);
        }
        for &(overlay, version) in &local.evicted {
            self.evicted.insert(overlay, version);
        }
    }

    /// Returns whether `overlay` is missing although it may have a claim to a place.
    pub(crate) fn may_have_refused(&self, overlay: OverlayId) -> bool {
        self.apps.is_full() && !self.apps.contains_key(&overlay)
    }

    /// Sets the granted utility curve of a known application.
    pub(crate) fn set_utility(&mut self, overlay: OverlayId, utility: Curve) {
        if let Some(known) = self.apps.get_mut(&overlay) {
            known.utility = Some(utility);
        }
    }

    pub(crate) fn get(&self, overlay: OverlayId) -> Option<&KnownApp> {
        self.apps.get(&overlay)
    }

    /// Returns the latest root announcement of an overlay.
    pub(crate) fn root(&self, overlay: OverlayId) -> Option<&RootAnnouncement> {
        self.apps.get(&overlay)?.root.as_ref()
    }

    /// Returns the latest root announcement of an overlay, unless that root has withdrawn.
    pub(crate) fn live_root(&self, overlay: OverlayId) -> Option<&RootAnnouncement> {
        self.root(overlay).filter(|announcement| !announcement.gone)
    }

    pub(crate) fn spec(&self, overlay: OverlayId) -> Option<&Spec> {
        self.get(overlay).map(|known| &known.app.spec)
    }

    pub(crate) fn has_many_senders(&self, overlay: OverlayId) -> bool {
        self.spec(overlay).is_some_and(Spec::has_many_senders)
    }

    pub(crate) fn is_signed(&self, overlay: OverlayId) -> bool {
        self.spec(overlay).is_some_and(Spec::is_signed)
    }

    pub(crate) fn is_timed(&self, overlay: OverlayId) -> bool {
        self.deadline(overlay).is_some()
    }

    /// Returns the deadline of an application's frames, if they are timed.
    pub(crate) fn deadline(&self, overlay: OverlayId) -> Option<std::time::Duration> {
        match self.spec(overlay)?.class() {
            Class::Timed { deadline, .. } => Some(deadline),
            Class::Complete => None,
        }
    }

    /// Returns the granted utility of an application's frames to its sinks.
    ///
    /// The latency bound is doubled because the model uses round-trip times.
    pub(crate) fn audience(&self, overlay: OverlayId) -> Option<Audience> {
        let known = self.get(overlay)?;
        let spec = &known.app.spec;
        let open = || spec.granted(&Grant::open(0)).0.curve;
        Some(Audience {
            curve: known.utility.clone().unwrap_or_else(open),
            latency_ms: 2.0 * f64::from(spec.sla.latency_ms),
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &KnownApp> {
        self.apps.values().filter(|it| !self.is_charter(&it.app))
    }

    fn is_charter(&self, app: &App) -> bool {
        self.charter.as_ref() == Some(&app.app)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.apps.is_empty()
    }

    /// Returns up to [`PAGE_MAX`] digest entries after `after`, and whether more follow.
    pub(crate) fn page(&self, after: Option<OverlayId>) -> (Vec<DigestEntry>, bool) {
        let mut rest = self.entries_after(after);
        let entries = rest.by_ref().take(PAGE_MAX).collect();
        (entries, rest.next().is_some())
    }

    /// Returns a hash of all pages.
    pub(crate) fn hash(&self) -> u64 {
        let entries: Vec<_> = self.entries_after(None).collect();
        let hash = blake3::hash(&opus_core::codec::encode(&entries));
        u64::from_le_bytes(hash.as_bytes().as_chunks().0[0])
    }

    fn entries_after(&self, after: Option<OverlayId>) -> impl Iterator<Item = DigestEntry> {
        let rest = self
            .apps
            .iter()
            .filter(move |&(&overlay, _)| Some(overlay) > after);
        rest.map(|(&overlay, known)| DigestEntry {
            overlay,
            version: known.app.spec.version,
            tie: known.app.precedence().tiebreak,
            root: known.root.as_ref().map(RootAnnouncement::rank),
        })
    }

    /// Returns whether the application is a deployed static site.
    pub(crate) fn is_site(&self, overlay: OverlayId) -> bool {
        let content = self.spec(overlay).and_then(|spec| spec.content.as_ref());
        content.is_some_and(|content| content.current.kind == opus_apps::ContentKind::Site)
    }

    /// Returns the overlays for which a peer's digest has a newer spec or root announcement.
    pub(crate) fn outdated(&self, entries: &[DigestEntry]) -> Vec<OverlayId> {
        let is_newer = |entry: &&DigestEntry| {
            self.apps.get(&entry.overlay).is_none_or(|known| {
                let offered = Precedence {
                    version: entry.version,
                    tiebreak: entry.tie,
                };
                offered > known.app.precedence()
                    || entry.root > known.root.as_ref().map(RootAnnouncement::rank)
            })
        };
        entries
            .iter()
            .filter(is_newer)
            .map(|entry| entry.overlay)
            .collect()
    }
}

impl From<Rejected> for Refusal {
    fn from(rejected: Rejected) -> Self {
        match rejected {
            Rejected::Bad(error) => Self::Spec(error.to_string()),
            Rejected::Stale { have } => Self::Version { have },
            Rejected::Unfit(why) => Self::Spec(why.to_owned()),
            Rejected::Full => Self::Full("applications"),
        }
    }
}

#[cfg(test)]
mod tests;
