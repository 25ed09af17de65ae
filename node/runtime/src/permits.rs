//! The permits that local programs have shown, kept for later programs of the same user.
//!
//! The node stores only permits that were valid for it. The site manager verifies them again at
//! each use, so an expired or revoked one does no harm and waits to be replaced.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use opus_apps::Permit;
use opus_config::state::{FileKind, Loaded, StateDir};
use opus_core::OverlayId;
use opus_transport::task::lock;
use serde::{Deserialize, Serialize};

/// Maximum stored permits. Overflow: the oldest one of the user with the most is dropped.
const PERMITS_MAX: usize = 1_024;

/// A JSON array of [`StoredPermit`], oldest first.
const KIND: FileKind = FileKind {
    name: "permits",
    tag: *b"PERM",
    version: 1,
    bytes_max: PERMITS_MAX * 512,
};

/// The stored permits. Cheap to clone. The default is kept in memory only.
#[derive(Clone, Debug, Default)]
pub struct PermitStore(Arc<StoreState>);

/// The stored permits that a client of a service may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermitScope {
    /// Those of all users: for gateways, and for admins, who can open gateways.
    All,
    /// Those of one user.
    User(Option<u32>),
    /// Those of admins: for the device of `reach on`, which all users share.
    Admins,
}

#[derive(Debug, Default)]
struct StoreState {
    permits: Mutex<Vec<(Option<u32>, Permit)>>,
    /// The users that were admins when they last showed a permit, besides root.
    admins: Mutex<BTreeSet<u32>>,
    /// Locked during a write. `None`: the file is unreadable or of a newer release, and stays.
    dir: Mutex<Option<StateDir>>,
    /// Why the permits are not on disk.
    failure: Mutex<Option<String>>,
}

#[derive(Serialize, Deserialize)]
struct StoredPermit {
    uid: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    admin: bool,
    /// Hexadecimal.
    permit: String,
}

impl PermitStore {
    /// Reads the permits of earlier runs. Blocks. Without a readable file there are none.
    pub fn open(dir: &StateDir) -> Self {
        let payload = match dir.load(&KIND) {
            Ok(Loaded::Good(payload)) => payload,
            Ok(Loaded::Absent) => Vec::new(),
            Ok(Loaded::Recovered {
                payload, defect, ..
            }) => {
                tracing::warn!(%defect, "the file of permits was corrupt; some may be lost");
                payload.unwrap_or_default()
            }
            Ok(Loaded::Newer(_)) | Err(_) => {
                let cause = "cannot read the file of permits; new ones last until the next start";
                tracing::warn!("{cause}");
                let store = Self::default();
                *lock(&store.0.failure) = Some(cause.to_owned());
                return store;
            }
        };
        let stored: Vec<StoredPermit> = serde_json::from_slice(&payload).unwrap_or_default();
        let permits = stored.iter().take(PERMITS_MAX);
        let permits = permits.filter_map(|it| Some((it.uid, it.permit.parse().ok()?)));
        let admins = stored.iter().filter_map(|it| it.uid.filter(|_| it.admin));
        Self(Arc::new(StoreState {
            permits: Mutex::new(permits.collect()),
            admins: Mutex::new(admins.collect()),
            dir: Mutex::new(Some(dir.clone())),
            failure: Mutex::default(),
        }))
    }

    /// Why a restart would lose permits, if it would.
    pub fn failure(&self) -> Option<String> {
        lock(&self.0.failure).clone()
    }

    /// The permits that a user may use, for all applications.
    pub fn of_user(&self, uid: Option<u32>) -> Vec<Permit> {
        let permits = lock(&self.0.permits);
        let own = permits
            .iter()
            .filter(|(user, _)| user.is_none() || *user == uid);
        own.map(|(_, permit)| permit.clone()).collect()
    }

    /// The encoded permits for one service, newest first.
    pub fn of_service(&self, service: OverlayId, scope: PermitScope) -> Vec<Vec<u8>> {
        let (permits, admins) = (lock(&self.0.permits), lock(&self.0.admins));
        let is_usable = |uid: u32| match scope {
            PermitScope::All => true,
            PermitScope::User(user) => user == Some(uid),
            PermitScope::Admins => uid == 0 || admins.contains(&uid),
        };
        let usable = (permits.iter().rev())
            .filter(|(user, permit)| permit.overlay() == service && user.is_none_or(is_usable));
        usable.map(|(_, permit)| permit.encode()).collect()
    }

    /// Records the role of a user who is about to show a permit.
    pub fn set_admin(&self, uid: Option<u32>, is_admin: bool) {
        let mut admins = lock(&self.0.admins);
        admins.retain(|&known| Some(known) != uid);
        admins.extend(uid.filter(|_| is_admin));
    }

    /// Stores a verified permit, unless the user has one that lasts as long. Without `uid`, it is
    /// for all users. Returns once it is on disk; `status` reports a failed write.
    pub async fn keep(&self, uid: Option<u32>, permit: Permit) {
        if insert(&mut lock(&self.0.permits), uid, permit) || self.failure().is_some() {
            let store = self.clone();
            drop(tokio::task::spawn_blocking(move || store.save()).await);
        }
    }

    fn save(&self) {
        let dir = lock(&self.0.dir);
        let Some(dir) = &*dir else { return };
        let stored = |(uid, permit): &(Option<u32>, Permit)| StoredPermit {
            uid: *uid,
            admin: uid.is_some_and(|uid| lock(&self.0.admins).contains(&uid)),
            permit: permit.to_string(),
        };
        let stored: Vec<StoredPermit> = lock(&self.0.permits).iter().map(stored).collect();
        let payload = serde_json::to_vec(&stored).expect("numbers and text are valid JSON");
        let error = dir.save(&KIND, &payload).err();
        *lock(&self.0.failure) = error.map(|error| format!("new permits are not stored: {error}"));
    }
}

/// Keeps one permit for each user, application and role. Returns whether `permits` changed.
fn insert(permits: &mut Vec<(Option<u32>, Permit)>, uid: Option<u32>, permit: Permit) -> bool {
    let subject = |it: &Permit| (it.overlay(), it.claim().role);
    let strength = |it: &Permit| (it.claim().serial, it.claim().until_s.unwrap_or(u64::MAX));
    let same = permits
        .iter()
        .position(|(user, it)| *user == uid && subject(it) == subject(&permit));
    if let Some(index) = same {
        if strength(&permits[index].1) >= strength(&permit) {
            return false;
        }
        permits.remove(index);
    }
    permits.push((uid, permit));
    if permits.len() > PERMITS_MAX {
        let count = |uid| permits.iter().filter(|(user, _)| *user == uid).count();
        // Of equal maxima, the last one is returned, which is the oldest.
        let evicted = (0..permits.len())
            .rev()
            .max_by_key(|&at| count(permits[at].0));
        permits.remove(evicted.expect("there are permits"));
    }
    true
}

#[cfg(test)]
mod tests {
    use opus_apps::{PermitClaim, PermitRole};
    use opus_core::NodeId;

    use super::*;

    fn permit(app: &str, serial: u64, until_s: Option<u64>) -> Permit {
        let claim = PermitClaim {
            node: NodeId([1; 32]),
            role: PermitRole::Send,
            serial,
            until_s,
        };
        Permit::sign(claim, app, "main", &[7; 32])
    }

    #[tokio::test]
    async fn strongest_permit_survives_a_restart_for_its_user_only() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let store = PermitStore::open(&dir);
        for (serial, until_s) in [(1, None), (2, Some(9)), (2, Some(5))] {
            store
                .keep(Some(1_000), permit("web", serial, until_s))
                .await;
        }
        let store = PermitStore::open(&dir);
        assert_eq!(store.of_user(Some(1_000)), [permit("web", 2, Some(9))]);
        assert!(store.of_user(Some(1_001)).is_empty());
        let web = permit("web", 1, None).overlay();
        assert!(
            store
                .of_service(web, PermitScope::User(Some(1_001)))
                .is_empty()
        );
        assert_eq!(store.of_service(web, PermitScope::All).len(), 1);
    }

    #[test]
    fn user_with_the_most_permits_loses_the_oldest() {
        let mut permits = vec![(Some(1), permit("web", 1, None))];
        permits.push((Some(2), permit("oldest", 1, None)));
        permits.resize(PERMITS_MAX, (Some(2), permit("filler", 1, None)));
        assert!(insert(&mut permits, Some(2), permit("newest", 1, None)));
        assert_eq!(permits.len(), PERMITS_MAX);
        assert_eq!(permits[0].0, Some(1));
        assert_eq!(permits[1].1, permit("filler", 1, None));
    }
}
