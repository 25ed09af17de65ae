//! `relay --keep`: records the event in a directory.
//!
//! The recorder only reads snapshots, and writes on a thread of its own, so a slow or full disk
//! delays no viewer. After an error it retries, and writes the rest of the window.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use self::archive::Archive;
use crate::{failure::Failure, window::Snapshot};

mod archive;
mod journal;
#[cfg(test)]
mod tests;

/// Time between attempts while no new snapshot arrives.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// After the end of the event, the playlists end once no missing segment has arrived for this time.
const END_PATIENCE: Duration = Duration::from_secs(12);

/// For five times as long, the relay requests them at this interval.
const END_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Minimum time between two lines in the log about absent segments.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Time to fetch missing segments after a signal. The command has 5 s in total.
const STOP_PATIENCE: Duration = Duration::from_secs(3);

/// The state of a recording.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// Segments in the playlists.
    pub segments: u64,
    /// Segments of the event that it lacks, apart from those before its start.
    pub absent: u64,
    /// Why writing fails, until it succeeds again.
    pub error: Option<String>,
}

/// Records into `dir` until `stop`, and then ends the playlists. `retry` makes the relay request
/// its missing segments again.
pub(crate) async fn run(
    dir: PathBuf,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    status: watch::Sender<Status>,
    retry: impl AsyncFn(),
    stop: CancellationToken,
) {
    crate::sys::survive_file_size_limit();
    let mut archive = Archive::new(dir);
    // The number of missing segments after the end, and since when.
    let mut ending: Option<(usize, Instant)> = None;
    let mut retry_at = Instant::now();
    let mut reported = (0, Instant::now());
    while !stop.is_cancelled() {
        let snapshot = Arc::clone(&snapshots.borrow_and_update());
        let missing = pending(&snapshot);
        let unchanged = ending.filter(|(before, _)| *before == missing);
        ending = snapshot
            .ended
            .then(|| unchanged.unwrap_or((missing, Instant::now())));
        let ends = ending.is_some_and(|(_, since)| missing == 0 || since.elapsed() >= END_PATIENCE);
        archive = write(archive, snapshot, ends, &status).await;
        if missing > 0
            && ending.is_some_and(|(_, since)| since.elapsed() < 5 * END_PATIENCE)
            && Instant::now() >= retry_at
        {
            retry_at = Instant::now() + END_RETRY_INTERVAL;
            retry().await;
        }
        if ends || reported.1.elapsed() >= REPORT_INTERVAL {
            reported = (report(reported.0, &status.borrow()), Instant::now());
        }
        drop(
            timeout(
                RETRY_INTERVAL,
                stop.run_until_cancelled(changed(&mut snapshots)),
            )
            .await,
        );
    }
    let complete = async {
        retry().await;
        drop(snapshots.wait_for(|snapshot| pending(snapshot) == 0).await);
    };
    drop(timeout(STOP_PATIENCE, complete).await);
    let snapshot = Arc::clone(&snapshots.borrow());
    write(archive, snapshot, true, &status).await;
    report(reported.0, &status.borrow());
}

impl Status {
    /// The result of a recording that has stopped. Errors: its last write has failed.
    pub(crate) fn outcome(&self) -> Result<(), Failure> {
        match &self.error {
            Some(error) => Err(Failure::failed(format!(
                "the recording is incomplete: {error}"
            ))),
            None => Ok(()),
        }
    }

    /// The fault of the recording, with its remedy.
    pub(crate) fn problem(&self) -> Option<String> {
        let absent = self.absent;
        self.error.clone().or((absent > 0).then(|| {
            format!(
                "{absent} segments are missing; keep the source and this relay running. \
                 Those that the encoder skipped, or that are 10 min old, are lost"
            )
        }))
    }
}

/// Logs a change in the number of absent segments, and returns that number.
fn report(before: u64, status: &Status) -> u64 {
    match status.problem() {
        _ if status.absent == before => {}
        Some(problem) => tracing::warn!("recording: {problem}"),
        None => tracing::info!("the recording is complete again"),
    }
    status.absent
}

async fn changed(snapshots: &mut watch::Receiver<Arc<Snapshot>>) {
    if snapshots.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn pending(snapshot: &Snapshot) -> usize {
    snapshot.tracks.iter().map(|track| track.pending).sum()
}

async fn write(
    mut archive: Archive,
    snapshot: Arc<Snapshot>,
    ends: bool,
    status: &watch::Sender<Status>,
) -> Archive {
    let event = snapshot.event.unwrap_or(0);
    let given_up = if ends && snapshot.ended {
        pending(&snapshot)
    } else {
        0
    };
    let written = spawn_blocking(move || (archive.update(&snapshot, ends), archive)).await;
    let (result, archive) = written.expect("writing does not panic");
    let error = result.err().map(|error| error.to_string());
    let segments = archive.segments();
    let before = status.send_replace(Status {
        segments,
        absent: archive.holes(event).max(given_up as u64),
        error: error.clone(),
    });
    match (before.error, error) {
        (before, Some(error)) if before.as_ref() != Some(&error) => tracing::error!("{error}"),
        (Some(_), None) => tracing::info!("the recording has resumed"),
        _ => {}
    }
    archive
}
