//! Requests to a site's replica on a real socket.

use std::{fs, io::Read as _, net::SocketAddr, sync::Arc, time::Duration};

use hyper::{Request, Response, StatusCode};
use opus_content::{Package, PackageOptions, PieceDir};
use opus_fetch::Digest;
use opus_places::Admission;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use crate::*;

const REDIRECTS: &str = "/old/* /a?from=:splat 302\n/app/* /a.html 200\n/gone /a 410\n";
const HEADERS: &str = "/a\nX-A: 1\n/a*\nX-A: 2\nCache-Control: max-age=9\n/empty\n! ETag\n";

struct StoredSite {
    release: Arc<SiteRelease>,
    cache: Cache,
    disk: DiskPieces,
}

impl Handler for StoredSite {
    async fn handle(&self, request: Request<DrainedBody>) -> Response<Body> {
        let (request, _) = request.into_parts();
        let response = match request.uri.path().strip_prefix(PIECE_PATH) {
            Some(digest) => {
                respond_with_piece(digest.parse().unwrap(), &self.cache, &self.disk).await
            }
            None => respond(&request, false, &self.release, &self.cache, &self.disk).await,
        };
        response
            .unwrap_or_else(|_| plain(StatusCode::SERVICE_UNAVAILABLE, "the file is unavailable"))
    }
}

/// Text of three pieces.
fn large() -> Vec<u8> {
    (100_000..200_000)
        .flat_map(|it: u32| it.to_string().into_bytes())
        .collect()
}

/// Serves a site whose small files contain their own paths.
async fn start(is_spa: bool) -> SocketAddr {
    let temp = tempfile::tempdir().unwrap();
    let www = temp.path().join("www");
    fs::create_dir_all(www.join("ü b")).unwrap();
    for path in [
        "index.html",
        "404.html",
        "ü b/index.html",
        "a.html",
        "a.mjs",
        "bad",
        "ü b/404.html",
        "e\u{301}.txt",
        "b.cjs",
        "b.cjs.br",
        "b-1f3c9b2e.js",
    ] {
        fs::write(www.join(path), path).unwrap();
    }
    for (path, text) in [
        ("empty", ""),
        ("_redirects", REDIRECTS),
        ("_headers", HEADERS),
        ("latin.html", "<meta charset=latin1>"),
    ] {
        fs::write(www.join(path), text).unwrap();
    }
    fs::write(www.join("large.txt"), large()).unwrap();
    fs::write(www.join("small.txt"), &large()[..999]).unwrap();
    let dir = PieceDir::new(temp.path().join("pieces"));
    let package = Package::read(
        &www,
        PackageOptions {
            is_spa,
            ..PackageOptions::default()
        },
    )
    .unwrap();
    let manifest = dir.import(&package).unwrap();
    fs::write(dir.path_of(&Digest::of(b"bad")), "BAD").unwrap();

    let (cache, disk) = (Cache::for_site(), DiskPieces(dir.into()));
    let site = StoredSite {
        release: cache.release(&disk, manifest).await.unwrap(),
        cache,
        disk,
    };
    let server = ReplicaServer::new(site, "peer", Admission::default(), 9).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let _temp = temp;
        server.listen(&listener).await;
    });
    address
}

/// Returns the head and the body. In `request`, `|` precedes each header.
async fn send(address: SocketAddr, request: &str) -> (String, Vec<u8>) {
    let text = format!("{request}||")
        .replacen('|', " HTTP/1.0|", 1)
        .replace('|', "\r\n");
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    stream.read_to_end(&mut head).await.unwrap();
    let body = head.split_off(head.windows(4).position(|it| it == b"\r\n\r\n").unwrap() + 4);
    (String::from_utf8(head).unwrap(), body)
}

/// Request, status, a part of the head, body.
#[rustfmt::skip]
const CASES: &[(&str, &str, &str, &str)] = &[
    ("GET /?x", "200", "text/html; charset=utf-8", "index.html"),
    ("GET /x/.././a", "200", "Opus-Node: peer", "a.html"),
    ("GET /a.mjs", "200", "javascript", "a.mjs"),
    ("GET /%C3%BC%20b/", "200", "", "ü b/index.html"),
    ("GET //host/../%C3%BC%20b?q=1", "301", "Location: /%C3%BC%20b/?q=1\r", ""),
    ("GET /%2e%2e/a", "400", "", "400 Bad Request\n"),
    ("GET /%ff|Range: bytes=0-1", "404", "text/html", "404.html"),
    ("GET /empty|Range: bytes=0-", "200", "Length: 0", ""),
    ("GET /bad", "503", "", "the file is unavailable\n"),
    ("HEAD /large.txt|Accept-Encoding: gzip;q=0", "200", "Length: 600000", ""),
    ("POST /", "405", "Allow: GET, HEAD", "405 Method Not Allowed\n"),
    ("GET /a|If-None-Match: \"x\", W/TAG", "304", "Etag", ""),
    ("GET /|If-None-Match: TAG", "200", "", "index.html"),
    ("GET /a|Range: bytes=-4|If-Range: TAG", "206", "bytes 2-5/6", "html"),
    ("GET /a|Range: bytes=-4|If-Range: W/TAG", "200", "", "a.html"),
    ("GET /a|Range: bytes=5-99", "206", "bytes 5-5/6", "l"),
    ("GET /a|Range: bytes=6-", "416", "bytes */6", "416 Range Not Satisfiable\n"),
    ("GET /a|Range: bytes=0-1,3-4", "200", "", "a.html"),
    ("GET /large.txt|Range: bytes=524286-524291|Accept-Encoding: gzip", "206", "Vary", "187381"),
    ("GET /a/", "200", "X-A: 1, 2\r", "a.html"),
    ("GET /a.mjs", "200", "Cache-Control: max-age=9\r", "a.mjs"),
    ("GET /absent.js", "404", "Cache-Control: no-cache\r", "404.html"),
    ("GET /%C3%BC%20b/x/y", "404", "", "ü b/404.html"),
    ("GET /u%CC%88%20b/", "200", "", "ü b/index.html"),
    ("GET /%C3%A9.txt", "200", "", "e\u{301}.txt"),
    ("GET /latin", "200", "text/html\r", "<meta charset=latin1>"),
    ("GET /b.cjs|Accept-Encoding: gzip, br", "200", "text/javascript", "b.cjs.br"),
    ("GET /b-1f3c9b2e.js", "200", "immutable", "b-1f3c9b2e.js"),
    ("GET /old/%0D%0Ax", "302", "Location: /a?from=%0D%0Ax\r", ""),
    ("GET /app/inbox?q", "200", "text/html", "a.html"),
    ("GET /gone|If-None-Match: TAG", "410", "", "a.html"),
    ("GET /_headers", "404", "", "404.html"),
    ("GET /%2F_redirects", "404", "", "404.html"),
];

#[tokio::test]
async fn answers_like_a_common_web_server() {
    let site = start(false).await;
    let (head, _) = send(site, "GET /a").await;
    let tag = head.lines().find_map(|line| line.strip_prefix("Etag: "));
    for (request, status, part, expected) in CASES {
        let (head, body) = send(site, &request.replace("TAG", tag.unwrap())).await;
        assert!(head[9..].starts_with(status), "{request}: {head}");
        assert!(head.contains(part), "{request}: {head}");
        assert_eq!(body, expected.as_bytes(), "{request}");
    }
    let piece = format!("GET /.opus/piece/{}", Digest::of(b"a.mjs"));
    assert_eq!(send(site, &piece).await.1, b"a.mjs");
    let spa = start(true).await;
    assert_eq!(send(spa, "GET /any/route").await.1, b"index.html");
    for asset in [
        "GET /x.js",
        "GET /x.css",
        "GET /x.png",
        "GET /x|Sec-Fetch-Dest: script",
    ] {
        assert_eq!(send(spa, asset).await.1, b"404.html", "{asset}");
    }
    assert!(!send(site, "GET /empty").await.0.contains("Etag"));
}

#[tokio::test]
async fn response_survives_an_unread_upload() {
    let body = "x".repeat(20_000_000);
    let request = format!("POST /|Content-Length: {}||{body}", body.len() + 4);
    assert!(send(start(false).await, &request).await.0.contains("405"));
}

#[tokio::test]
async fn compressed_pieces_join_into_one_gzip_member() {
    let site = start(false).await;
    for (name, size) in [("large", 600_000), ("small", 999)] {
        let (_, body) = send(site, &format!("GET /{name}.txt|Accept-Encoding: gzip")).await;
        let mut text = Vec::new();
        flate2::read::GzDecoder::new(&*body)
            .read_to_end(&mut text)
            .unwrap();
        assert!(text == large()[..size] && body.len() < size / 2);
    }
}

#[tokio::test]
async fn large_file_is_the_same_from_cache_disk_and_brotli() {
    let site = start(false).await;
    for _ in 0..2 {
        assert!(send(site, "GET /large.txt").await.1 == large());
    }

    let (head, body) = send(site, "GET /large.txt|Accept-Encoding: gzip, br").await;
    let mut text = Vec::new();
    brotli::BrotliDecompress(&mut &*body, &mut text).unwrap();
    assert!(text == large() && head.contains("Content-Encoding: br"));
}

/// A disk that also has the release before the served one.
#[derive(Clone)]
struct WithEarlier(DiskPieces, Arc<SiteRelease>);

impl PieceReader for WithEarlier {
    async fn piece(&self, digest: Digest) -> std::io::Result<bytes::Bytes> {
        self.0.piece(digest).await
    }

    async fn other_releases(&self) -> Vec<Arc<SiteRelease>> {
        vec![Arc::clone(&self.1)]
    }
}

/// The status of a request for `path`, which an update has removed `hours` ago.
async fn status_after_removal(path: &str, hours: u64) -> StatusCode {
    let temp = tempfile::tempdir().unwrap();
    let disk = DiskPieces(PieceDir::new(temp.path().join("pieces")).into());
    let mut releases = Vec::new();
    for (folder, name) in [("old", path), ("new", "index.html")] {
        let www = temp.path().join(folder);
        fs::create_dir(&www).unwrap();
        fs::write(www.join(name), name).unwrap();
        let package = Package::read(&www, PackageOptions::default()).unwrap();
        let digest = disk.0.import(&package).unwrap();

        let index = fs::File::open(disk.0.path_of(&digest)).unwrap();
        let written = index.metadata().unwrap().modified().unwrap();
        index
            .set_modified(written - Duration::from_secs(hours * 3_600))
            .unwrap();
        releases.push(Arc::new(SiteRelease::load(&disk, digest).await.unwrap()));
    }

    let source = WithEarlier(disk, Arc::clone(&releases[0]));
    let (request, ()) = Request::get(format!("/{path}"))
        .body(())
        .unwrap()
        .into_parts();
    let response = respond(&request, false, &releases[1], &Cache::for_site(), &source).await;
    response.unwrap().status()
}

#[tokio::test]
async fn only_parts_of_pages_outlive_their_release_for_a_day() {
    for (path, hours, status) in [
        ("app-1f3c9b2e.js", 23, 200),
        ("logo.6ce24c58.svg", 0, 200),
        ("app-1f3c9b2e.js", 25, 404),
        ("payroll-9f86d081.pdf", 0, 404),
        ("dump-3fa85f64.sql", 0, 404),
        ("app-1f3c9b2e.js.map", 0, 404),
    ] {
        assert_eq!(status_after_removal(path, hours).await, status, "{path}");
    }
}
