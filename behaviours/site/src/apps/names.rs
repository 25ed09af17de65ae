//! Local names: the application that a name without an owner means at this node.
//!
//! Only local requests change the pins, so no other node can take a name. In a closed network, a
//! name without a pin means what the roster binds it to.

use opus_apps::{AppRef, RosterView, overlay_of};
use opus_core::{BoundedMap, BoundedQueue};

/// Maximum pinned names. Overflow: further names work only while they are unique.
const PINS_MAX: usize = 1_024;

/// Maximum names that were requested locally and whose specs have not arrived. Overflow: the oldest
/// is forgotten.
const AWAITED_MAX: usize = 64;

/// The pinned names, and the names that local programs wait for.
#[derive(Clone, Debug)]
pub(super) struct Names {
    /// The owner of each pinned name.
    pins: BoundedMap<String, [u8; 32]>,
    awaited: BoundedQueue<AppRef>,
}

impl Default for Names {
    fn default() -> Self {
        Self {
            pins: BoundedMap::new(PINS_MAX),
            awaited: BoundedQueue::new(AWAITED_MAX),
        }
    }
}

impl Names {
    /// Adds the pinned or claimed owner to a name that lacks it, or that has its first letters.
    pub(super) fn expand(&self, app: &AppRef, roster: &RosterView) -> AppRef {
        let pinned = self.pins.get(&app.name).copied().filter(|owner| {
            !roster.expelled_owners.contains(owner)
                && !roster.retired.contains(&overlay_of(&app.name, owner))
        });
        let owners = pinned.into_iter().chain(roster.owner_of(&app.name));
        let mut meanings = owners.map(|owner| AppRef::new(&app.name, owner));
        let meant = meanings.find(|full| app.matches(full));
        meant.unwrap_or_else(|| app.clone())
    }

    /// Pins the name of `app`, in place of an earlier pin. Returns whether the table changed.
    pub(super) fn pin(&mut self, app: &AppRef) -> bool {
        app.owner.is_some_and(|owner| {
            let replaced = self.pins.insert(app.name.clone(), owner);
            replaced.is_ok_and(|earlier| earlier != Some(owner))
        })
    }

    /// Pins the name of `app` unless it is pinned already. Returns whether the table changed.
    pub(super) fn pin_if_free(&mut self, app: &AppRef) -> bool {
        !self.pins.contains_key(&app.name) && self.pin(app)
    }

    /// Removes a pin. Returns whether there was one.
    pub(super) fn forget(&mut self, name: &String) -> bool {
        self.pins.remove(name).is_some()
    }

    pub(super) fn is_pinned(&self, app: &AppRef) -> bool {
        self.pins.get(&app.name) == app.owner.as_ref()
    }

    /// Returns the full names of all pins, ordered by name.
    pub(super) fn pins(&self) -> impl Iterator<Item = AppRef> {
        self.pins
            .iter()
            .map(|(name, &owner)| AppRef::new(name, owner))
    }

    /// Records that a local program waits for `app`. Returns whether that is new.
    pub(super) fn wait_for(&mut self, app: &AppRef) -> bool {
        let is_new = self.awaited.iter().all(|awaited| awaited != app);
        if is_new {
            self.awaited.push(app.clone());
        }
        is_new
    }

    pub(super) fn is_awaited(&self, app: &AppRef) -> bool {
        self.awaited.iter().any(|awaited| awaited.matches(app))
    }

    /// Records that the spec of `app` has arrived.
    pub(super) fn on_arrival(&mut self, app: &AppRef) {
        self.awaited.retain(|awaited| !awaited.matches(app));
    }
}
