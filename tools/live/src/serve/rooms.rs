//! The events that share a relay's port and upload. Each is a *room*, below its own name.

use std::sync::{Arc, OnceLock};

use serde_json::json;
use tokio::time::{Duration, sleep};

use super::{
    listener::{Caller, Handler, Options, Request, Response},
    paths::{NOT_YET, asset, html, json, redirect},
    reply,
    site::{RelaySite, SharedLoad},
};
use crate::{
    metrics::{self, PortTotals},
    page,
    peers::RelayStatus,
};

/// Time between two samples of the upload.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Everything behind one port.
#[derive(Debug)]
pub(super) struct Rooms {
    /// In the order of the command line.
    pub(super) all: Vec<Room>,
    pub(super) options: Options,
    pub(super) load: Arc<SharedLoad>,
    /// Base URL for viewers.
    pub(super) url: String,
    /// Maximum upload, bit/s.
    pub(super) up: u64,
}

/// One event. Requests read its state without a lock.
#[derive(Debug, Default)]
pub(super) struct Room {
    pub(super) name: String,
    /// Set once the event's owner is known.
    pub(super) site: OnceLock<Arc<RelaySite>>,
    /// Why the relay has stopped serving the event.
    pub(super) failure: OnceLock<String>,
}

impl Rooms {
    pub(super) fn new(names: &[&str], options: Options, url: String, up: u64) -> Self {
        let room = |&name: &&str| Room {
            name: name.to_owned(),
            ..Room::default()
        };
        Self {
            all: names.iter().map(room).collect(),
            options,
            load: Arc::new(SharedLoad::new(up)),
            url,
            up,
        }
    }

    /// Keeps the load current. Its average covers the longest segments of any room.
    pub(super) async fn measure(&self) -> ! {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let sites = self.all.iter().filter_map(Room::open);
            let period = sites.map(RelaySite::period).max().unwrap_or_default();
            let sent = self.options.uplink.sent();
            self.load.lock().sample(self.load.now(), sent, period);
        }
    }

    fn status(&self, room: &Room) -> RelayStatus {
        let closed = || RelayStatus {
            app: room.name.clone(),
            url: format!("{}/{}", self.url, room.name),
            problems: room.failure.get().cloned().into_iter().collect(),
            ..self.load.status(self.up)
        };
        room.open().map_or_else(closed, RelaySite::status)
    }

    /// Answers a path below a room that waits for its event, or has failed.
    fn closed(&self, room: &Room, file: &str, caller: &Caller) -> Response {
        match file {
            "status.json" => json(&self.status(room)),
            "relays.json" => json(&json!({"state": "waiting", "relays": []})),
            _ => asset(file, caller).unwrap_or_else(|| reply::unavailable(NOT_YET)),
        }
    }

    fn metrics(&self) -> Response {
        let port = PortTotals {
            sent_bytes: self.options.uplink.sent(),
            connections: self.options.limits.open(),
            refused: self.options.limits.refused(),
        };
        let rooms = self.all.iter().map(|room| {
            let totals = room.open().map_or_default(RelaySite::totals);
            (room.name.as_str(), self.status(room), totals)
        });
        let text = metrics::render(&rooms.collect::<Vec<_>>(), &port);
        reply::fresh(metrics::CONTENT_TYPE, text.into())
    }
}

impl Room {
    fn open(&self) -> Option<&RelaySite> {
        let site = self.site.get()?;
        self.failure.get().is_none().then_some(site)
    }
}

impl Handler for Rooms {
    async fn handle(&self, request: Request, caller: &Caller) -> Response {
        let mut parts = request.uri().path().splitn(3, '/').skip(1);
        let name = parts.next().unwrap_or_default();
        let Some(room) = self.all.iter().find(|it| it.name == name) else {
            return match request.uri().path() {
                "/" if self.all.len() == 1 => redirect(&self.all[0].name, &request),
                "/" => {
                    let statuses: Vec<_> = self.all.iter().map(|it| self.status(it)).collect();
                    html(page::rooms(&statuses), caller)
                }
                "/metrics" => self.metrics(),
                _ => reply::not_found(),
            };
        };
        match (parts.next(), room.open().inspect(|it| it.on_request())) {
            (None, _) => html(page::player(name), caller),
            // Locations are relative, because a proxy may add a prefix.
            (Some(""), _) => redirect(&format!("../{name}"), &request),
            (Some(file), Some(site)) => site.file(file, &request, caller).await,
            (Some(file), None) => self.closed(room, file, caller),
        }
    }
}
