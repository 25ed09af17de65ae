//! Viewers per core, of a relay and of nginx with the same files in memory.
//!
//! ```text
//! cargo build --release --bin opus-node
//! cargo test --release -p opus-live --test event speed -- --ignored --nocapture
//! ```
//!
//! The server runs on the first core and wrk on the second. Each viewer loads one playlist and one
//! segment of 275 kB every 2 s, which is 1.1 Mbit/s.

use std::{fmt::Write, fs, net::TcpListener, path::Path};

use crate::{
    bench::{Process, until},
    http::{get, offers},
    machine::Network,
};

const SEGMENT_BYTES: usize = 1_463 * 188;
const SEGMENT_S: f64 = 2.0;
const RUN_S: f64 = 5.0;
const ROUNDS: usize = 3;

/// Viewers that a server can keep supplied.
#[derive(Clone, Copy, Default)]
struct Capacity {
    /// From the requests that wrk completed. wrk itself may be the limit.
    measured: f64,
    /// The same, scaled to a fully used core.
    per_core: f64,
}

#[tokio::test]
#[ignore = "long: a benchmark for two idle cores; needs nginx, wrk"]
async fn relay_serves_four_fifths_of_the_viewers_of_nginx() {
    let network = Network::new();
    write_encoder(&network, 3);
    let (studio, volunteer) = (network.machine("a").await, network.machine("b").await);
    let source = studio.source("hi.m3u8").await;
    let line = format!("relay {} --up 1000Gbit/s --listen 127.0.0.1:0", source.app);
    let mut relay = volunteer.live(&line);
    let url = relay.prints("").await;
    let segment = offers(&url, 1).await.pop().unwrap().url;
    let paths = [format!("{url}/hi.m3u8"), segment].map(|it| it.replace(&url, "/hall1"));

    let root = tempfile::tempdir_in("/dev/shm").unwrap();
    fs::create_dir_all(root.path().join("hall1/hi")).unwrap();
    for path in &paths {
        let body = get(&url.replace("/hall1", path)).await.unwrap();
        fs::write(root.path().join(&path[1..]), body).unwrap();
    }
    let (nginx, nginx_url) = start_nginx(&network, root.path()).await;
    let script = format!(
        "local paths, n = {{{:?}, {:?}}}, 0\n\
         function init() for i = 1, 2 do paths[i] = wrk.format(nil, paths[i]) end end\n\
         function request() n = n + 1; return paths[n % 2 + 1] end\n",
        paths[0], paths[1]
    );
    fs::write(network.path("viewer.lua"), script).unwrap();

    let mut best = [Capacity::default(); 2];
    for _ in 0..ROUNDS {
        for (best, (server, url)) in best.iter_mut().zip([(&relay, &url), (&nginx, &nginx_url)]) {
            let Capacity { measured, per_core } = measure(&network, server, url).await;
            best.measured = best.measured.max(measured);
            best.per_core = best.per_core.max(per_core);
        }
    }
    let [relay, nginx] = best;
    let report = |name, relay: f64, nginx: f64| {
        let ratio = relay / nginx;
        println!("{name}: relay {relay:.0}, nginx {nginx:.0}, ratio {ratio:.2}");
        ratio
    };
    let measured = report("viewers", relay.measured, nginx.measured);
    let per_core = report("viewers per busy core", relay.per_core, nginx.per_core);
    assert!(measured >= 0.8 && per_core >= 0.8);
}

/// Writes a live playlist that stays as it is.
fn write_encoder(network: &Network, segments: u8) {
    let mut playlist = "#EXTM3U\n#EXT-X-TARGETDURATION:2\n".to_owned();
    for number in 0..segments {
        let packet = [&[0x47, 0x1f, 0xff, 0x10][..], &[number; 184]].concat();
        let name = format!("{number}.ts");
        fs::write(network.path(&name), packet.repeat(SEGMENT_BYTES / 188)).unwrap();
        writeln!(playlist, "#EXTINF:{SEGMENT_S},\n{name}").unwrap();
    }
    fs::write(network.path("hi.m3u8"), playlist).unwrap();
}

async fn start_nginx(network: &Network, root: &Path) -> (Process, String) {
    let address = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary
        .map(|it| format!("{it}_temp_path nginx;"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
             {temporary} access_log off; sendfile on; tcp_nopush on; open_file_cache max=16;
             keepalive_requests 1000000; add_header Access-Control-Allow-Origin *;
             server {{ listen {address}; root {}; }}
         }}",
        root.display()
    );
    fs::write(network.path("nginx.conf"), config).unwrap();
    let mut command = network.command("nginx".as_ref(), "-e stderr -c nginx.conf -p");
    let mut nginx = network.spawn("nginx", command.arg(network.path("")));
    let url = format!("http://{address}/hall1");
    until("nginx answers", async || {
        nginx.assert_running();
        get(&format!("{url}/hi.m3u8")).await.is_some()
    })
    .await;
    (nginx, url)
}

async fn measure(network: &Network, server: &Process, url: &str) -> Capacity {
    let taskset = async |line: String| network.start(&format!("taskset {line}")).succeeds().await;
    taskset(format!("-a -p -c 0 {}", server.pid())).await;
    let before = processor_s(server);
    let report = taskset(format!("-c 1 wrk -t1 -c64 -d{RUN_S}s -s viewer.lua {url}")).await;
    let busy_s = processor_s(server) - before;
    assert!(
        !report.contains("Non-2xx") && !report.contains("Socket errors"),
        "{report}"
    );
    let line = report
        .lines()
        .find(|it| it.contains("requests in"))
        .unwrap();
    let requests: f64 = line.split_whitespace().next().unwrap().parse().unwrap();
    let watched_s = requests / 2.0 * SEGMENT_S;
    Capacity {
        measured: watched_s / RUN_S,
        per_core: watched_s / busy_s,
    }
}

/// User and system time of a process, which Linux counts in hundredths of a second.
fn processor_s(process: &Process) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", process.pid())).unwrap();
    let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
    let ticks = fields.skip(11).take(2).map(|it| it.parse::<f64>().unwrap());
    ticks.sum::<f64>() / 100.0
}
