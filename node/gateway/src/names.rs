//! An authoritative DNS responder for services. It is off unless `names.listen` is set.
//!
//! `NAME.OWNER.opus.` resolves to the replicas of a service, as does `NAME.opus.` with this node's
//! meaning of the name. Each response has up to three replicas, drawn by weight, so that clients
//! spread as with `route.resolve`. Each replica also has a name of its own, `ID.NAME.OWNER.opus.`,
//! which is its target in SVCB. Records have a TTL of 3 seconds, and negative responses of 5.
//! Recursion, zone transfers and ANY are not supported. An address block that exceeds its rate
//! first gets truncated responses, which a real client retries over TCP, and then none.
//!
//! `answer.rs` builds responses, `records.rs` their records, and `serve.rs` owns the sockets.
//! A gateway runs further responders, which know only its own names (`delegated.rs`).

mod answer;
mod delegated;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod records;
mod serve;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hickory_proto::rr::Name;
use opus_apps::AppRef;
use opus_config::DnsConfig;
use opus_core::Time;
use opus_runtime::{Handle, Subscription};

pub use self::delegated::{TTL as DELEGATED_TTL, server_name};
pub use self::serve::Server;
use crate::GatewayGroups;

/// Maximum cached names. Overflow: the cache is cleared.
const CACHE_MAX: usize = 4_096;
/// Time after which a name is looked up again: it may have been deployed, pinned or retired.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The services behind the names of a zone.
#[derive(Debug)]
struct Names {
    handle: Handle,
    zone: Name,
    known: Mutex<BTreeMap<AppRef, Lookup>>,
    /// If present, only these names are answered.
    delegated: Option<GatewayGroups>,
}

/// The result of looking up a name.
#[derive(Clone, Debug)]
struct Lookup {
    /// `None` if the name is unknown.
    service: Option<Arc<Subscription>>,
    at: Time,
}

/// Starts the responder, which runs until dropped. Errors: the address cannot be bound.
pub async fn start(config: DnsConfig, handle: Handle) -> io::Result<Server> {
    let names = Names {
        handle,
        zone: config.zone,
        known: Mutex::default(),
        delegated: None,
    };
    Server::bind(config.listen, config.rate, Arc::new(names)).await
}

/// Like [`start`], for the names that are delegated to this gateway.
pub async fn start_delegated(
    ip: std::net::IpAddr,
    groups: GatewayGroups,
    handle: Handle,
) -> io::Result<Server> {
    let names = Names {
        handle,
        zone: Name::root(),
        known: Mutex::default(),
        delegated: Some(groups),
    };
    Server::bind(
        (ip, delegated::PORT).into(),
        delegated::RATE,
        Arc::new(names),
    )
    .await
}

impl Names {
    /// Returns the cached result for a name, unless it has expired.
    fn cached(&self, app: &AppRef) -> Option<Lookup> {
        let now = self.handle.clock().now();
        self.last_lookup(app)
            .filter(|it| now.since(it.at) < CACHE_TTL)
    }

    fn last_lookup(&self, app: &AppRef) -> Option<Lookup> {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(app).cloned()
    }

    /// Subscribes to the service, waits for its first replica, and caches the result.
    async fn look_up(&self, app: &AppRef) -> Lookup {
        let name = app.clone();
        let service = self.handle.ask(move |core| core.subscribe(&name)).await;
        let mut service = service.ok().and_then(Result::ok);
        if let Some(found) = &service {
            let before = self.last_lookup(app).and_then(|it| it.service);
            if before.is_none_or(|before| !Arc::ptr_eq(&before, found)) {
                found.wait(Subscription::FIRST_WAIT).await;
            }
            let is_served = !found.watch().borrow().replicas.is_empty();
            // A service can have replicas even if this node lacks its spec.
            if !is_served && !self.knows(app).await {
                service = None;
            }
        }
        let at = self.handle.clock().now();
        let lookup = Lookup { service, at };
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= CACHE_MAX {
            known.clear();
        }
        known.insert(app.clone(), lookup.clone());
        lookup
    }

    async fn knows(&self, app: &AppRef) -> bool {
        let app = app.clone();
        let known = self.handle.ask(move |core| core.site().app(&app).is_ok());
        known.await.unwrap_or_default()
    }

    /// Evicts idle services. The node stays subscribed to a service while it is cached.
    fn evict(&self, idle: impl Fn(&Subscription) -> bool) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, lookup| lookup.service.as_ref().is_some_and(|it| !idle(it)));
    }
}
