//! Unmodified programs reach machines by name: `allow`, `reach` and `proxy`.

use std::time::Duration;

use anyhow::{Context, ensure};
use opus_harness::scaled;
use tokio::time::{Instant, sleep};

use self::office::{LAPTOP, NAS};
use super::{
    MB,
    ssh::{self, start_sshd},
    town::setup::command,
};
use crate::{Bed, Fault, bed::PATIENCE, traffic::CheckedStream};

pub(super) mod guards;
mod office;
pub(super) mod programs;
pub(super) mod speed;

const OUTAGE: Duration = Duration::from_secs(90);
/// A detour works once this many echoes in a row are punctual. At 20 % loss, that is no chance.
const PUNCTUAL_ECHOES: usize = 15;
const DETOUR_TIME: Duration = Duration::from_secs(5);
const PUNCTUAL: Duration = Duration::from_millis(100);

/// Returns the time from the end of the outage until the echo.
pub(super) async fn outage(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let mut shell = log_in(bed).await?;
    bed.net.fault("b", Fault::Cut)?;
    shell.send(100).await?;
    sleep(OUTAGE).await;

    bed.net.heal("b")?;
    let healed = Instant::now();
    shell.receive(100).await?;
    let took = healed.elapsed();
    shell.echo(MB).await.map(|_| took)
}

pub(super) async fn dead_path(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    detour(bed, 100).await
}

pub(super) async fn lossy_path(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    detour(bed, 20).await
}

/// Returns the longest wait of a keystroke, until the session runs smoothly through the server.
async fn detour(bed: &mut Bed, loss_percent: u8) -> anyhow::Result<Duration> {
    let mut shell = log_in(bed).await?;
    bed.net.spoil_path(0, ["a", "b"], loss_percent)?;

    let began = Instant::now();
    let (mut slowest, mut punctual, mut last_late) = (Duration::ZERO, 0, Duration::ZERO);
    while punctual < PUNCTUAL_ECHOES || !is_relayed().await? {
        ensure!(began.elapsed() < scaled(PATIENCE), "no detour is taken");
        let took = shell.echo(1).await?;
        slowest = slowest.max(took);
        punctual += 1;
        if took > scaled(PUNCTUAL) {
            (punctual, last_late) = (0, began.elapsed());
        }
        sleep(PUNCTUAL).await;
    }

    bed.note(format!("the last late echo after {last_late:.1?}"));
    if loss_percent < 100 {
        // Keystrokes are few packets, and so prove a loss only slowly.
        let excess = last_late.saturating_sub(DETOUR_TIME).as_secs();
        bed.known("seconds beyond 5 until the detour", excess, 15)?;
    }
    shell.echo(MB).await.map(|_| slowest)
}

async fn is_relayed() -> anyhow::Result<bool> {
    let tunnels = office::check(LAPTOP, "tunnels").await?;
    Ok(tunnels.is_some_and(|check| check.ok))
}

/// Starts `ssh nas.opus cat`, and waits until its path is direct.
async fn log_in(bed: &mut Bed) -> anyhow::Result<CheckedStream> {
    office::open(bed).await?;
    start_sshd(bed, NAS)?;
    command(bed, NAS, "allow laptop 7000").await?;
    for host in [NAS, LAPTOP] {
        office::turn_on(bed, host).await?;
    }
    office::eventually("sshd answers", async || {
        office::connect(bed, 7_000).await.is_ok()
    })
    .await?;

    let mut shell = ssh::cat(bed, "nas.opus", 7_000)?;
    shell.echo(MB).await.context("ssh by name")?;
    office::eventually("the path is direct", async || {
        matches!(office::check(LAPTOP, "tunnels").await, Ok(None))
    })
    .await?;
    Ok(shell)
}
