//! A status for the tests of its renderings.

use opus_config::preflight;
use opus_ipc::message::{AppTraffic, Check, NodeLimits, Resources, Status, Traffic, Verdict};

/// 26 December 2026, 00:00 UTC.
pub const NOW_S: u64 = 1_798_243_200;

/// A healthy home node that carries for one application.
pub fn status() -> Status {
    Status {
        peer_id: "12D3".to_owned(),
        listen: vec!["/ip4/192.0.2.1/tcp/1/p2p/12D3".to_owned()],
        peers: 5,
        verdict: Verdict::Ok,
        cause: None,
        fix: None,
        version: "0.1.0".to_owned(),
        network: "main".to_owned(),
        profile: "home".to_owned(),
        socket: "/run/opus/main.sock".to_owned(),
        pid: 7,
        uptime_ms: 1_500,
        reach: "yes".to_owned(),
        draining: false,
        nodes: None,
        peers_relayed: Some(2),
        membership: None,
        uplink: Some(opus_ipc::message::UplinkStatus {
            bits_per_s: 18_400_000,
            state: "measured".to_owned(),
            age_s: 90,
        }),
        limited_by: None,
        carry: Some("all".to_owned()),
        page: Some("http://127.0.0.1:4880/".to_owned()),
        traffic: Some(Traffic {
            sent: 5 << 30,
            received: 2 << 30,
            carried: 3 << 30,
            up: 3_100_000,
            down: 1_200_000,
            month: 125 << 30,
        }),
        limits: Some(NodeLimits {
            up: Some(10_000_000),
            down: Some(50_000_000),
            month: Some(500 << 30),
            memory: Some(512 << 20),
            disk: None,
        }),
        resources: Some(Resources {
            memory: 40 << 20,
            disk: 3 << 20,
            started_s: NOW_S - 2,
            month_ends_s: NOW_S + 6 * 86_400,
            month_runs_out_s: None,
            local_exempt: vec!["down".to_owned(), "month".to_owned()],
        }),
        apps: Some(vec![app("news.yqzr2w3kabcd", "plan", 3 << 30)]),
        checks: Some(vec![check("ports", None)]),
    }
}

/// An application with three receivers.
pub fn app(name: &str, why: &str, carried: u64) -> AppTraffic {
    AppTraffic {
        app: name.to_owned(),
        why: why.to_owned(),
        own: 0,
        carried,
        to: 3,
        dropped: 0,
    }
}

/// A check that fails if there is a `problem`, which is both its cause and its fix.
pub fn check(name: &str, problem: Option<&str>) -> Check {
    let fix = problem.unwrap_or_default();
    preflight::check(name, problem.map(str::to_owned), fix)
}
