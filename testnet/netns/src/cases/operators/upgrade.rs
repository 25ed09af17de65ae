//! A network of the third release is upgraded node by node, while a complete feed flows.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::{Release, poll_for};
use tokio::{
    io::AsyncWriteExt,
    process::ChildStdin,
    sync::watch,
    time::{Instant, sleep},
};

use super::guide::{self, Guide, SERVER, lists};
use crate::{
    Bed, Start,
    bed::{PATIENCE, directory},
    cases::released::unpack,
};

const SPEC: &str = "kind = \"multicast\"\nversion = 1\n[sla]\nreliability = 1.0\n";
const SOURCE: &str = "a1";
const SINKS: [&str; 2] = ["b1", "c1"];
const LINE_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the longest time for which an upgrade has held up the feed.
pub(in crate::cases) async fn node_by_node(
    bed: &mut Bed,
    limit: Duration,
) -> anyhow::Result<Duration> {
    let mut guide = Guide::section("Upgrade node by node")?;
    let released = Start::plain().run_by(unpack(Release::THIRD)?);
    super::build(bed, 1)?;
    guide::found(
        bed,
        released,
        &[(SOURCE, "sensor"), ("b1", "nas"), ("c1", "laptop")],
    )
    .await?;
    bed.deploy_specs(SOURCE, &[("feed", SPEC)]).await?;

    let mut programs = Vec::new();
    for host in SINKS {
        let mut subscribe = bed.client(host, "subscribe feed --lines --follow")?;
        programs.push(
            subscribe
                .stdout(File::create(directory(host).join("lines"))?)
                .spawn()?,
        );
    }
    let mut publish = bed.client(SOURCE, "publish feed --lines --sinks 2")?;
    let mut publisher = publish.stdin(Stdio::piped()).spawn()?;
    let (count, sent) = watch::channel(0);
    let writer = tokio::spawn(write_lines(
        publisher.stdin.take().context("no input")?,
        count,
    ));
    catch_up(&sent, PATIENCE).await?;

    let mut longest = Duration::ZERO;
    for host in ["b1", SERVER, SOURCE, "c1"] {
        let began = Instant::now();
        guide.run(bed, host, "drain").await?;
        guide.run(bed, host, "run").await?;
        catch_up(&sent, limit)
            .await
            .with_context(|| format!("after the upgrade of {host}"))?;
        longest = longest.max(began.elapsed());
    }
    writer.abort();

    let names = [
        ("sensor", "online"),
        ("nas", "online"),
        ("laptop", "online"),
    ];
    lists(bed, "b1", &names, PATIENCE).await?;
    let members = guide.run(bed, "b1", "members").await?;
    ensure!(
        members.matches(env!("CARGO_PKG_VERSION")).count() == 4,
        "{members}"
    );

    bed.ensure_no_ban()?;
    bed.note(format!("{} lines, none lost", *sent.borrow()));
    guide.finish().map(|()| longest)
}

async fn write_lines(mut input: ChildStdin, count: watch::Sender<usize>) {
    for number in 0.. {
        if input
            .write_all(format!("{number}\n").as_bytes())
            .await
            .is_err()
        {
            return;
        }
        count.send_replace(number + 1);
        sleep(LINE_INTERVAL).await;
    }
}

/// Waits until each sink has all lines so far, and ten later ones.
async fn catch_up(sent: &watch::Receiver<usize>, limit: Duration) -> anyhow::Result<()> {
    let wanted = *sent.borrow() + 10;
    let first_missing = |host| {
        let text = fs::read_to_string(directory(host).join("lines")).unwrap_or_default();
        let numbers: BTreeSet<usize> = text.lines().flat_map(str::parse).collect();
        (0..wanted).find(|number| !numbers.contains(number))
    };

    let is_whole = poll_for(limit, async || {
        (SINKS.map(first_missing) == [None; 2]).then_some(())
    })
    .await;
    is_whole.with_context(|| {
        format!(
            "{SINKS:?} lack the lines {:?} of {wanted}",
            SINKS.map(first_missing)
        )
    })
}
