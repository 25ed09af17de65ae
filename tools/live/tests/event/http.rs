//! An HTTP client, small servers, and the parts of playlists that the tests read.

use std::{sync::LazyLock, time::Duration};

use bytes::Bytes;
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use m3u8_rs::MediaSegment;
use reqwest::{Body, Client, Url};
use tokio::net::TcpListener;

use crate::bench::{Task, eventually, scaled, until};

/// Keeps no connections, since each test has its own runtime.
pub(crate) static CLIENT: LazyLock<Client> = LazyLock::new(|| {
    let builder = Client::builder().no_proxy().tls_certs_only([]);
    let builder = builder.timeout(scaled(Duration::from_secs(20)));
    builder.pool_max_idle_per_host(0).build().unwrap()
});

/// One segment of a media playlist.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Listed {
    pub(crate) number: u64,
    /// Absolute URL.
    pub(crate) url: String,
    pub(crate) is_gap: bool,
    pub(crate) follows_discontinuity: bool,
}

/// The body of a successful response.
pub(crate) async fn get(url: &str) -> Option<Bytes> {
    let response = CLIENT.get(url).send().await.ok()?;
    response.error_for_status().ok()?.bytes().await.ok()
}

pub(crate) async fn get_text(url: &str) -> Option<String> {
    Some(String::from_utf8(get(url).await?.into()).unwrap())
}

/// The segments of the media playlist at `url`, unless it is unavailable or empty.
pub(crate) async fn playlist(url: &str) -> Option<Vec<Listed>> {
    let text = get_text(url).await?;
    let parsed = m3u8_rs::parse_media_playlist_res(text.as_bytes()).expect(&text);
    let listed = |(number, segment): (u64, &MediaSegment)| Listed {
        number,
        url: join(url, &segment.uri),
        is_gap: segment.unknown_tags.iter().any(|it| it.tag == "X-GAP"),
        follows_discontinuity: segment.discontinuity,
    };
    let numbered = (parsed.media_sequence..).zip(&parsed.segments);
    let segments: Vec<_> = numbered.map(listed).collect();
    (!segments.is_empty()).then_some(segments)
}

/// Waits until the relay at `url` offers at least `count` segments of the quality `hi`.
pub(crate) async fn offers(url: &str, count: usize) -> Vec<Listed> {
    eventually(&format!("{count} segments at {url}"), async || {
        let segments = playlist(&format!("{url}/hi.m3u8")).await?;
        (segments.len() >= count).then_some(segments)
    })
    .await
}

/// Waits until each relay receives a segment from its node. Repairs over HTTP would otherwise
/// hide a broken overlay from every test.
pub(crate) async fn receive_frames(urls: &[&str]) {
    let received = async |url: &str| {
        let status = get(&format!("{url}/status.json")).await?;
        let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
        status["segments"]["received"].as_u64()
    };
    let mut counts = Vec::new();
    for url in urls {
        counts.push(eventually("a relay's status", async || received(url).await).await);
    }
    for (url, before) in urls.iter().zip(counts) {
        until(&format!("frames at {url}"), async || {
            received(url).await > Some(before)
        })
        .await;
    }
}

/// The media playlists that the multivariant playlist of the relay at `url` lists.
pub(crate) async fn variants(url: &str) -> Option<Vec<String>> {
    let url = format!("{url}/index.m3u8");
    let text = get_text(&url).await?;
    let lines = text
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'));
    Some(lines.map(|line| join(&url, line)).collect())
}

fn join(base: &str, reference: &str) -> String {
    Url::parse(base).unwrap().join(reference).unwrap().into()
}

/// Serves the body that `handler` returns for a path and query, or else status 404. Returns
/// `http://ADDRESS` and the server's task.
pub(crate) async fn serve<F>(
    handler: impl Fn(String) -> F + Clone + Send + 'static,
) -> (String, Task)
where
    F: Future<Output = Option<Vec<u8>>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let service = service_fn(move |request: Request<Incoming>| {
        let body = handler(request.uri().to_string());
        async {
            let (status, body) = body.await.map_or((404, Vec::new()), |body| (200, body));
            Response::builder().status(status).body(Body::from(body))
        }
    });
    let task = Task::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = TokioIo::new(stream);
            tokio::spawn(http1::Builder::new().serve_connection(stream, service.clone()));
        }
    });
    (url, task)
}
