//! The origin over loopback, and the choice of its address.

use bytes::Bytes;

use super::*;
use crate::{
    peers::http_client,
    segment::testing::{data, info, sign},
    window::{self, Via, Window},
};

/// Serves one segment, with credit for one copy. Returns its URL and its data.
fn origin() -> (String, Bytes) {
    let (now, data) = (Instant::now(), data(1, 100_000));
    let segment = sign(info(7, &data));
    let config = window::Config {
        duration: Duration::MAX,
        memory: u64::MAX,
        is_recording: false,
    };
    let mut window = Window::new(config, now);
    window.handle_segment(&segment, data.clone(), Via::Own, now);
    let snapshots = watch::channel(Arc::new(window.advance(now).unwrap())).1;
    let origin = OriginServer::new("hall1", snapshots, watch::channel(Arc::default()).1);
    origin.record(data.len(), data.len());
    let listener = listener::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(Arc::new(origin).serve(listener));
    (
        format!("http://{address}/hall1/hi/{}", segment.file_name()),
        data,
    )
}

async fn get(url: &str, relay: &str) -> reqwest::Response {
    let request = http_client().unwrap().get(url).header(RELAY_HEADER, relay);
    request.send().await.unwrap()
}

#[tokio::test]
async fn sends_once_and_refers_only_to_the_requester_itself() {
    for (relay, is_credible) in [("http://127.0.0.1:1", true), ("http://other.test", false)] {
        let (url, data) = origin();
        assert_eq!(get(&url, relay).await.bytes().await.unwrap(), data);
        let second = get(&url, "http://127.0.0.1:2").await;
        assert_eq!(second.status(), StatusCode::SERVICE_UNAVAILABLE);
        let referral = second
            .headers()
            .get(RELAY_HEADER)
            .map(|it| it.to_str().unwrap());
        assert_eq!(referral, is_credible.then_some(relay));
    }
}

#[test]
fn backlog_of_another_relay_delays_no_awaited_segment() {
    let mut now = Instant::now();
    let config = window::Config {
        duration: Duration::MAX,
        memory: u64::MAX,
        is_recording: false,
    };
    let mut window = Window::new(config, now);
    let (mut snapshot, mut files) = (Snapshot::default(), Vec::new());
    for number in 0..20 {
        now += Duration::from_secs(2);
        let data = data(number, 1_000);
        let segment = sign(info(number, &data));
        files.push(segment.file_name());
        window.handle_segment(&segment, data, Via::Own, now);
        snapshot = window.advance(now).unwrap();
    }
    let origin = OriginServer::new(
        "hall1",
        watch::channel(Arc::default()).1,
        watch::channel(Arc::default()).1,
    );
    let request = |number: usize, relay: &str| {
        let demand = origin.demand(&snapshot, "hi", &files[number], Some(relay.into()), now);
        let granted = origin.ration().segment(now, demand.unwrap());
        granted.map_err(|referral| referral.cause)
    };

    assert_eq!(request(0, "recorder"), Ok(()));
    // The node gave up on these segments 2 to 6 s ago.
    assert_eq!(request(14, "first"), Ok(()));
    assert_eq!(request(12, "second"), Ok(()));
    assert_eq!(request(11, "second"), Err(RationCause::OtherTurn));
    assert_eq!(request(1, "recorder"), Ok(()));
}

#[tokio::test]
async fn serves_no_viewers_and_no_playlists() {
    let (url, _) = origin();
    let viewer = http_client()
        .unwrap()
        .get(&url)
        .header(USER_AGENT, "Mozilla/5.0");
    assert_eq!(viewer.send().await.unwrap().status(), StatusCode::FORBIDDEN);
    let event = url.split_once("/hi/").unwrap().0;
    for (path, status) in [
        ("hi.m3u8", StatusCode::NOT_FOUND),
        ("window", StatusCode::OK),
    ] {
        assert_eq!(get(&format!("{event}/{path}"), "").await.status(), status);
    }
}

#[test]
fn prefers_a_public_address_and_then_the_route_to_peers() {
    let own = [
        "127.0.0.1",
        "172.17.0.1",
        "10.0.0.5",
        "fe80::1",
        "2001:db8::1",
        "192.0.2.1",
    ];
    let own = own.map(|ip| ip.parse::<IpAddr>().unwrap());
    let best = |count: usize| best_address(own[..count].iter().copied(), &[own[2]]);
    assert_eq!(
        [0, 2, 4, 5, 6].map(best),
        [0, 1, 2, 4, 5].map(|index| own[index])
    );
}
