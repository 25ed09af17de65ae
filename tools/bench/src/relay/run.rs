//! Starts the lines of `relay`, measures them in turn, and stops them.

use std::{
    io::{self, Write},
    path::Path,
};

use anyhow::Context;
use tokio::signal::unix::{SignalKind, signal};

use super::{
    Options, Side, certs, drive,
    line::Line,
    nats, opus,
    report::{Figures, Report, Run},
};

/// Maximum attempts to measure another system.
const TRIES: u32 = 5;

/// Measures all lines and prints.
///
/// Fails if a system is missing, a line breaks or loses frames, or the run is interrupted.
pub fn run(options: &Options) -> anyhow::Result<()> {
    // Create the file first, to fail before minutes of work.
    let file = options.json.as_ref().map(|path| {
        let file = std::fs::File::create(path);
        file.with_context(|| format!("cannot write {}", path.display()))
    });
    let file = file.transpose()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let report = runtime.block_on(async {
        let mut terminated = signal(SignalKind::terminate())?;
        // Dropping the measurement stops every server that it started.
        tokio::select! {
            report = measure(options) => report,
            _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
            _ = terminated.recv() => anyhow::bail!("terminated"),
        }
    })?;
    write!(io::stdout(), "{report}")?;
    if let Some(file) = file {
        serde_json::to_writer_pretty(file, &report).context("cannot write the results")?;
    }
    Ok(())
}

async fn measure(options: &Options) -> anyhow::Result<Report> {
    let mut sides = vec![Side::Opus];
    let beside = match &options.beside[..] {
        [] => Side::BUILT,
        some => some,
    };
    for &side in beside {
        if !sides.contains(&side) {
            sides.push(side);
        }
    }
    if sides.contains(&Side::Nats) {
        nats::check()?;
    }
    let certs = certs::make()?;
    let mut runs = Vec::new();
    for &relays in &options.relays {
        let mut lines = Vec::new();
        for &side in &sides {
            let line = start(side, relays.into(), certs.path()).await;
            lines.push((side, line.with_context(|| side.name())?));
        }
        for round in 0..options.rounds {
            for &payload in &options.sizes {
                // Rotate the order to avoid bias.
                let first = usize::from(round) % lines.len();
                lines.rotate_left(first);
                for (side, line) in &mut lines {
                    let figures =
                        measure_with_retries(*side, line, payload, relays, certs.path()).await?;
                    let run = Run {
                        side: *side,
                        relays,
                        payload,
                        round,
                        figures,
                    };
                    // Progress output is optional, so ignore write errors.
                    drop(writeln!(io::stderr(), "{run}"));
                    runs.push(run);
                }
            }
        }
    }
    Ok(Report::new(runs))
}

/// Measures a line. If another system's line breaks, reports the error and restarts it.
async fn measure_with_retries(
    side: Side,
    line: &mut Line,
    payload: u32,
    relays: u16,
    certs: &Path,
) -> anyhow::Result<Figures> {
    let mut tries = if side == Side::Opus { 1 } else { TRIES };
    loop {
        tries -= 1;
        let figures = drive::measure(line, payload as usize).await;
        let figures =
            figures.with_context(|| format!("{}, {payload} B, {relays} relays", side.name()));
        match figures {
            Err(error) if tries > 0 => {
                drop(writeln!(io::stderr(), "{error:#}; retrying"));
                *line = start(side, relays.into(), certs).await?;
            }
            done => return done,
        }
    }
}

async fn start(side: Side, relays: usize, certs: &Path) -> anyhow::Result<Line> {
    let line = match side {
        Side::Opus => opus::start(relays).await,
        Side::Nats => nats::start(relays, certs).await,
        #[cfg(feature = "gossipsub")]
        Side::Gossipsub => super::gossipsub::start(relays).await,
        #[cfg(feature = "zenoh")]
        Side::Zenoh => super::zenoh::start(relays, certs).await,
    }?;
    drive::wait_until_it_flows(&line).await?;
    Ok(line)
}
