//! The readers against real files, and against an HTTP server on loopback.

use std::{fmt::Write as _, fs, ops::Range, path::PathBuf};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    task::JoinHandle,
    time::timeout,
};

use super::*;
use crate::segment::Container;

/// Only a failing test waits this long.
const PATIENCE: Duration = Duration::from_secs(60);

/// A directory that an encoder writes, and its reader.
struct Studio {
    directory: tempfile::TempDir,
    updates: mpsc::Receiver<Update>,
    reader: JoinHandle<Failure>,
}

impl Studio {
    fn with_files(playlist: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let from = Location::File(directory.path().join(playlist));
        Self::new(directory, from)
    }

    async fn with_server(playlist: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let from = format!("http://a:%40@{}/{playlist}", listener.local_addr().unwrap());
        tokio::spawn(serve(listener, directory.path().to_owned()));
        Self::new(directory, from.parse().unwrap())
    }

    fn new(directory: tempfile::TempDir, from: Location) -> Self {
        let (sender, updates) = mpsc::channel(16);
        let reader = tokio::spawn(read(from, sender));
        Self {
            directory,
            updates,
            reader,
        }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.directory.path().join(name);
        let fresh = self.directory.path().join("new");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&fresh, content).unwrap();
        fs::rename(fresh, path).unwrap();
    }

    /// Lists the segments `0.ts`, `1.ts` and so on.
    fn list(&self, name: &str, numbers: Range<u64>, end: &str) {
        let mut text = format!(
            "#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXT-X-MEDIA-SEQUENCE:{}\n",
            numbers.start
        );
        numbers.for_each(|number| writeln!(text, "#EXTINF:1,\n{number}.ts?token=1").unwrap());
        self.write(name, text + end);
    }

    async fn next<T>(&mut self, pick: impl Fn(Update) -> Option<T>) -> T {
        loop {
            let update = timeout(PATIENCE, self.updates.recv()).await.unwrap();
            if let Some(picked) = pick(update.unwrap()) {
                return picked;
            }
        }
    }

    async fn chunk(&mut self) -> (String, Chunk) {
        self.next(|update| match update {
            Update::Chunk(track, chunk) => Some((track, chunk)),
            Update::Tracks(..) | Update::Listed(..) => None,
        })
        .await
    }

    /// The next segment as `TRACK RUN/NUMBER CONTENT`.
    async fn text(&mut self) -> String {
        let (track, chunk) = self.chunk().await;
        let content = String::from_utf8_lossy(&chunk.data);
        format!("{track} {}/{} {content}", chunk.run, chunk.sequence)
    }

    async fn progress(&mut self, has_ended: bool) {
        let is_it = |it| matches!(it, Update::Listed(_, it) if it.has_ended == has_ended);
        self.next(|update| is_it(update).then_some(())).await;
    }

    async fn failure(self) -> String {
        let failure = timeout(PATIENCE, self.reader).await.unwrap();
        failure.unwrap().message
    }
}

/// Serves files behind a password, and ignores ranges. `/moved` redirects to `/hls/all.m3u8`, and
/// sets the cookie for that directory. `/open` is for requests with neither.
/// `/login` opens a session, and voids the previous one. `/enter` does so with a redirect.
async fn serve(listener: TcpListener, root: PathBuf) {
    const MOVED: &str = "302 Found\r\nLocation: /hls/all.m3u8?t=%37\r\nSet-Cookie: c=1";
    let mut session = 0;
    while let Ok((mut stream, _)) = listener.accept().await {
        let (mut reader, mut head) = (BufReader::new(&mut stream), String::new());
        while reader.read_line(&mut head).await.is_ok_and(|it| it > 2) {}
        let path = head.split([' ', '?']).nth(1).unwrap_or_default();
        let is_allowed = match (head.contains("Basic YTpA"), head.contains("cookie: c=1")) {
            secrets if path == "/open" => secrets == (false, false),
            (password, cookie) => password && (cookie || !path.starts_with("/hls")),
        };
        let path = path.replace(&format!("/secret{session}/"), "/");
        let entry = format!("302 Found\r\nLocation: /secret{}/index.m3u8", session + 1);
        let (status, body) = match fs::read(root.join(path.trim_start_matches('/'))) {
            _ if !is_allowed => ("401 Unauthorized", Vec::new()),
            _ if path == "/moved" => (MOVED, Vec::new()),
            _ if path == "/enter" => {
                session += 1;
                (entry.as_str(), Vec::new())
            }
            _ if path == "/login" => {
                session += 1;
                let text = format!("#EXTM3U\n#EXT-X-STREAM-INF:\nsecret{session}/index.m3u8\n");
                ("200 OK", text.into())
            }
            Ok(_) if path == "/9.ts" => ("200 OK", format!("session {session}").into()),
            Ok(body) => ("200 OK", body),
            Err(_) => ("404 Not Found", Vec::new()),
        };
        let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n");
        drop(stream.write_all(&[head.as_bytes(), &body].concat()).await);
    }
}

#[tokio::test]
async fn follows_an_encoder_through_its_end_and_restart() {
    let mut studio = Studio::with_files("hi.m3u8");
    studio.write("0.ts", "first");
    studio.list("hi.m3u8", 0..1, "");
    assert_eq!(studio.text().await, "hi 0/0 first");
    studio.write("1.ts", "last");
    studio.list("hi.m3u8", 0..2, "#EXT-X-ENDLIST");
    assert_eq!(studio.text().await, "hi 0/1 last");
    studio.progress(true).await;
    studio.write("0.ts", "again");
    studio.list("hi.m3u8", 0..1, "");
    assert_eq!(studio.text().await, "hi 1/0 again");
    studio.progress(false).await;
}

#[tokio::test]
async fn waits_for_a_listed_segment_and_skips_a_lost_one() {
    let mut studio = Studio::with_files("hi.m3u8");
    studio.list("hi.m3u8", 0..1, "");
    studio.progress(false).await;
    studio.write("0.ts", "late");
    assert_eq!(studio.text().await, "hi 0/0 late");
    studio.write("2.ts", "third");
    studio.list("hi.m3u8", 0..3, "");
    assert_eq!(studio.text().await, "hi 0/2 third");
    studio.list("hi.m3u8", 0..3, "#EXT-X-GAP\n#EXTINF:1,\n3.ts\n");
    assert_eq!(studio.text().await, "hi 0/3 ", "a gap arrives at once");
}

#[tokio::test]
async fn waits_for_the_rest_of_a_half_written_segment() {
    let mut studio = Studio::with_files("hi.m3u8");
    studio.write("0.ts", [0x47; 300]);
    studio.write("hi.m3u8", "#EXTM3U\n#EXTINF:100,\n0.ts\n");
    studio.progress(false).await;
    studio.write("0.ts", [0x47; 376]);
    assert_eq!(studio.chunk().await.1.data.len(), 376);
}

#[tokio::test]
async fn reads_tracks_over_http_and_waits_for_none() {
    let mut studio = Studio::with_server("moved").await;
    studio.write("hls/lo/7.ts", "small");
    studio.list("hls/lo/index.m3u8", 7..8, "");
    let variant = |uri| format!("#EXT-X-STREAM-INF:BANDWIDTH=1\r\n{uri}\r\n");
    let tracks = variant("/hi.m3u8?token=1") + &variant("lo/index.m3u8");
    studio.write("hls/all.m3u8", format!("\u{feff}#EXTM3U\r\n{tracks}"));
    assert_eq!(studio.text().await, "lo 0/7 small");
    // An added track that is no playlist stops nothing.
    studio.write("bad", "<html>");
    let added = variant("/bad");
    studio.write("hls/all.m3u8", format!("#EXTM3U\n{tracks}{added}"));
    sleep(4 * TRACKS_INTERVAL).await;
    studio.write("7.ts", "large");
    studio.list("hi.m3u8", 7..8, "");
    assert_eq!(studio.text().await, "hi 0/7 large");
}

#[tokio::test]
async fn follows_sessions_and_keeps_secrets_from_other_origins() {
    let mut studio = Studio::with_server("moved").await;
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let open = format!("#EXTINF:1,\nhttp://{}/open\n", other.local_addr().unwrap());
    tokio::spawn(serve(other, studio.directory.path().to_owned()));
    studio.write("open", "public");
    let head = "#EXTM3U\n#EXT-X-DEFINE:QUERYPARAM=\"t\"\n#EXT-X-STREAM-INF:";
    for (session, more, expected) in [("a", "", "a 0/0 own"), ("b", &open, "a 0/1 public")] {
        studio.write(&format!("hls/{session}7"), "own");
        let media = format!("#EXT-X-DEFINE:IMPORT=\"t\"\n#EXTINF:1,\n{session}{{$t}}\n{more}");
        studio.write(&format!("hls/{session}"), format!("#EXTM3U\n{media}"));
        studio.write("hls/all.m3u8", format!("{head}\n{session}\n"));
        assert_eq!(studio.text().await, expected);
    }
}

#[tokio::test]
async fn reads_byte_ranges_and_initialization_segments() {
    for mut studio in [
        Studio::with_files("v.m3u8"),
        Studio::with_server("v.m3u8").await,
    ] {
        studio.write("v.mp4", "initONEtwo");
        let map = "#EXT-X-MAP:URI=\"v.mp4\",BYTERANGE=\"4@0\"";
        studio.write(
            "v.m3u8",
            format!("#EXTM3U\n{map}\n#EXTINF:1,\n#EXT-X-BYTERANGE:3@4\nv.mp4\n"),
        );
        let (_, chunk) = studio.chunk().await;
        assert_eq!(chunk.data[..], b"ONE"[..]);
        assert_eq!(chunk.init.unwrap()[..], b"init"[..]);
        assert_eq!(chunk.container, Container::Fmp4);
    }
}

#[tokio::test]
async fn refuses_input_that_cannot_work() {
    let huge = "#EXTM3U\n#EXTINF:1,\n#EXT-X-BYTERANGE:99999999@0\na.ts\n";
    let many = (0..17).map(|it| format!("#EXT-X-STREAM-INF:\n{it}\n"));
    let many = many.fold("#EXTM3U\n".to_owned(), |text, it| text + &it);
    for (text, cause) in [
        (&*many, "more than 16 qualities"),
        ("<html>", "not an HLS playlist"),
        (
            "#EXTM3U\n#EXT-X-KEY:METHOD=AES-128,URI=\"k\"\n",
            "encrypted",
        ),
        (huge, "a.ts: it is larger than 64 MiB"),
    ] {
        let studio = Studio::with_files("hi.m3u8");
        studio.write("hi.m3u8", text);
        assert!(studio.failure().await.contains(cause), "{cause}");
    }
    let failure = Studio::with_files(".").failure().await;
    assert!(failure.contains("not a regular file"));
}

#[tokio::test]
async fn session_names_no_track_and_lasts_until_it_fails() {
    let mut studio = Studio::with_server("login").await;
    let head = "#EXTM3U\n#EXT-X-TARGETDURATION:600\n";
    studio.write("index.m3u8", head);
    studio.progress(false).await;
    sleep(3 * TRACKS_INTERVAL).await;
    // The second segment exists only in the next session.
    let segments = "#EXTINF:99,\n9.ts\n#EXTINF:99,\n/secret3/9.ts\n";
    studio.write("9.ts", "");
    studio.write("index.m3u8", format!("{head}{segments}"));
    assert_eq!(studio.text().await, "track-1 0/0 session 2");
    assert_eq!(studio.text().await, "track-1 0/1 session 3");
}

#[tokio::test]
async fn redirected_media_playlist_keeps_one_session() {
    let mut studio = Studio::with_server("enter").await;
    let head = "#EXTM3U\n#EXT-X-TARGETDURATION:600\n";
    studio.write("index.m3u8", head);
    studio.progress(false).await;
    studio.write("9.ts", "");
    studio.write("index.m3u8", format!("{head}#EXTINF:99,\n9.ts\n"));
    assert_eq!(studio.text().await, "enter 0/0 session 1");
}

#[tokio::test]
async fn track_names_no_group_whose_default_is_no_track() {
    let mut studio = Studio::with_files("all.m3u8");
    let audio = "#EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID=\"a\"";
    let tags = format!("#EXT-X-STREAM-INF:AUDIO=\"a\"\nhi\n{audio},URI=\"de\"\n{audio}");
    studio.write("all.m3u8", format!("#EXTM3U\n{tags},DEFAULT=YES\n"));
    assert!(
        matches!(studio.next(Some).await, Update::Tracks(it, _) if it[0].attributes.is_empty())
    );
}

#[test]
fn running_date_range_precedes_a_long_schedule() {
    let list = |it| format!("ID={it},START-DATE=1970-01-01T00:{it:02}:00Z,DURATION=59");
    let ranges = (0..60).filter_map(|it| dates::date_range(&list(it), &[]));
    let ranges: Vec<_> = ranges.collect();
    let mut sent = ranges.iter().cloned().collect();
    let due = dates::select(&ranges, 90_000..u64::MAX, &mut sent);
    assert_eq!(due[..2], ranges[1..3]);
}

#[tokio::test]
async fn reads_each_range_of_a_single_file_once() {
    let mut studio = Studio::with_files("hi.m3u8");
    studio.write("hi.ts", "01234");
    for last in 0..5_u64 {
        let mut text = "#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXT-X-MEDIA-SEQUENCE:0\n".to_owned();
        for offset in last.saturating_sub(1)..=last {
            writeln!(text, "#EXTINF:1,\n#EXT-X-BYTERANGE:1@{offset}\nhi.ts").unwrap();
        }
        studio.write("hi.m3u8", text);
        assert_eq!(studio.text().await, format!("hi 0/{last} {last}"));
    }
}
