//! The relays that a viewer is offered: the multivariant playlist and the steering manifest.
//!
//! A *pathway* is one relay (RFC 8216bis, section 7). Its id is a hash of its URL, so all relays
//! use the same ids without state about their viewers.

mod multivariant;
mod overflow;

use serde_json::{Value, json};

pub(crate) use self::{multivariant::multivariant, overflow::Overflow};
use crate::peers::{Peer, Reach, RelayStatus};

/// Other relays in a multivariant playlist.
const BACKUPS: usize = 3;
/// Time after which players reload the steering manifest, s.
const STEERING_TTL_S: u32 = 10;
/// A saturated relay moves one in this many viewers per reload. More would overload the next relay
/// before its status shows it.
const SHED_ONE_IN: usize = 10;

/// The relays that one viewer can use.
#[derive(Debug)]
pub(crate) struct Pathways<'a> {
    /// This relay's base URL.
    own_url: &'a str,
    own: &'a RelayStatus,
    /// The best first.
    others: Vec<&'a Peer>,
}

impl<'a> Pathways<'a> {
    /// Selects the relays whose URLs work, that keep up, and that are within the viewer's `reach`.
    /// Browsers forbid HTTP in an HTTPS page, so an HTTPS relay selects only HTTPS relays.
    pub(crate) fn new(
        own_url: &'a str,
        own: &'a RelayStatus,
        peers: &'a [Peer],
        reach: Reach,
    ) -> Self {
        let is_secure = |url: &str| url.starts_with("https:");
        let is_usable = |peer: &&Peer| {
            // This relay may be a neighbour that passes a firewall which stops viewers.
            let is_blocked =
                peer.reach == Reach::Internet && peer.status.audience.reachable == Some(false);
            let is_healthy =
                peer.is_up && peer.is_url_tested && !is_blocked && peer.status.is_serving();
            let is_allowed = peer.reach >= reach && is_secure(&peer.url) >= is_secure(own_url);
            is_healthy && is_allowed && peer.url != own_url && !peer.status.lags(&own.stream)
        };
        let mut others: Vec<_> = peers.iter().filter(is_usable).collect();
        others.sort_by_key(|peer| &peer.url);
        others.dedup_by_key(|peer| &peer.url);
        // The hash gives each relay other backups, and keeps them from one request to the next.
        let rank = |peer: &Peer| pathway_id(&format!("{own_url} {}", peer.url));
        others.sort_by_cached_key(|peer| (peer.status.is_full(), rank(peer)));
        Self {
            own_url,
            own,
            others,
        }
    }

    /// The base URLs of the other relays in the multivariant playlist.
    pub(crate) fn backups(&self) -> impl Iterator<Item = &str> {
        self.others.iter().take(BACKUPS).map(|it| it.url.as_str())
    }

    /// The other relays that accept new viewers.
    pub(crate) fn with_room(&self) -> impl Iterator<Item = &Peer> {
        let others = self.others.iter().copied();
        others.filter(|peer| !peer.status.is_full())
    }

    /// The steering manifest for a player that uses the pathway `current`.
    ///
    /// A player stays where it is, unless that relay fails, lags or `is_saturated`. `turn` differs
    /// between requests, so that the viewers of a failed relay spread over its backups.
    pub(crate) fn manifest(&self, current: Option<&str>, is_saturated: bool, turn: usize) -> Value {
        let own_id = pathway_id(self.own_url);
        let mut ids: Vec<_> = self.others.iter().map(|it| pathway_id(&it.url)).collect();
        let with_room = self.with_room().count().min(BACKUPS);
        if current.is_some() {
            // The player's playlist may be old, and list other backups. It ignores unknown ids.
            ids[..with_room].rotate_left(turn.wrapping_add(turn / SHED_ONE_IN) % with_room.max(1));
        } else {
            ids.truncate(BACKUPS);
        }
        let ahead = self
            .others
            .iter()
            .filter(|it| self.own.lags(&it.status.stream));
        let sheds = is_saturated && current.is_some() && turn.is_multiple_of(SHED_ONE_IN);
        let own_place = if 2 * ahead.count() > self.others.len() {
            ids.len()
        } else if sheds {
            with_room
        } else {
            0
        };
        ids.insert(own_place, own_id.clone());
        ids.sort_by_key(|id| *id == own_id || Some(id.as_str()) != current);
        json!({"VERSION": 1, "TTL": STEERING_TTL_S, "PATHWAY-PRIORITY": ids})
    }

    /// The document `relays.json`, from which the page learns further relays.
    pub(crate) fn list(&self) -> Value {
        let entry = |it: &&Peer| json!({"url": it.status.url, "full": it.status.is_full()});
        json!({
            "url": self.own.url,
            "state": self.own.state,
            "full": self.own.is_full(),
            "title": self.own.audience.title,
            "on_break": self.own.audience.on_break,
            "viewers_total": self.own.audience.viewers_total,
            "reachable": self.own.audience.reachable,
            "relays": self.others.iter().map(entry).collect::<Vec<_>>(),
        })
    }
}

fn pathway_id(url: &str) -> String {
    blake3::hash(url.as_bytes()).to_hex()[..12].to_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::peers::tests::peer;

    fn at_segment(mut peer: Peer, newest: u64) -> Peer {
        Arc::make_mut(&mut peer.status).stream.newest = Some(newest);
        peer
    }

    fn backups(own: &str, peers: &[Peer], reach: Reach) -> Vec<String> {
        let status = peer(own, 0.0).status;
        let pathways = Pathways::new(own, &status, peers, reach);
        let mut urls: Vec<_> = pathways.backups().map(str::to_owned).collect();
        urls.sort();
        urls
    }

    #[test]
    fn offers_only_relays_that_the_viewer_can_use() {
        let mut dead = peer("https://dead", 0.0);
        dead.is_up = false;
        let mut blocked = peer("https://blocked", 0.0);
        Arc::make_mut(&mut blocked.status).audience.reachable = Some(false);
        let lagging = at_segment(peer("https://lagging", 0.0), 90);
        let usable = ["http://10.0.0.1", "http://plain", "https://secure"];
        let peers = [
            usable.map(|url| peer(url, 0.0)).to_vec(),
            vec![dead, blocked, lagging],
        ]
        .concat();
        assert_eq!(backups("http://own", &peers, Reach::Network), usable);
        assert_eq!(backups("http://own", &peers, Reach::Internet), usable[1..]);
        assert_eq!(backups("https://own", &peers, Reach::Machine), usable[2..]);
    }

    #[test]
    fn prefers_three_backups_with_room() {
        let load = |n| if n < 3 { 0.5 } else { 1.0 };
        let peers: Vec<_> = (0..9)
            .map(|n| peer(&format!("http://r{n}"), load(n)))
            .collect();
        let expected = ["http://r0", "http://r1", "http://r2"];
        assert_eq!(backups("http://own", &peers, Reach::Internet), expected);
    }

    #[test]
    fn viewer_moves_only_from_a_relay_in_trouble() {
        let [own, other, gone] = ["http://own", "http://other", "http://gone"].map(pathway_id);
        let moves = |newest, current: &str, is_saturated| {
            let status = peer("http://own", 0.0).status;
            let peers = [at_segment(peer("http://other", 0.0), newest)];
            let pathways = Pathways::new("http://own", &status, &peers, Reach::Internet);
            let manifest = |turn| pathways.manifest(Some(current), is_saturated, turn);
            let is_moved = |turn: &usize| manifest(*turn)["PATHWAY-PRIORITY"][0] != current;
            (0..100).filter(is_moved).count()
        };
        assert_eq!(moves(101, &own, false), 0);
        assert_eq!(moves(100, &other, false), 0);
        assert_eq!(moves(100, &own, true), 10);
        assert_eq!(moves(110, &own, false), 100);
        assert_eq!(moves(100, &gone, false), 100);
    }
}
