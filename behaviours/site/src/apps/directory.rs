//! The directory of applications: verified specs and the root of each overlay.
//!
//! Anti-entropy replicates this state. Higher spec versions and higher-ranked root announcements
//! replace lower ones, so two directories agree after they have exchanged digests.

use opus_apps::{App, AppRef, SignedApp, SignedError, Spec};
use opus_core::{BoundedMap, OverlayId};
use opus_model::{Class, audience::Audience, grant::Grant, utility::Curve};

use crate::{
    command::Refusal,
    wire::{DigestEntry, PAGE_MAX, RootAnnouncement},
};

/// Known applications, by overlay.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    network: String,
    apps: BoundedMap<OverlayId, KnownApp>,
}

/// One application in the directory.
#[derive(Clone, Debug)]
pub(crate) struct KnownApp {
    pub(crate) app: App,
    pub(crate) root: Option<RootAnnouncement>,
    /// The utility curve within the application's grant. With `None`, the limits of a network
    /// without an authority apply.
    pub(crate) utility: Option<Curve>,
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
    /// The directory is full.
    Full,
}

impl Directory {
    pub(crate) fn new(network: &str, apps_max: usize) -> Self {
        Self {
            network: network.to_owned(),
            apps: BoundedMap::new(apps_max),
        }
    }

    /// Stores a signed spec if it is valid and newer than the known one. With `dry_run`, only
    /// returns the result.
    pub(crate) fn offer(&mut self, bytes: &[u8], dry_run: bool) -> Result<Offered, Rejected> {
        let signed = SignedApp::decode(bytes).map_err(Rejected::Bad)?;
        // Compare the bytes first, to avoid the expensive signature check for known specs.
        let known = self
            .apps
            .iter()
            .find(|(_, known)| known.app.signed == signed);
        if let Some((&overlay, _)) = known {
            return Ok(Offered::Known(overlay));
        }
        let app = signed.verify(&self.network).map_err(Rejected::Bad)?;
        let overlay = app.overlay;
        let replaced = self.replaces(&app)?;
        let fits = replaced.is_some() || !self.apps.is_full() || dry_run;
        if !fits && !self.evict_retired(&app) {
            return Err(Rejected::Full);
        }
        if !dry_run {
            let root = self.apps.get(&overlay).and_then(|known| known.root.clone());
            let known = KnownApp {
                app,
                root,
                utility: None,
            };
            self.apps
                .insert(overlay, known)
                .map_err(|_| Rejected::Full)?;
        }
        Ok(Offered::Fresh { overlay, replaced })
    }

    /// Returns the version that `app` replaces, if any, or an error if `app` may not replace it.
    fn replaces(&self, app: &App) -> Result<Option<Box<App>>, Rejected> {
        match self.apps.get(&app.overlay).map(|known| &known.app) {
            // Two applications share a 64-bit overlay id only by a deliberate collision. Keep the
            // first.
            Some(known) if known.app != app.app => Err(Rejected::Full),
            Some(known) if known.spec.version >= app.spec.version => Err(Rejected::Stale {
                have: known.spec.version,
            }),
            Some(known) => Ok(Some(Box::new(known.clone()))),
            None => Ok(None),
        }
    }

    /// Evicts a retired application to make room for an active one.
    fn evict_retired(&mut self, newcomer: &App) -> bool {
        let retired = self.apps.iter().find(|(_, known)| known.app.spec.retired);
        match retired.map(|(&overlay, _)| overlay) {
            Some(overlay) if !newcomer.spec.retired => self.apps.remove(&overlay).is_some(),
            Some(_) | None => false,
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

    /// Finds the application that `app` refers to.
    ///
    /// Errors: [`Refusal::NotFound`], [`Refusal::Ambiguous`].
    pub(crate) fn find(&self, app: &AppRef) -> Result<&KnownApp, Refusal> {
        let mut matching = self
            .apps
            .values()
            .filter(|known| app.matches(&known.app.app));
        let first = matching
            .next()
            .ok_or_else(|| Refusal::NotFound(app.to_string()))?;
        match matching.next() {
            Some(_) => Err(Refusal::Ambiguous(app.to_string())),
            None => Ok(first),
        }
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

    pub(crate) fn is_timed(&self, overlay: OverlayId) -> bool {
        matches!(
            self.spec(overlay).map(Spec::class),
            Some(Class::Timed { .. })
        )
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
        self.apps.values()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.apps.is_empty()
    }

    /// Returns up to [`PAGE_MAX`] digest entries after `after`, and whether more follow.
    pub(crate) fn page(&self, after: Option<OverlayId>) -> (Vec<DigestEntry>, bool) {
        let mut rest = self
            .apps
            .iter()
            .filter(|&(&overlay, _)| after.is_none_or(|after| overlay > after));
        let entries: Vec<DigestEntry> = rest
            .by_ref()
            .take(PAGE_MAX)
            .map(|(&overlay, known)| DigestEntry {
                overlay,
                version: known.app.spec.version,
                root: known.root.as_ref().map(RootAnnouncement::rank),
            })
            .collect();
        (entries, rest.next().is_some())
    }

    /// Returns the overlays for which a peer's digest has a newer spec or root announcement.
    pub(crate) fn outdated(&self, entries: &[DigestEntry]) -> Vec<OverlayId> {
        let is_newer = |entry: &&DigestEntry| {
            self.apps.get(&entry.overlay).is_none_or(|known| {
                entry.version > known.app.spec.version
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
            Rejected::Full => Self::Full("applications"),
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_apps::{AppKind, Spec};
    use opus_core::{Contact, NodeId};

    use super::*;

    fn signed(name: &str, version: u64, retired: bool) -> Vec<u8> {
        let mut spec = Spec::new(name, AppKind::Multicast, version).unwrap();
        spec.retired = retired;
        SignedApp::sign(&spec, "main", &[1; 32]).unwrap().encode()
    }

    fn announcement(directory: &Directory, name: &str, epoch: u64, root: u32) -> RootAnnouncement {
        let app = name.parse().unwrap();
        RootAnnouncement {
            overlay: directory.find(&app).unwrap().app.overlay,
            root: Contact::bare(NodeId::from_index(root)),
            epoch,
            gone: false,
            revision: 0,
        }
    }

    #[test]
    fn only_higher_version_replaces_spec() {
        let mut directory = Directory::new("main", 4);
        assert!(matches!(
            directory.offer(&signed("a", 2, false), false),
            Ok(Offered::Fresh { replaced: None, .. })
        ));
        assert!(matches!(
            directory.offer(&signed("a", 2, false), false),
            Ok(Offered::Known(_))
        ));
        let other_bytes = directory.offer(&signed("a", 2, true), false);
        assert_eq!(other_bytes, Err(Rejected::Stale { have: 2 }));
        let lower = directory.offer(&signed("a", 1, false), false);
        assert_eq!(lower, Err(Rejected::Stale { have: 2 }));
        assert!(matches!(
            directory.offer(&signed("a", 3, false), false),
            Ok(Offered::Fresh { replaced: Some(old), .. }) if old.spec.version == 2
        ));
    }

    #[test]
    fn dry_run_changes_nothing() {
        let mut directory = Directory::new("main", 4);
        directory.offer(&signed("a", 1, false), true).unwrap();
        assert!(directory.is_empty());
    }

    #[test]
    fn full_directory_evicts_only_retired_apps() {
        let mut directory = Directory::new("main", 1);
        directory.offer(&signed("a", 1, true), false).unwrap();
        directory.offer(&signed("b", 1, false), false).unwrap();
        assert_eq!(directory.iter().count(), 1);
        assert_eq!(
            directory.offer(&signed("c", 1, false), false),
            Err(Rejected::Full)
        );
    }

    #[test]
    fn higher_root_announcement_wins_in_any_order() {
        let learn = |order: [(u64, u32); 3]| {
            let mut directory = Directory::new("main", 1);
            directory.offer(&signed("a", 1, false), false).unwrap();
            for (epoch, root) in order {
                let announcement = announcement(&directory, "a", epoch, root);
                directory.learn_root(&announcement);
            }
            let overlay = directory.iter().next().unwrap().app.overlay;
            directory.root(overlay).unwrap().rank()
        };
        let up = learn([(1, 5), (2, 3), (2, 4)]);
        assert_eq!(up, learn([(2, 4), (2, 3), (1, 5)]));
        assert_eq!(up.1, NodeId::from_index(4));
    }

    #[test]
    fn digest_pages_list_each_app_once() {
        let mut full = Directory::new("main", 100);
        for index in 0..40 {
            full.offer(&signed(&format!("app{index}"), 1, false), false)
                .unwrap();
        }
        let empty = Directory::new("main", 100);
        let (mut after, mut seen) = (None, 0);
        loop {
            let (entries, more) = full.page(after);
            assert_eq!(empty.outdated(&entries).len(), entries.len());
            assert!(full.outdated(&entries).is_empty());
            seen += entries.len();
            after = entries.last().map(|entry| entry.overlay);
            if !more {
                break;
            }
        }
        assert_eq!(seen, 40);
    }
}
