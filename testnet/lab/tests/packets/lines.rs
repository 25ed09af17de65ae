//! Streams on lines that are slow, shrink, lose packets or are shared.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use opus_lab::Town;
use opus_net::{LineShape, TcpUpload};
use tokio::time::{Instant, sleep};

use crate::{
    replay::{on_seeds, replay},
    stream::{Stream, public, start},
};

#[test]
#[ignore = "slow"]
fn equal_seeds_give_equal_traffic() {
    let results = replay(&[1, 1, 4], async |seed| {
        let (mut stream, relay) = relayed(seed, 4).await?;
        let wires = stream.lab.wires().clone();
        wires.set_line(relay, LineShape::kbit_per_s(2_000).losing(0.01));
        wires.set_rivals(relay, 2);
        stream.send(5).await?;

        let packets = wires.carried().writes;
        Ok(format!("{packets} packets; {}", stream.describe().await?))
    });

    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(results[0], results[1]);
    assert_ne!(results[0], results[2]);
}

#[test]
#[ignore = "slow"]
fn members_leave_a_parent_whose_line_shrinks() {
    on_seeds(async |seed| weak_parent(seed, 0).await);
}

#[test]
#[ignore = "slow"]
fn members_leave_a_weak_parent_on_busy_machines() {
    on_seeds(async |seed| weak_parent(seed, 3).await);
}

#[test]
#[ignore = "slow"]
fn source_measures_its_line_and_feeds_one_child() {
    on_seeds(async |seed| {
        let lab = start(public(5), seed).await?;
        lab.wires().set_line(0, LineShape::kbit_per_s(3_000));
        let mut stream = Stream::open(lab).await?;

        let is_relieved = async |stream: &Stream| {
            Ok(stream.children(0).await?.len() == 1 && stream.has_measured(0, 3_000).await?)
        };
        let seconds = stream
            .send_until("the measurement", 15, is_relieved)
            .await?;
        stream.send(3).await?;
        let percent = stream.worst_sink().await;

        stream.ensure_delivery(30).await?;
        Ok(format!("{seconds} s, {percent:.0} % until then"))
    });
}

#[test]
#[ignore = "slow"]
fn both_ends_report_a_line_too_slow_for_the_stream() {
    on_seeds(async |seed| {
        let lab = start(public(2), seed).await?;
        lab.wires().set_line(0, LineShape::kbit_per_s(1_000));
        lab.wires().set_rivals(1, 3);
        let mut stream = Stream::open(lab).await?;

        let is_reported = async |stream: &Stream| {
            Ok(stream.fails(0, "delivery").await? && stream.fails(1, "delivery").await?)
        };
        let seconds = stream.send_until("the report", 30, is_reported).await?;

        ensure!(!stream.fails(0, "uplink").await?, "the source has no limit");
        Ok(format!("{seconds} s"))
    });
}

#[test]
#[ignore = "slow"]
fn busy_processor_is_no_full_line() {
    on_seeds(async |seed| {
        let (mut stream, relay) = relayed(seed, 5).await?;
        stream.lab.wires().set_rivals(relay, 6);
        stream.ensure_delivery(30).await?;

        let uplink = stream.uplink(relay).await?;
        ensure!(uplink.state != "measured", "{}", stream.describe().await?);
        stream.describe().await
    });
}

#[test]
#[ignore = "slow"]
fn random_loss_is_no_full_line() {
    on_seeds(async |seed| {
        let (mut stream, relay) = relayed(seed, 5).await?;
        let line = LineShape::kbit_per_s(20_000).losing(0.01);
        stream.lab.wires().set_line(relay, line);
        stream.send(30).await?;

        let uplink = stream.uplink(relay).await?;
        let is_right = uplink.state != "measured" || stream.has_measured(relay, 20_000).await?;
        ensure!(is_right, "{}", stream.describe().await?);
        Ok(format!("{:.1} %", stream.worst_sink().await))
    });
}

#[test]
#[ignore = "slow"]
fn forwarding_yields_to_the_upload_of_the_owner() {
    on_seeds(async |seed| {
        let (mut stream, relay) = relayed(seed, 5).await?;
        let wires = stream.lab.wires().clone();
        wires.set_line(relay, LineShape::kbit_per_s(8_000));
        stream.send(5).await?;

        let mut upload = TcpUpload::new(Duration::from_millis(40));
        let uploading = wires.upload(relay, &mut upload, Duration::from_secs(20));
        let (bytes_per_s, sent) = tokio::join!(uploading, stream.send(20));
        sent?;
        let (share, percent) = (bytes_per_s / 1e4, stream.worst_sink().await);
        ensure!(share >= 70.0, "the owner gets {share:.0} % of the line");

        stream.ensure_delivery(20).await?;
        Ok(format!(
            "the owner gets {share:.0} %, a sink {percent:.0} %"
        ))
    });
}

#[test]
#[ignore = "slow"]
fn source_with_unknown_line_feeds_all_sinks() {
    on_seeds(async |seed| {
        let lab = start(public(9), seed).await?;
        lab.wires().set_line(0, LineShape::kbit_per_s(50_000));
        for sink in 1..9 {
            lab.limit_upload(sink, 500);
        }
        let mut stream = Stream::open(lab).await?;
        stream.send(10).await?;
        let percent = stream.worst_sink().await;

        stream.ensure_delivery(20).await?;
        Ok(format!("{percent:.0} % at first"))
    });
}

#[test]
#[ignore = "slow"]
fn only_relay_serves_again_after_its_line_recovers() {
    on_seeds(async |seed| {
        let lab = start(public(5), seed).await?;
        for (node, kbit_per_s) in [3_000, 100_000, 500, 500, 500].into_iter().enumerate() {
            lab.limit_upload(node, kbit_per_s);
        }
        let mut stream = Stream::open(lab).await?;
        stream.send(8).await?;
        stream.ensure_delivery(5).await?;

        stream.lab.wires().set_line(1, LineShape::kbit_per_s(1_000));
        stream.send(20).await?;
        stream
            .lab
            .wires()
            .set_line(1, LineShape::kbit_per_s(20_000));

        let has_recovered = async |stream: &Stream| {
            Ok(stream.children(1).await?.len() == 3 && !stream.has_measured(1, 1_000).await?)
        };
        let seconds = stream.send_until("the recovery", 60, has_recovered).await?;
        stream.send(3).await?;
        stream.ensure_delivery(10).await?;
        Ok(format!("{seconds} s"))
    });
}

#[test]
#[ignore = "slow"]
fn stream_reaches_homes_on_lossy_lines() {
    on_seeds(async |seed| {
        let town = Town {
            servers: 1,
            homes: 4,
        };
        let lab = start(town, seed).await?;
        for node in 0..town.nodes() {
            let line = LineShape::kbit_per_s(20_000).losing(0.01);
            lab.wires().set_line(node, line);
        }
        let mut stream = Stream::open(lab).await?;
        stream.send(10).await?;

        stream.ensure_delivery(15).await?;
        stream.describe().await
    });
}

#[test]
#[ignore = "slow"]
fn restarted_server_resets_the_connection_of_a_home() {
    on_seeds(async |seed| {
        let town = Town {
            servers: 1,
            homes: 1,
        };
        let mut lab = start(town, seed).await?;
        sleep(Duration::from_secs(30)).await;
        lab.kill(0).await;
        lab.restart(0)?;

        let (began, server) = (Instant::now(), lab.handle(0).unwrap());
        while server.ask(|core| core.peer_count()).await? == 0 {
            ensure!(began.elapsed().as_secs() < 4, "the home stays away");
            sleep(Duration::from_millis(10)).await;
        }
        Ok(format!("{:?}", began.elapsed()))
    });
}

/// The case `weak-parent` of the namespaces, with `rivals` busy programs beside each node.
async fn weak_parent(seed: u64, rivals: u32) -> Result<String> {
    let (mut stream, weak) = relayed(seed, 5).await?;
    for node in 0..5 {
        stream.lab.wires().set_rivals(node, rivals);
    }
    stream.send(3).await?;
    stream.worst_sink().await;

    stream
        .lab
        .wires()
        .set_line(weak, LineShape::kbit_per_s(1_000));
    let is_left = async |stream: &Stream| {
        Ok(stream.children(weak).await?.is_empty() && stream.fails(weak, "uplink").await?)
    };
    let seconds = stream.send_until("leaving the parent", 15, is_left).await?;
    stream.send(3).await?;
    let percent = stream.worst_sink().await;

    stream.ensure_delivery(30).await?;
    Ok(format!("{seconds} s, {percent:.0} % until then"))
}

/// A stream whose source may feed one child. Returns that child too, which feeds the others.
async fn relayed(seed: u64, nodes: usize) -> Result<(Stream, usize)> {
    let lab = start(public(nodes), seed).await?;
    lab.limit_upload(0, 3_000);
    for node in 1..nodes {
        lab.limit_upload(node, 1_000_000);
    }
    let mut stream = Stream::open(lab).await?;
    stream.send(8).await?;

    let relay = stream.children(0).await?.pop();
    Ok((stream, relay.context("the source has no child")?))
}
