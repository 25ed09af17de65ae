//! Replies of a server on loopback that misbehaves.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;
use crate::{
    peers::http_client,
    segment::testing::{info, sign, signer},
};

/// Fetches a segment with the data `real`.
async fn fetch(reply: &str) -> (Result<Body, FetchError>, String) {
    fetch_target(Target::Segment(sign(info(7, b"real"))), reply).await
}

/// The server sends `reply` after the protocol version, and leaves the connection open. Returns the
/// result and the request.
async fn fetch_target(target: Target, reply: &str) -> (Result<Body, FetchError>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    let reply = format!("HTTP/1.1 {}", reply.replace("SERVER", &server));
    let fetcher = Fetcher {
        http: http_client().unwrap(),
        tunnels: None,
        verifier: signer().verifier(),
        own_url: Some("http://own.test".to_owned()),
    };
    let request = Request {
        target,
        server,
        is_source: false,
        timeouts: 3,
    };
    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(reply.as_bytes()).await.unwrap();
        if reply.ends_with("stalls") {
            tokio::time::pause();
        }
        (stream, String::from_utf8(head).unwrap())
    };
    let (result, (_open, head)) = tokio::join!(fetcher.fetch(&request), serve);
    (result, head)
}

#[tokio::test]
async fn requests_a_fixed_path_and_names_the_relay() {
    let (result, head) = fetch("200 OK\r\ncontent-length: 4\r\n\r\nreal").await;
    assert_eq!(result, Ok(Body::Data("real".into())));
    let path = format!("GET /hall1/hi/7-{}.ts ", Digest::of(b"real").short());
    assert!(
        head.starts_with(&path) && head.contains("opus-relay: http://own.test"),
        "{head}"
    );
}

#[tokio::test]
async fn rejects_wrong_and_endless_bodies() {
    for reply in [
        "200 OK\r\ncontent-length: 4\r\n\r\nfake",
        "200 OK\r\ncontent-length: 999999999999\r\n\r\n",
        "200 OK\r\n\r\nreal, and more",
    ] {
        assert_eq!(fetch(reply).await.0, Err(FetchError::Invalid), "{reply}");
    }
}

#[tokio::test]
async fn rejects_a_long_list_in_place_of_a_short_one() {
    let reply = "200 OK\r\ncontent-length: 1000000\r\n\r\n";
    for target in [Target::Newest, Target::Older(Some(8))] {
        let (result, _) = fetch_target(target, reply).await;
        assert_eq!(result, Err(FetchError::Invalid));
    }
}

#[tokio::test]
async fn follows_no_redirect_but_reports_a_referral() {
    let redirect = "307 Moved\r\nlocation: SERVER/other\r\ncontent-length: 0\r\n\r\n";
    let refused = FetchError::Status(StatusCode::TEMPORARY_REDIRECT);
    assert_eq!(fetch(redirect).await.0, Err(refused));
    let busy = "503 Busy\r\nopus-relay: http://other.test\r\ncontent-length: 0\r\n\r\n";
    let referral = FetchError::Busy(Some("http://other.test".to_owned()));
    assert_eq!(fetch(busy).await.0, Err(referral));
}

#[tokio::test]
async fn gives_up_on_a_stalled_reply() {
    assert_eq!(
        fetch("200 OK\r\nx: stalls").await.0,
        Err(FetchError::TimedOut)
    );
}

#[test]
fn slow_download_continues_only_at_the_source_or_after_timeouts() {
    for (is_source, timeouts, expected_s) in [(true, 0, 108), (false, 0, 4), (false, 9, 32)] {
        let request = Request {
            target: Target::Segment(sign(info(7, &vec![0; 500_000]))),
            server: String::new(),
            is_source,
            timeouts,
        };
        assert_eq!(body_timeout(&request, 400_000).as_secs(), expected_s);
    }
}
