//! Relays' web servers on loopback, with snapshots that the tests publish.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use reqwest::{Client, Method, Response, redirect::Policy};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    time::{Duration, Instant, sleep, timeout},
};

use super::{
    listener::{self, Options},
    rooms::Rooms,
    site::{Feeds, Identity, RelaySite},
    uplink::UploadLimit,
};
use crate::{
    node::Event,
    peers::{Contact, Peers, StatusReader, tests::peer},
    playlist::Playlist,
    segment::testing::data,
    window::{Snapshot, TrackView},
};

/// Two seconds at 1 Mbit/s.
const SEGMENT_BYTES: usize = 250_000;
const FAST: u64 = 10_000_000_000;

/// A server that neither samples its load nor asks for peers, so time does not change its answers.
struct Relay {
    base: String,
    rooms: Arc<Rooms>,
    snapshots: watch::Sender<Arc<Snapshot>>,
    peers: watch::Sender<Arc<Peers>>,
    client: Client,
}

#[tokio::test]
async fn errors_and_redirects_allow_every_origin_and_are_not_cached() {
    let relay = Relay::start(FAST);
    let check = async |method: Method, path: &str, expected: u16| {
        let request = relay
            .client
            .request(method, format!("{}{path}", relay.base));
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), expected, "{path}");
        assert_eq!(response.headers()["access-control-allow-origin"], "*");
        assert_eq!(response.headers()["cache-control"], "no-cache");
        assert_eq!(
            response.headers().contains_key("retry-after"),
            expected == 503
        );
    };
    check(Method::GET, "/hall1/index.m3u8", 503).await;
    check(Method::GET, "/hall1/hi.m3u8", 503).await;
    check(Method::GET, "/hall1", 200).await;
    relay.publish(3, false);
    for (path, expected) in [
        ("/", 307),
        ("/hall1/", 307),
        ("/hall1x", 404),
        ("/hall1/other.m3u8", 404),
        ("/hall1/hi/2-00000000.ts", 404),
        ("/hall1/hi/%2e%2e%2fwindow", 404),
        ("/hall1/hi.m3u8?_HLS_msn=x", 400),
        ("/hall1/hi.m3u8?_HLS_msn=18446744073709551615", 400),
    ] {
        check(Method::GET, path, expected).await;
    }
    check(Method::OPTIONS, "/hall1/hi.m3u8", 204).await;
    check(Method::POST, "/hall1/hi.m3u8", 405).await;
}

#[tokio::test]
async fn segment_supports_head_range_and_cmcd() {
    let relay = Relay::start(FAST);
    let (path, bytes) = relay.publish(1, false);
    let url = format!("{}/hall1/{path}?CMCD=sid%3D%22a%22", relay.base);
    let whole = relay.client.get(&url).send().await.unwrap();
    assert_eq!(whole.headers()["content-type"], "video/mp2t");
    assert_eq!(whole.bytes().await.unwrap(), bytes);
    let head = relay.client.head(&url).send().await.unwrap();
    assert_eq!(head.headers()["content-length"], "250000");
    let range = async |range| relay.client.get(&url).header("range", range).send().await;
    let part = range("bytes=10-19").await.unwrap();
    assert_eq!(part.status(), 206);
    assert_eq!(part.headers()["content-range"], "bytes 10-19/250000");
    assert_eq!(part.bytes().await.unwrap(), bytes[10..20]);
    assert_eq!(range("bytes=250000-").await.unwrap().status(), 416);
}

#[tokio::test]
async fn playlist_waits_for_its_segment_or_the_end() {
    let relay = Relay::start(FAST);
    relay.publish(3, false);
    let source = async {
        for (next, ended) in [(4, false), (5, false), (6, true)] {
            // Each waiting request has a receiver, and so has the site.
            while relay.snapshots.receiver_count() != if ended { 2 } else { 3 } {
                sleep(Duration::from_millis(5)).await;
            }
            relay.publish(next, ended);
        }
    };
    let wait = async |msn: u64| relay.text(&format!("hi.m3u8?_HLS_msn={msn}")).await;
    let all = async { tokio::join!(wait(2), wait(4), wait(9), source) };
    let (_, soon, never, ()) = timeout(Duration::from_secs(60), all).await.unwrap();
    assert_eq!((soon.as_str(), never.as_str()), ("next 5", "next 6"));
}

#[tokio::test]
async fn burst_fills_each_relay_once_and_then_stays() {
    let (first, second) = (Relay::start(4_000_000), Relay::start(2_000_000));
    for (relay, other) in [(&first, &second), (&second, &first)] {
        relay.publish(101, false);
        relay.knows(other);
    }
    let index = |viewer: u8| format!("index.m3u8?CMCD=sid%3D%22{viewer}%22");
    let arrive = async |relay: &Relay, viewer| relay.get(&index(viewer)).await;
    let statuses = join_all((0..4).map(|viewer| arrive(&first, viewer))).await;
    assert!(statuses.iter().all(|it| it.status() == 200));
    for viewer in 4..6 {
        let moved = arrive(&first, viewer).await;
        assert_eq!(moved.status(), 307);
        let location = format!("{}/hall1/{}", second.base, index(viewer));
        assert_eq!(moved.headers()["location"], location);
        assert_eq!(arrive(&second, viewer).await.status(), 200);
    }
    // Each still believes that the other one has room.
    assert_eq!(arrive(&first, 6).await.status(), 200);
    assert_eq!(arrive(&second, 7).await.status(), 200);
}

#[tokio::test]
async fn polling_alone_never_fills_a_relay() {
    let (small, other) = (Relay::start(500_000), Relay::start(FAST));
    let (segment, _) = small.publish(101, false);
    other.publish(101, false);
    small.knows(&other);
    for _ in 0..3 {
        assert_eq!(small.get("index.m3u8").await.status(), 200);
        sleep(Duration::from_millis(50)).await;
    }
    drop(small.get(&segment).await);
    assert_eq!(small.get("index.m3u8").await.status(), 307);
}

#[tokio::test]
async fn only_players_with_failover_get_the_steered_pathways() {
    let (relay, other) = (Relay::start(FAST), Relay::start(FAST));
    relay.publish(101, false);
    relay.knows(&other);
    let playlist = relay.text("index.m3u8").await;
    let steering: Value = serde_json::from_str(&relay.text("steering.json").await).unwrap();
    let variants = playlist.lines().filter(|it| it.contains("STREAM-INF"));
    let ids: Vec<_> = variants.map(|it| it.rsplit('"').nth(1).unwrap()).collect();
    assert_eq!(ids.len(), 2, "{playlist}");
    assert_eq!(steering["PATHWAY-PRIORITY"], serde_json::json!(ids));
    for (header, value) in [("user-agent", "libmpv"), ("icy-metadata", "1")] {
        let request = relay.client.get(format!("{}/hall1/index.m3u8", relay.base));
        let response = request.header(header, value).send().await.unwrap();
        assert!(response.text().await.unwrap().ends_with("\nhi.m3u8\n"));
    }
}

#[tokio::test]
async fn downloads_never_exceed_the_upload_limit() {
    let start = Instant::now();
    let relay = Relay::start(16_000_000);
    let (path, bytes) = relay.publish(1, false);
    let download = async |_| relay.get(&path).await.bytes().await.unwrap();
    let bodies = join_all((0..4).map(download)).await;
    assert!(bodies.iter().all(|body| *body == bytes));
    let allowed = 2e6 * (start.elapsed().as_secs_f64() + 0.05);
    let sent = relay.rooms.options.uplink.sent() as f64;
    assert!((1e6..=allowed).contains(&sent), "{sent} of {allowed}");
}

#[tokio::test]
#[ignore = "slow; only waits"]
async fn closes_a_connection_with_unfinished_headers() {
    let relay = Relay::start(FAST);
    let mut stream = TcpStream::connect(&relay.base["http://".len()..])
        .await
        .unwrap();
    stream
        .write_all(b"GET /hall1 HTTP/1.1\r\nHost:")
        .await
        .unwrap();
    let closed = timeout(Duration::from_secs(60), stream.read(&mut [0; 1])).await;
    assert_eq!(closed.unwrap().unwrap_or(0), 0);
}

#[tokio::test]
async fn reader_accepts_only_a_relay_of_its_own_event() {
    let relay = Relay::start(FAST);
    for (owner, is_accepted) in [([1; 32], true), ([2; 32], false)] {
        let name = "hall1".to_owned();
        let reader = StatusReader::new(&Event { name, owner }, String::new()).unwrap();
        let contacts = Contact::all("node", &[relay.base.replace("http://", "")], None, "hall1");
        let status = reader.find(&contacts[0], Duration::from_secs(60)).await;
        assert_eq!(status.is_some(), is_accepted);
    }
}

impl Relay {
    fn start(up: u64) -> Self {
        let socket = listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let base = format!("http://{}", socket.local_addr().unwrap());
        let (name, owner) = ("hall1".to_owned(), [1; 32]);
        let event = Event { name, owner };
        let (snapshots, peers) = (watch::Sender::default(), watch::Sender::default());
        let feeds = Feeds {
            snapshots: snapshots.subscribe(),
            recording: None,
            peers: peers.subscribe(),
            senders: watch::channel(Vec::new()).1,
            certificate: None,
        };
        let options = Options {
            uplink: Arc::new(UploadLimit::new(up)),
            ..Options::default()
        };
        let reader = StatusReader::new(&event, String::new()).unwrap();
        let identity = Identity {
            event,
            node: "node".to_owned(),
            url: base.clone(),
            port: 0,
            up,
        };
        let rooms = Arc::new(Rooms::new(&["hall1"], options.clone(), base.clone(), up));
        let site = RelaySite::new(identity, feeds, Arc::clone(&rooms.load), reader);
        rooms.all[0].site.set(Arc::new(site)).unwrap();
        tokio::spawn(listener::serve(socket, Arc::clone(&rooms), options));
        let client = Client::builder().no_proxy().tls_certs_only([]);
        let client = client.redirect(Policy::none()).build().unwrap();
        Self {
            base,
            rooms,
            snapshots,
            peers,
            client,
        }
    }

    /// Offers the segment before `next`, and returns its path and its bytes.
    fn publish(&self, next: u64, ended: bool) -> (String, Bytes) {
        let data = data(next, SEGMENT_BYTES);
        let mut view = TrackView::holding([(next - 1, data.clone())]);
        let path = format!("hi/{}", view.segments[0].info.file_name());
        let mut playlist = Playlist::live(&[], next, 2, ended);
        playlist.text = format!("next {next}").into();
        view.playlist = Some(playlist);
        self.snapshots.send_replace(Arc::new(Snapshot {
            tracks: vec![view],
            ..Snapshot::default()
        }));
        (path, data)
    }

    fn knows(&self, other: &Self) {
        self.peers.send_replace(Arc::new(Peers {
            relays: vec![peer(&other.base, 0.0)],
            ..Peers::default()
        }));
    }

    async fn get(&self, file: &str) -> Response {
        let url = format!("{}/hall1/{file}", self.base);
        self.client.get(url).send().await.unwrap()
    }

    async fn text(&self, file: &str) -> String {
        self.get(file).await.text().await.unwrap()
    }
}
