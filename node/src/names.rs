//! An authoritative DNS responder for services. It is off unless `names.listen` is set.
//!
//! `NAME.OWNER.opus.` resolves to the replicas of a service, as does `NAME.opus.` if the name has
//! only one owner. Each response has up to three replicas, drawn by weight, so that clients spread
//! as with `route.resolve`. Records have a TTL of 3 seconds, and negative responses of 5.
//! Recursion, zone transfers and ANY are not supported. An address block that exceeds its rate
//! first gets truncated responses, which a real client retries over TCP, and then none.
//!
//! `answer.rs` builds responses, and `serve.rs` owns the sockets.

mod answer;
mod serve;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hickory_proto::rr::Name;
use opus_apps::AppRef;
use opus_core::Time;

use crate::{
    config::DnsConfig,
    runtime::{Handle, Subscription},
};

pub use self::serve::Server;

/// Replicas in one response.
const ANSWERS: usize = 3;
/// Maximum cached names. Overflow: the cache is cleared.
const CACHE_MAX: usize = 4_096;
/// Cache lifetime of an unknown name.
const UNKNOWN_TTL: Duration = Duration::from_secs(5);
/// Timeout for the first query of a service to find a replica.
const FIRST_WAIT: Duration = Duration::from_secs(2);

/// The services behind the names of a zone.
#[derive(Debug)]
struct Names {
    handle: Handle,
    zone: Name,
    known: Mutex<BTreeMap<AppRef, Lookup>>,
}

/// The result of looking up a name.
#[derive(Clone, Debug)]
enum Lookup {
    Service(Arc<Subscription>),
    /// The name was unknown at this time.
    Unknown(Time),
}

/// Starts the responder, which runs until dropped. Errors: the address cannot be bound.
pub(crate) async fn start(config: DnsConfig, handle: Handle) -> io::Result<Server> {
    let names = Names {
        handle,
        zone: config.zone,
        known: Mutex::default(),
    };
    Server::bind(config.listen, config.rate, Arc::new(names)).await
}

impl Names {
    /// Returns the cached result for a name, unless it has expired.
    fn cached(&self, app: &AppRef) -> Option<Lookup> {
        let now = self.handle.clock().now();
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let lookup = known.get(app)?;
        let is_old = matches!(lookup, Lookup::Unknown(at) if now.since(*at) >= UNKNOWN_TTL);
        (!is_old).then(|| lookup.clone())
    }

    /// Subscribes to the service, waits for its first replica, and caches the result.
    async fn look_up(&self, app: &AppRef) -> Lookup {
        let name = app.clone();
        let service = self.handle.ask(move |core| core.subscribe(&name)).await;
        let lookup = match service {
            Ok(Ok(service)) => {
                service.wait(FIRST_WAIT).await;
                let is_served = !service.watch().borrow().replicas.is_empty();
                // A service can have replicas even if this node lacks its spec.
                if is_served || self.knows(app).await {
                    Lookup::Service(service)
                } else {
                    Lookup::Unknown(self.handle.clock().now())
                }
            }
            Ok(Err(_)) | Err(_) => Lookup::Unknown(self.handle.clock().now()),
        };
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
        known.retain(|_, lookup| matches!(lookup, Lookup::Service(service) if !idle(service)));
    }
}
