//! A gateway keeps sites on disk. Node `a` is the owner, `b` the holder and `g` the gateway.

use std::{fs, time::Duration};

use tokio::{
    io::AsyncReadExt,
    time::{Instant, timeout},
};

use crate::{
    bench::{
        Bench, Node, TCP, assert_has, ends, free_address, noise, scaled, send_from, serves, until,
        visit,
    },
    disk::bytes_below,
};

const DEPLOY: &str = "--socket a/s deploy www --name site --copies 1 --key owner.key";
const FILM_BYTES: usize = 1 << 20;

struct MirroredSite {
    nodes: [Node; 3],
    port: u16,
    bench: Bench,
}

impl MirroredSite {
    async fn new() -> Self {
        let bench = Bench::new();
        bench.replace("www/index.html", "one");
        fs::write(bench.path("www/film"), noise(FILM_BYTES)).unwrap();

        let mut nodes: Vec<Node> = Vec::new();
        for (name, hosting) in [("a", "none"), ("b", "all"), ("g", "none")] {
            let mut flags = format!("--listen {TCP} --no-mdns --set hosting={hosting}");
            if let Some(first) = nodes.first() {
                flags = format!("{flags} --bootstrap {}", first.address("tcp").await);
            }
            nodes.push(bench.node(name, &flags).await);
        }
        Self {
            nodes: nodes.try_into().unwrap(),
            port: free_address().port(),
            bench,
        }
    }

    async fn add(&self, flags: &str) {
        self.bench
            .text(&format!(
                "--socket g/s gateway add site http://site.test:{} {flags}",
                self.port
            ))
            .await;
        serves(self.port, "one").await;
    }

    async fn update(&self, page: &str) {
        self.bench.replace("www/index.html", page);
        self.bench.text(DEPLOY).await;
        serves(self.port, page).await;
    }

    /// The whole response.
    async fn get(&self, path: &str) -> String {
        let request = format!("GET {path} HTTP/1.0\r\nHost: site.test\r\n\r\n");
        let mut stream = send_from([127, 0, 0, 1], ([127, 0, 0, 1], self.port).into(), &request)
            .await
            .unwrap();
        let mut response = Vec::new();
        ends(path, stream.read_to_end(&mut response)).await.unwrap();
        String::from_utf8_lossy(&response).into_owned()
    }

    async fn assert_film(&self) {
        assert!(
            self.get("/film")
                .await
                .ends_with(&*String::from_utf8_lossy(&noise(FILM_BYTES)))
        );
    }

    fn is_stored(&self) -> bool {
        bytes_below(&self.bench.path("g/d/content")) > FILM_BYTES as u64
    }

    /// After `command`, the gateway must stop serving the site and erase it.
    async fn ends_with(&self, command: &str) {
        until("the copy", async || self.is_stored()).await;
        self.bench.text(command).await;
        let erased = until("no copy", async || !self.is_stored());
        timeout(scaled(Duration::from_secs(5)), erased)
            .await
            .unwrap();
        assert_eq!(visit(self.port, "/").await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn gateway_fetches_ahead_and_serves_alone_after_a_crash() {
    let mut site = MirroredSite::new().await;
    site.bench.text(DEPLOY).await;
    site.add("").await;
    until("the copy", async || site.is_stored()).await;
    for _ in 0..50 {
        site.get("/").await;
    }
    until("the owner sees the requests", async || {
        site.bench.json("--socket a/s app show site").await["replicas"][0]["requests"].as_u64()
            > Some(50)
    })
    .await;

    let holder = site.nodes[1].id().await;
    for node in &mut site.nodes {
        node.kill().await;
    }
    site.nodes[2].start().await;
    serves(site.port, "one").await;
    let mistyped = format!(
        "--socket g/s gateway add site https://site.test:{} --cert no --cert-key no",
        site.port
    );
    site.bench.fails(&mistyped, 1, "--cert").await;
    site.assert_film().await;
    assert_has(&site.get("/").await, &format!("Opus-Node: {holder}"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn retirement_and_a_ban_erase_the_copy() {
    for command in [
        "--socket a/s app retire site --key owner.key",
        "--socket g/s app ban site",
    ] {
        let site = MirroredSite::new().await;
        site.bench.text(DEPLOY).await;
        site.add("").await;
        site.ends_with(command).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn private_copy_is_not_offered_and_ends_with_its_permit() {
    let site = MirroredSite::new().await;
    site.bench.text(&format!("{DEPLOY} --private")).await;
    let gateway = site.nodes[2].id().await;
    let permit = site
        .bench
        .text(&format!(
            "--socket a/s app permit site --node {gateway} --role connect --key owner.key"
        ))
        .await;
    site.add(&format!("--public --permit {}", permit.trim()))
        .await;

    let piece = opus_fetch::Digest::of(b"one");
    assert_has(&site.get(&format!("/.opus/piece/{piece}")).await, " 404 ");
    site.ends_with(&format!(
        "--socket a/s app revoke site --node {gateway} --key owner.key"
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn hashed_files_outlast_one_update_and_pages_none() {
    let site = MirroredSite::new().await;
    let files = ["app-1f3c9b2e.js", "old.html"].map(|name| format!("www/{name}"));
    for file in &files {
        site.bench.replace(file, file);
    }
    site.bench.text(&format!("{DEPLOY} --spa")).await;
    site.add("").await;
    site.bench.text(&format!("{DEPLOY} --no-spa")).await;

    for file in &files {
        fs::remove_file(site.bench.path(file)).unwrap();
    }
    site.update("two").await;
    assert_has(&site.get("/app-1f3c9b2e.js").await, "immutable");
    assert_has(&site.get("/old.html").await, " 404 ");
    site.update("three").await;
    assert_has(&site.get("/app-1f3c9b2e.js").await, " 404 ");
    site.bench
        .fails(&DEPLOY.replace("owner", "onwer"), 0, "check --key")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_rules_leave_the_live_site_and_its_rules() {
    let site = MirroredSite::new().await;
    site.bench
        .replace("www/_redirects", "\u{feff}/old/*\t/new/:splat\r\n");
    site.bench
        .replace("www/_headers", "/*\r\n\tX-Frame-Options: DENY\r\n");
    site.bench.text(DEPLOY).await;
    site.add("").await;

    site.bench
        .replace("www/_redirects", "\n/api/* https://a.test/:splat 200");
    site.bench.fails(DEPLOY, 1, "line 2").await;
    assert_has(
        &site.get("/old/a%0d%0ab").await,
        "Location: /new/a%0D%0Ab\r",
    );
    assert_has(&site.get("/").await, "X-Frame-Options: DENY");
    assert_has(&site.get("/_headers").await, " 404 ");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn gateway_without_room_serves_from_the_holders_and_reports_it() {
    let site = MirroredSite::new().await;
    site.bench.text("--socket g/s limit --disk 1MiB").await;
    site.bench.text(DEPLOY).await;
    site.add("").await;
    site.assert_film().await;
    site.update("two").await;
    until("the warning", async || {
        site.bench
            .text("--socket g/s gateway")
            .await
            .contains("does not fit")
    })
    .await;
}

/// `--nocapture` shows the figures.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: writes 10 GB"]
async fn large_site_deploys_in_linear_time_and_bounded_memory() {
    let mut times = Vec::new();
    for files in [12_500_u32, 50_000] {
        let site = MirroredSite::new().await;
        for node in ["a", "b", "g"] {
            site.bench
                .text(&format!("--socket {node}/s limit --disk 8GiB"))
                .await;
        }
        let mut content = noise(40_000);
        for file in 0..files {
            content[..4].copy_from_slice(&file.to_le_bytes());
            fs::write(site.bench.path(&format!("www/{file}")), &content).unwrap();
        }

        let begun = Instant::now();
        assert!(site.bench.command(DEPLOY).status().await.unwrap().success());
        times.push(begun.elapsed());
        site.add("").await;
        for part in 1..=10 {
            until("a tenth of the copy", async || {
                bytes_below(&site.bench.path("g/d/content")) > u64::from(files) * 4_000 * part
            })
            .await;
        }

        let peaks = site.nodes.each_ref().map(peak_mib);
        println!(
            "{files} files: {times:?}, mirrored after {:?}, {peaks:?} MiB",
            begun.elapsed()
        );
        assert!(peaks.iter().all(|&mib| mib <= 200));
    }
    assert!(times[1] < times[0] * 5, "{times:?}");
}

fn peak_mib(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let (_, rest) = status.split_once("VmHWM:").unwrap();
    rest.split_whitespace()
        .next()
        .unwrap()
        .parse::<u64>()
        .unwrap()
        >> 10
}
