//! The paths that a relay answers for one event.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use hyper::{Method, StatusCode, header};
use serde::Serialize;
use tokio::time::{Instant, timeout};

use super::{
    listener::{Caller, Request, Response},
    reply,
    site::{RelaySite, wall_ms},
    uplink::Lane,
};
use crate::{
    page,
    peers::{AGENT, Peer, RELAYS_MAX, Reach, RelayStatus, VIA},
    status::EventStatus,
    steering::{Pathways, multivariant},
    viewers::session_id,
    window::Snapshot,
};

/// Segments beyond a playlist for which a request may wait. RFC 8216bis suggests 2, but a player
/// that comes from another relay may be further ahead.
const AHEAD_MAX: u64 = 10;
/// Bounds of the wait for a segment, s. The lower one outlasts the wait for a missing segment.
const WAIT_S: (u64, u64) = (8, 45);
/// Time for which a request waits for the playlist of a track that the relay is still joining.
const JOIN_WAIT: Duration = Duration::from_secs(2);
pub(super) const NOT_YET: &str = "the event is not on the air at this relay yet\n";
/// Parts of the `User-Agent` of players that take pathways for qualities.
const WITHOUT_FAILOVER: [&str; 5] = ["Lavf", "mpv", "GStreamer", "VLC", "Kodi"];

impl RelaySite {
    /// Answers a path below `/NAME/`.
    pub(super) async fn file(&self, path: &str, request: &Request, caller: &Caller) -> Response {
        if let Some((track, file)) = path.split_once('/') {
            return self.segment(track, file, request, caller);
        }
        match (path, path.strip_suffix(".m3u8")) {
            // The box keeps the state of a rare request out of the frequent ones.
            (_, Some("index")) => Box::pin(self.index(request, caller)).await,
            (_, Some(track)) => self.playlist(track, request, caller).await,
            ("steering.json", _) => self.with_pathways(request, caller, |pathways| {
                let current = parameter(request, "_HLS_pathway").map(unquoted);
                let turn = self.steered.fetch_add(1, Relaxed);
                json(&pathways.manifest(current, self.load().is_saturated(), turn))
            }),
            ("relays.json", _) => self.with_pathways(request, caller, |pathways| {
                let mut list = pathways.list();
                list["break_text"] = self.snapshot().programme.pause().into();
                list["now_ms"] = serde_json::json!(wall_ms(Instant::now()));
                json(&list)
            }),
            ("window", _) => {
                caller.set_lane(media_lane(request));
                let list = self.snapshot().list(request.uri().query());
                reply::fresh("application/cbor", list)
            }
            ("status.json", _) => {
                if let Some(via) = header_text(request, VIA).or(parameter(request, VIA)) {
                    self.on_test(via);
                }
                json(&self.status())
            }
            ("status", _) => html(
                page::status(&self.identity.event.name, &self.event()),
                caller,
            ),
            _ => asset(path, caller).unwrap_or_else(reply::not_found),
        }
    }

    fn segment(&self, track: &str, file: &str, request: &Request, caller: &Caller) -> Response {
        let Some(object) = self.feeds.snapshots.borrow().object(track, file) else {
            return reply::not_found();
        };
        let lane = media_lane(request);
        if lane == Lane::Media && !caller.set_watching(true) {
            self.load()
                .confirm(self.client(caller.ip, session(request)));
        }
        caller.set_lane(lane);
        reply::ranged(request.headers(), object.content_type, object.data)
    }

    /// A media playlist. With `_HLS_msn`, waits until it lists that segment or has ended.
    async fn playlist(&self, track: &str, request: &Request, caller: &Caller) -> Response {
        let Ok(wanted) = parameter(request, "_HLS_msn").map(str::parse).transpose() else {
            return reply::error(StatusCode::BAD_REQUEST, "_HLS_msn must be a number\n");
        };
        let mut found = look_up(&self.feeds.snapshots.borrow(), track, wanted);
        if let Lookup::Pending(wait) = found {
            let mut snapshots = self.feeds.snapshots.clone();
            let settled = snapshots.wait_for(|snapshot| {
                found = look_up(snapshot, track, wanted);
                !matches!(found, Lookup::Pending(_))
            });
            drop(Box::pin(timeout(wait, settled)).await);
        }
        match found {
            Lookup::Ready { text, next } => {
                self.on_playlist(session(request), caller.advance(next));
                reply::fresh(reply::PLAYLIST, text)
            }
            Lookup::Pending(_) => reply::unavailable("the next segment has not arrived\n"),
            Lookup::NoEvent => reply::unavailable(NOT_YET),
            Lookup::NoTrack => reply::not_found(),
            Lookup::TooFar => reply::error(StatusCode::BAD_REQUEST, "_HLS_msn is too far ahead\n"),
        }
    }

    /// The multivariant playlist, which admits a new viewer. If the relay is full and another one
    /// has room, redirects there instead.
    async fn index(&self, request: &Request, caller: &Caller) -> Response {
        let (snapshot, peers, status) = (self.snapshot(), self.peers(), self.status());
        if snapshot.tracks.iter().all(|it| it.playlist.is_none()) {
            return reply::unavailable(NOT_YET);
        }
        let (name, own) = (&self.identity.event.name, &self.identity.url);
        let pathways = Pathways::new(own, &status, &peers.relays, self.reach(request, caller));
        let is_viewer = request.method() == Method::GET;
        let rate = if is_viewer { status.stream.rate } else { 0 };
        let client = self.client(caller.ip, session(request));
        caller.set_watching(false);
        if !self.admit(client, rate, false) {
            let read = async |peer: Peer| self.reader.visit(&peer.url, peer.reach).await;
            let candidates = pathways.with_room().cloned().collect();
            if let Some(url) = self.overflow.target(candidates, rate, read).await {
                self.redirects.fetch_add(1, Relaxed);
                return redirect(&format!("{url}/{name}/index.m3u8"), request);
            }
            self.admit(client, rate, true);
        }
        let backups: Vec<_> = pathways.backups().collect();
        let backups = wants_backups(request).then_some(&*backups);
        let text = multivariant(name, &snapshot, own, backups);
        reply::fresh(reply::PLAYLIST, text.into())
    }

    fn with_pathways(
        &self,
        request: &Request,
        caller: &Caller,
        render: impl FnOnce(Pathways<'_>) -> Response,
    ) -> Response {
        let (peers, status) = (self.peers(), self.status());
        let reach = self.reach(request, caller);
        render(Pathways::new(
            &self.identity.url,
            &status,
            &peers.relays,
            reach,
        ))
    }

    /// The addresses that a viewer can use. Behind a proxy, only this relay's URL is a clue.
    fn reach(&self, request: &Request, caller: &Caller) -> Reach {
        let has = |name| request.headers().contains_key(name);
        let reach = Reach::of(caller.ip).unwrap_or(Reach::Network);
        // A proxy or tunnel on this machine may add no header.
        let may_be_proxy = reach == Reach::Machine && self.peers().widest == Some(Reach::Internet);
        if has("x-forwarded-for") || has("forwarded") || may_be_proxy {
            return Reach::of_url(&self.identity.url).unwrap_or_default();
        }
        // Some routers and containers replace the viewer's address with their own.
        let host = header_text(request, "host").and_then(|it| it.split(':').next()?.parse().ok());
        host.and_then(Reach::of).map_or(reach, |it| it.max(reach))
    }

    /// The event as this relay knows it.
    fn event(&self) -> EventStatus {
        let peers = self.peers();
        let others = peers.relays.iter().map(|peer| match &*peer.status {
            status if peer.is_up => status.clone(),
            status => RelayStatus::unreachable(&status.node, &status.url),
        });
        let is_hidden = |node: &&String| peers.relays.iter().all(|it| it.status.node != **node);
        let hidden = peers.nodes.iter().filter(is_hidden);
        let hidden = hidden.map(|node| RelayStatus::unreachable(node, ""));
        let relays = others.chain(hidden).chain([self.status()]).collect();
        let mut event = EventStatus::new(&self.identity.event, relays);
        event.is_partial = peers.relays.len() + 1 >= RELAYS_MAX;
        event.add_total(self.viewers_total.load(Relaxed));
        event
    }
}

/// Whether the multivariant playlist should list other relays. A player without failover gains
/// nothing from them, and waits for each one that it cannot reach. The page passes `alone`.
fn wants_backups(request: &Request) -> bool {
    let has = |name| request.headers().contains_key(name);
    let agent = header_text(request, "user-agent").unwrap_or_default();
    let lacks_failover = WITHOUT_FAILOVER.iter().any(|it| agent.contains(it))
        // Programs built on ffmpeg send this header under any name.
        || has("icy-metadata")
        // Chromium's own player requests a range, unlike scripts such as hls.js.
        || agent.contains("Chrome/") && has("range");
    !lacks_failover && parameter(request, "alone").is_none()
}

/// The state of a request for a media playlist.
enum Lookup {
    Ready {
        text: Bytes,
        next: u64,
    },
    /// The request may wait this long.
    Pending(Duration),
    NoEvent,
    NoTrack,
    TooFar,
}

fn look_up(snapshot: &Snapshot, track: &str, wanted: Option<u64>) -> Lookup {
    let playlist = match snapshot.track(track).map(|it| &it.playlist) {
        Some(Some(playlist)) => playlist,
        Some(None) => return Lookup::Pending(JOIN_WAIT),
        None if snapshot.tracks.is_empty() => return Lookup::NoEvent,
        None => return Lookup::NoTrack,
    };
    let ahead = wanted.and_then(|number| number.checked_sub(playlist.next));
    match ahead.filter(|_| !playlist.ended) {
        None => Lookup::Ready {
            text: playlist.text.clone(),
            next: playlist.next,
        },
        Some(AHEAD_MAX..) => Lookup::TooFar,
        Some(ahead) => {
            let seconds = (ahead + 3) * u64::from(playlist.target_s);
            Lookup::Pending(Duration::from_secs(seconds.clamp(WAIT_S.0, WAIT_S.1)))
        }
    }
}

pub(super) fn asset(file: &str, caller: &Caller) -> Option<Response> {
    let asset = page::asset(file)?;
    caller.set_lane(Lane::Media);
    let body = Bytes::from_static(asset.body);
    Some(if asset.is_immutable {
        reply::immutable(asset.content_type, body)
    } else {
        reply::fresh(asset.content_type, body)
    })
}

pub(super) fn html(text: String, caller: &Caller) -> Response {
    caller.set_lane(Lane::Media);
    let response = reply::fresh(reply::HTML, text.into());
    reply::with(response, header::CONTENT_SECURITY_POLICY, page::POLICY)
}

/// A redirect that keeps the query.
pub(super) fn redirect(location: &str, request: &Request) -> Response {
    let query = request.uri().query().map(|query| format!("?{query}"));
    reply::redirect(&format!("{location}{}", query.unwrap_or_default()))
}

pub(super) fn json(value: &impl Serialize) -> Response {
    let body = serde_json::to_vec(value).expect("all keys are strings");
    reply::fresh(reply::JSON, body.into())
}

/// Any client can claim to be a relay, but their lane takes at most half of a busy upload.
fn media_lane(request: &Request) -> Lane {
    match request.headers().get(header::USER_AGENT) {
        Some(agent) if agent.as_bytes().starts_with(AGENT.as_bytes()) => Lane::Repair,
        _ => Lane::Media,
    }
}

fn session(request: &Request) -> Option<&str> {
    let header = || header_text(request, "cmcd-session");
    session_id(parameter(request, "CMCD").or_else(header)?)
}

fn header_text<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    request.headers().get(name)?.to_str().ok()
}

/// The value of a query parameter, still percent-encoded.
fn parameter<'a>(request: &'a Request, name: &str) -> Option<&'a str> {
    let pairs = request.uri().query()?.split('&');
    let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// Some players put the pathway in quotation marks.
fn unquoted(value: &str) -> &str {
    value.trim_start_matches("%22").trim_end_matches("%22")
}
