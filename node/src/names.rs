//! Names: an authoritative DNS responder for services, off unless the configuration names an
//! address.
//!
//! `NAME.OWNER.opus.`, or `NAME.opus.` where one owner has it, is where the replicas of a service
//! are: up to three, drawn by weight for each question, so that clients spread as they do by
//! `route.resolve`. Answers live for 15 seconds, refusals for less. There is no recursion, no
//! transfer and no ANY; an address block that asks too much gets answers cut short, which a
//! real client mends over TCP, and then none.
//!
//! `answer.rs` makes an answer from a question, `serve.rs` has the sockets.

mod answer;
mod serve;

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hickory_proto::rr::Name;
use opus_apps::AppRef;
use opus_core::Time;

use crate::runtime::{Followed, Handle};

pub use self::serve::Server;

/// Replicas of one answer.
const ANSWERS: usize = 3;
/// Names that were asked for lately. Overflow: all are looked up anew.
const KNOWN_MAX: usize = 4_096;
/// A name that means nothing is looked up again after this.
const UNKNOWN: Duration = Duration::from_secs(5);
/// The first client of a service waits for so long until the node knows who serves.
const FIRST_WAIT: Duration = Duration::from_secs(2);

/// What an operator says of names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Where questions are answered, over UDP and TCP.
    pub listen: SocketAddr,
    /// The zone that this node has authority over, such as `opus.`.
    pub zone: Name,
    /// Answers a second for one address block; loopback gets all that it wants.
    pub rate: u32,
}

/// The services behind the names of a zone.
#[derive(Debug)]
struct Names {
    handle: Handle,
    zone: Name,
    known: Mutex<BTreeMap<AppRef, Meaning>>,
}

/// What a name means.
#[derive(Clone, Debug)]
enum Meaning {
    Service(Arc<Followed>),
    /// As it was then.
    Nothing(Time),
}

/// Answers questions until it is dropped. Errors: the address cannot be bound.
pub(crate) async fn start(config: Config, handle: Handle) -> io::Result<Server> {
    let names = Names {
        handle,
        zone: config.zone,
        known: Mutex::default(),
    };
    Server::bind(config.listen, config.rate, Arc::new(names)).await
}

impl Names {
    /// What a name means, if it was asked for lately.
    fn cached(&self, app: &AppRef) -> Option<Meaning> {
        let now = self.handle.clock().now();
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let meaning = known.get(app)?;
        let is_old = matches!(meaning, Meaning::Nothing(at) if now.since(*at) >= UNKNOWN);
        (!is_old).then(|| meaning.clone())
    }

    /// Asks the node, and waits for the first replica of a service that nobody asked for before.
    async fn look_up(&self, app: &AppRef) -> Meaning {
        let wanted = app.clone();
        let service = self.handle.ask(move |core| core.follow(&wanted)).await;
        let meaning = match service {
            Ok(Ok(service)) => {
                service.wait(FIRST_WAIT).await;
                let is_served = !service.watch().borrow().replicas.is_empty();
                // One that this node does not know may still be found; else there is none.
                if is_served || self.knows(app).await {
                    Meaning::Service(service)
                } else {
                    Meaning::Nothing(self.handle.clock().now())
                }
            }
            Ok(Err(_)) | Err(_) => Meaning::Nothing(self.handle.clock().now()),
        };
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(app.clone(), meaning.clone());
        meaning
    }

    async fn knows(&self, app: &AppRef) -> bool {
        let app = app.clone();
        let known = self.handle.ask(move |core| core.site().app(&app).is_ok());
        known.await.unwrap_or_default()
    }

    /// Lets go of services that nobody asks for: the node follows them for as long as they are
    /// known here.
    fn forget(&self, idle: impl Fn(&Followed) -> bool) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, meaning| matches!(meaning, Meaning::Service(service) if !idle(service)));
    }
}
