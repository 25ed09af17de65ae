//! Opus, SRT and TCP on equal lossy lines. All run at once, so a busy machine slows them alike.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::{is_installed, poll_for, scaled};
use opus_ipc::message::NodeDoctor;
use tokio::time::{Instant, sleep};

use crate::{
    Bed, Fault, Home, Line, Nat, Start, bed::ask, bridge::StreamEnds, run::Missing, sandbox,
    sharing::FORWARD_PORT, traffic::ENDLESS,
};

const LINE: Line = Line {
    delay: Duration::from_millis(50),
    ..Line::V4
};
const LINE_KBIT_PER_S: u32 = 20_000;

const FAULTS: [Fault; 2] = [Fault::Bursts(2), Fault::Loss(5)];

const SETTLING: Duration = Duration::from_secs(4);
const MEASURED: Duration = Duration::from_secs(8);

const DEADLINE: Duration = Duration::from_millis(400);

/// SRT delivers at the very end of its budget.
const GRACE: Duration = Duration::from_millis(30);

const SRT: &str = "srt-live-transmit";

const OPUS_ENDS: StreamEnds<'_> = StreamEnds {
    from: "a1",
    to: "b1",
    port: 9_100,
};

/// Returns the longest median delay.
pub(super) async fn stream(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    if !is_installed(SRT) {
        return Err(missing("srt-tools is not installed"));
    }

    start(bed).await?;
    add_sender(bed, "srt")?;
    let srt_ends = StreamEnds {
        from: "srt",
        to: "p1",
        port: 9_100,
    };
    start_srt(bed, srt_ends)?;
    bed.bridge(OPUS_ENDS, DEADLINE).await?;
    let opus = bed.datagram_stream(OPUS_ENDS, 6).await?;
    let srt = bed.datagram_stream(srt_ends, 6).await?;
    sleep(SETTLING).await;

    let mut slowest = Duration::ZERO;
    for fault in FAULTS {
        set_fault(bed, &["a", "srt"], fault)?;
        sleep(SETTLING).await;

        let (opus_before, srt_before) = (bed.sent_by("a1")?, bed.sent_by("srt")?);
        let (ours, theirs) = tokio::join!(
            opus.watch(MEASURED, DEADLINE + GRACE),
            srt.watch(MEASURED, DEADLINE + GRACE)
        );
        let bytes =
            (bed.sent_by("a1")? - opus_before) as f64 / (bed.sent_by("srt")? - srt_before) as f64;

        bed.note(format!(
            "{fault:?}: {:.2} % after {:.0?} (SRT {:.2} % after {:.0?}) \
             with {bytes:.2} times its bytes",
            ours.percent, ours.median, theirs.percent, theirs.median
        ));
        ensure!(
            ours.percent >= theirs.percent - 0.5,
            "less complete than SRT"
        );
        ensure!(ours.median < theirs.median, "slower than SRT");
        ensure!(bytes <= 1.15, "too many bytes");
        slowest = slowest.max(ours.median);
    }

    ensure_true_estimate(bed).await?;
    Ok(slowest)
}

/// Returns the time of one measurement.
pub(super) async fn download(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    start(bed).await?;
    for host in ["bbr", "cubic"] {
        add_sender(bed, host)?;
        bed.echo_server(host)?;
    }
    bed.net
        .use_bbr("bbr")
        .map_err(|_| missing("the kernel lacks BBR"))?;

    bed.share_echo().await?;
    bed.forward_via("b1", "direct").await?;
    let mut opus = bed.download("b1", FORWARD_PORT, ENDLESS).await?;
    let mut bbr = bed.plain_download("p1", "bbr").await?;
    let mut cubic = bed.plain_download("p1", "cubic").await?;
    let mut rates =
        async |period| tokio::try_join!(opus.rate(period), bbr.rate(period), cubic.rate(period));

    for fault in FAULTS {
        set_fault(bed, &["a", "bbr", "cubic"], fault)?;
        rates(SETTLING).await?;

        let [opus, bbr, cubic] =
            <[f64; 3]>::from(rates(MEASURED).await?).map(|bytes| bytes / 125e3);
        bed.note(format!(
            "{fault:?}: {opus:.1} Mbit/s (BBR {bbr:.1} and CUBIC {cubic:.1})"
        ));
        ensure!(cubic < 0.5 * bbr, "the loss is too kind to TCP");
        ensure!(opus >= 0.8 * bbr, "slower than TCP with BBR");
    }

    ensure_true_estimate(bed).await?;
    Ok(MEASURED)
}

/// The source's own line is lossy, and there is no time for repairs. Returns the time until both
/// ends name the cause.
pub(super) async fn named(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    start(bed).await?;
    bed.bridge(OPUS_ENDS, 2 * LINE.delay).await?;
    bed.datagram_stream(OPUS_ENDS, 1).await?;
    sleep(SETTLING).await;

    bed.net.fault("a", Fault::Loss(20))?;
    let begun = Instant::now();
    for host in ["b1", "a1"] {
        let cause = poll_for(scaled(limit), async || {
            let checks = ask(host, &NodeDoctor {}).await.ok()?;
            checks
                .into_iter()
                .find(|check| check.name == "delivery")?
                .cause
        });

        let cause = cause
            .await
            .with_context(|| format!("{host}: the check delivery passes"))?;
        ensure!(cause.contains("is lossy"), "{host}: {cause}");
    }

    Ok(begun.elapsed())
}

/// A server, a distant home `a` with a slow line, and a home `b`.
async fn start(bed: &mut Bed) -> anyhow::Result<()> {
    sandbox::mount_proc()?;
    let homes = [
        Home {
            line: LINE,
            ..Home::new("a", Nat::SamePort, 1)
        },
        Home::new("b", Nat::SamePort, 1),
    ];
    bed.build(1, Line::V4, &homes)?;
    bed.net.set_upload("a", Some(LINE_KBIT_PER_S))?;

    for host in ["p1", "a1", "b1"] {
        bed.start(host, Start::default()).await?;
    }
    bed.ready().await
}

fn add_sender(bed: &mut Bed, host: &str) -> anyhow::Result<()> {
    bed.net.public(host, LINE)?;
    bed.net.set_upload(host, Some(LINE_KBIT_PER_S))
}

fn start_srt(bed: &Bed, ends: StreamEnds<'_>) -> anyhow::Result<()> {
    let options = "4900?latency=340&passphrase=0123456789";
    let local = format!("udp://127.0.0.1:{}?rcvbuf=4000000", ends.port);
    let listener = format!("srt://:{options}");
    let remote = format!("srt://{}:{options}", bed.net.address(ends.to, true)?);

    for (host, input, output) in [(ends.to, &listener, &local), (ends.from, &local, &remote)] {
        bed.program(host, Path::new(SRT))?
            .args(["-q", input, output])
            .stderr(Stdio::null())
            .kill_on_drop(false)
            .spawn()?;
    }

    Ok(())
}

fn set_fault(bed: &Bed, sites: &[&str], fault: Fault) -> anyhow::Result<()> {
    sites.iter().try_for_each(|site| {
        bed.net.heal(site)?;
        bed.net.fault(site, fault)
    })
}

async fn ensure_true_estimate(bed: &mut Bed) -> anyhow::Result<()> {
    let uplink = bed
        .status("a1")
        .await
        .and_then(|status| status.uplink)
        .context("the status has no uplink")?;
    let is_low = uplink.bits_per_s < 700 * u64::from(LINE_KBIT_PER_S);

    ensure!(
        !is_low || uplink.state != "measured",
        "loss passes for a full line: {uplink:?}"
    );
    Ok(())
}

fn missing(what: &str) -> anyhow::Error {
    Missing {
        what: what.to_owned(),
        required: "OPUS_REQUIRE_TOOLS",
    }
    .into()
}
