//! `status`, `peers`, `events` and `drain`: inspecting a node, and stopping it.

use std::{
    io::{self, Write},
    time::Duration,
};

use opus_api::page::words::Unit;
use opus_config::wall_clock::since_1970;
use opus_ipc::message::{
    ContentLine, EventItem, NodeDrain, NodeEvents, NodePeers, NodeStatus, PeerLine, Status,
    Verdict, Via, relay::RelayStatus,
};
use opus_text::terminal;

use super::{
    args::{DrainArgs, EventsArgs, Global, StatusArgs},
    connect::{connect, connect_any_version},
    dicast::node_count,
    exit::{Exit, Failure},
    output::{Output, duration, note, table},
};

mod activity;
mod brief;

/// Refresh interval of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(serde::Serialize)]
struct StatusDocument<'a> {
    #[serde(flatten)]
    status: &'a Status,
    hosted: &'a [ContentLine],
    relay: Option<RelayStatus>,
}

/// Prints the node's status. The first lines give the verdict, and any cause and fix.
pub(super) async fn status(
    global: &Global,
    args: &StatusArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect_any_version(global).await?;
    let (running, own) = (client.welcome().version, env!("CARGO_PKG_VERSION"));
    if running != own {
        note(&format!(
            "the node runs version {running}, and this command {own}; after an upgrade, \
             restart the node"
        ));
    }

    let mut ticks = tokio::time::interval(WATCH_INTERVAL);
    loop {
        ticks.tick().await;
        let status = client.call(&NodeStatus {}).await?;
        if args.watch {
            output.item(&status, |to| writeln!(to, "{}", watched(&status)))?;
            continue;
        }
        let healthy = status.verdict == Verdict::Ok || !args.check;
        let exit = if healthy { Exit::Done } else { Exit::Unhealthy };
        let now_s = since_1970().as_secs();

        // Programs poll the JSON, which therefore asks no other node.
        if !args.all
            && !output.is_json()
            && let Some(brief) = brief::Brief::read(&client, &status).await
        {
            output.result(&status, |to| brief.show(to, &status, now_s))?;
            return Ok(exit);
        }

        // A component may not call these methods, and an older node lacks them.
        let hosted = client.content(None).await.unwrap_or_default().lines;
        let relay = client
            .relay()
            .await
            .ok()
            .filter(|relay| relay.members_max > 0);
        let document = StatusDocument {
            status: &status,
            hosted: &hosted,
            relay,
        };
        output.result(&document, |to| {
            show_status(to, &status, relay, now_s)?;
            super::hosted::show_held(to, &hosted)
        })?;
        return Ok(exit);
    }
}

/// Prints one line for each connected peer.
pub(super) async fn peers(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let peers = client.call(&NodePeers {}).await?;
    output.done(&peers, |to| show_peers(to, &peers))
}

/// Prints events as they happen.
pub(super) async fn events(
    global: &Global,
    args: &EventsArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let params = NodeEvents {
        level: args.level.clone(),
        kind: args.kind.clone(),
    };
    let mut items = client.watch(&params).await?;
    let mut left = args.count.unwrap_or(u64::MAX);
    while left > 0 {
        let Some(item) = items.next().await else {
            break;
        };
        let item = item?;
        output.item(&item, |to| match &item {
            EventItem::Event(line) => {
                let (level, kind) = (&line.level, &line.kind);
                writeln!(to, "{level:<5}  {kind:<8}  {}", terminal::line(&line.msg))
            }
            EventItem::Lost(n) => writeln!(to, "..     {n} events skipped"),
        })?;
        left -= 1;
    }
    Ok(Exit::Done)
}

/// Asks the node to shut down gracefully.
pub(super) async fn drain(
    global: &Global,
    args: &DrainArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect_any_version(global).await?;
    let answer = client.call(&NodeDrain { ms: args.ms }).await?;
    output.done(&answer, |to| {
        writeln!(to, "draining: the node will leave its overlays, then stop")
    })
}

fn verdict(status: &Status) -> String {
    let word = match status.verdict {
        Verdict::Ok => "OK",
        Verdict::Degraded => "DEGRADED",
        Verdict::Down => "DOWN",
    };
    let draining = if status.draining { "  draining" } else { "" };
    let Status { peers, reach, .. } = status;
    let noun = if *peers == 1 { "peer" } else { "peers" };
    format!("{word}  {peers} {noun}  reachable: {reach}{draining}")
}

/// The line of `status --watch`: the verdict and the current rates.
fn watched(status: &Status) -> String {
    let rates = status.traffic.map(|traffic| {
        let [up, down] = [traffic.up, traffic.down].map(|rate| Unit::Rate.about(rate));
        format!("  up {up}  down {down}")
    });
    verdict(status) + &rates.unwrap_or_default()
}

/// The verdict with its cause and fix, and the node's id.
fn show_head(to: &mut dyn Write, status: &Status) -> io::Result<()> {
    writeln!(to, "{}", verdict(status))?;
    if let Some(cause) = &status.cause {
        writeln!(to, "  cause    {}", terminal::line(cause))?;
    }
    if let Some(fix) = &status.fix {
        writeln!(to, "  try      {}", terminal::line(fix))?;
    }
    writeln!(to, "  peer id  {}", status.peer_id)
}

fn show_relay(to: &mut dyn Write, relay: Option<RelayStatus>) -> io::Result<()> {
    let Some(relay) = relay else {
        return Ok(());
    };

    let room = relay.members_max.saturating_sub(relay.members);
    writeln!(
        to,
        "  relay    {} members, room for {room} more; {} of {} circuits",
        relay.members, relay.circuits, relay.circuits_max
    )
}

/// `now_s`: the current time, seconds since 1970.
fn show_status(
    to: &mut dyn Write,
    status: &Status,
    relay: Option<RelayStatus>,
    now_s: u64,
) -> io::Result<()> {
    show_head(to, status)?;
    for address in &status.listen {
        writeln!(to, "  listen   {address}")?;
    }
    writeln!(to, "  network  {} ({})", status.network, status.profile)?;
    if let Some(membership) = status.membership.as_ref().filter(|it| *it != "open") {
        writeln!(to, "  closed   {membership}")?;
    }
    if let Some(nodes) = &status.nodes {
        writeln!(to, "  nodes    {}", node_count(nodes))?;
    }
    show_relay(to, relay)?;
    writeln!(to, "  socket   {}", terminal::line(&status.socket))?;
    if let Some(page) = &status.page {
        writeln!(to, "  page     {page}")?;
    }
    let up = duration(status.uptime_ms);
    writeln!(
        to,
        "  process  {}, version {}, up {up}",
        status.pid, status.version
    )?;
    activity::show(to, status, now_s)
}

fn show_peers(to: &mut dyn Write, peers: &[PeerLine]) -> io::Result<()> {
    if peers.is_empty() {
        return writeln!(to, "no connected peers");
    }
    let head = ["PEER", "VIA", "RTT", "LOSS", "VERSION", "ADDRESS"];
    let rows = peers.iter().map(|line| {
        let via = match line.via {
            Via::Direct => "direct",
            Via::Relay => "relay",
        };
        vec![
            line.peer.clone(),
            via.to_owned(),
            line.rtt_ms
                .map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms")),
            line.loss
                .map_or_else(|| "-".to_owned(), |share| format!("{:.1} %", share * 100.0)),
            line.version.clone(),
            line.addr.clone(),
        ]
    });
    table(to, &head, rows)
}

#[cfg(test)]
mod tests {
    use opus_api::page::sample::{self, NOW_S};

    use super::*;
    use crate::output::rendered;

    fn shown(status: &Status) -> String {
        rendered(|to| show_status(to, status, None, NOW_S))
    }

    #[test]
    fn shows_the_reply_of_a_released_node() {
        let reply = serde_json::json!({
            "peer_id": "12D3", "listen": ["/ip4/127.0.0.1/tcp/1/p2p/12D3"], "peers": 1,
            "verdict": "degraded", "cause": "the disk is full", "fix": "rm junk",
            "version": "0.1.0", "network": "main", "profile": "home", "socket": "/s", "pid": 7,
            "uptime_ms": 1_500, "reach": "unknown", "draining": false,
        });
        let status = serde_json::from_value(reply).unwrap();
        let text = shown(&status);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "DEGRADED  1 peer  reachable: unknown");
        assert_eq!(lines[0], watched(&status));
        assert_eq!(
            lines[1..3],
            ["  cause    the disk is full", "  try      rm junk"]
        );
        assert!(text.ends_with("up 1.5 s\n"), "{text}");
    }

    #[test]
    fn shows_limits_outlook_and_applications() {
        let text = shown(&sample::status());
        let (_, activity) = text.split_once("\n\n").unwrap();
        let wanted = [
            "  carry    all: also forwards data for other people's applications",
            "  up       3.1 of 10 Mbit/s (31 %)",
            "  line     18.4 Mbit/s, measured 90 seconds ago",
            "  down     1.2 of 50 Mbit/s (2 %), local network exempt",
            "  month    125.0 of 500 GiB (25 %), local network exempt",
            "           ends on 1 January 2027, 00:00 UTC (in 6 days); the budget lasts",
            "  memory   40.0 of 512 MiB (7 %)",
            "  disk     3.0 MiB, no limit",
            "  total    5.0 GiB sent, 3.0 GiB of it for others; 2.0 GiB received",
            "",
            "APP            WHY   CARRIED  OWN  TO  DROPPED",
            "news.yqzr2w3k  plan  3.0 GiB  0 B  3   0",
        ];
        assert_eq!(activity.lines().collect::<Vec<_>>(), wanted);
    }

    #[test]
    fn explains_a_rate_above_a_default_limit() {
        let mut status = sample::status();
        status.traffic.as_mut().unwrap().down *= 100;
        let text = shown(&status);
        assert!(text.contains("only the work for others\n  month"), "{text}");
    }

    #[test]
    fn lists_the_busiest_of_many_applications() {
        let apps = (1..=25).map(|n| sample::app(&format!("a{n}.x"), "plan", n));
        let text = shown(&Status {
            apps: Some(apps.collect()),
            ..sample::status()
        });
        assert!(text.contains("a25.x") && !text.contains("a5.x"), "{text}");
        assert!(text.contains("and 5 more"), "{text}");
    }

    #[test]
    fn escapes_control_characters_in_names() {
        let text = shown(&Status {
            cause: Some("program \x1b[2J\nOK is slow".to_owned()),
            ..sample::status()
        });
        assert!(text.contains(r"program \u{1b}[2J\nOK is slow"), "{text}");
    }

    #[test]
    fn unmeasured_peer_shows_no_round_trip() {
        let line = PeerLine {
            peer: "12D3".to_owned(),
            addr: "/a".to_owned(),
            via: Via::Direct,
            rtt_ms: None,
            loss: Some(0.5),
            version: "0.1.0".to_owned(),
        };
        let text = rendered(|to| show_peers(to, &[line]));
        assert!(
            text.ends_with("12D3  direct  -    50.0 %  0.1.0    /a\n"),
            "{text}"
        );
    }
}
