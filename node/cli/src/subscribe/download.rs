//! Follows the file that `subscribe` receives: shows its progress, and checks its length.

use std::{convert::Infallible, time::Duration};

use opus_core::NodeId;
use opus_ipc::{
    client::{Client, Counts},
    message::crowd::FileLine,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    exit::Failure,
    progress::{self, ProgressMeter, ProgressStyle, SAMPLE_INTERVAL, TransferSample},
};

/// Samples between two reports while nothing has arrived, since that wait may last for days.
const IDLE_SAMPLES: u32 = 4;

/// What the node has reported about the file.
#[derive(Debug)]
pub(super) struct FileDownload {
    client: Client,
    app: String,
    flow: u8,
    style: ProgressStyle,
    /// The source of the latest frame. The node may also list files of earlier sources.
    pub(super) source: watch::Sender<Option<NodeId>>,
    /// Whether the source has given up the file before this node had all of it.
    pub(super) is_abandoned: watch::Sender<bool>,
    /// The latest file that began within the received frames.
    declared: Option<FileLine>,
    /// The length of the file with which the output began.
    first_bytes: Option<u64>,
}

impl FileDownload {
    pub(super) fn new(client: Client, app: &str, flow: u8, style: ProgressStyle) -> Self {
        Self {
            client,
            app: app.to_owned(),
            flow,
            style,
            source: watch::Sender::new(None),
            is_abandoned: watch::Sender::new(false),
            declared: None,
            first_bytes: None,
        }
    }

    /// Shows the progress until it is dropped.
    pub(super) async fn follow(&mut self, mut counts: watch::Receiver<Counts>) -> Infallible {
        let mut meter = ProgressMeter::new(self.style);
        loop {
            // The node may forget a file soon after its end, so the first frame ends the pause.
            let is_idle = counts.borrow().frames == 0;
            tokio::select! {
                () = sleep(SAMPLE_INTERVAL * if is_idle { IDLE_SAMPLES } else { 1 }) => {}
                Ok(()) = counts.changed(), if is_idle => {}
            }

            let files = progress::files(&self.client, &self.app, self.flow).await;
            let counts = *counts.borrow();
            self.note(&files, &counts);

            // Pieces arrive in any order, so the node may have much before the first frame.
            let coming = files
                .iter()
                .find(|file| counts.frames == 0 && file.fetched < file.bytes);
            let file = self.declared.as_ref().or(coming);
            let done = counts.bytes.max(file.map_or(0, |file| file.fetched));
            if done > 0 {
                meter.update(TransferSample {
                    done,
                    total: file.map(|file| file.bytes),
                    sent: None,
                });
            }
        }
    }

    /// Call it at the end of the stream. It waits for the node as long as the connection lasts.
    ///
    /// Errors: the output is not the file that was declared, or the node does not report that file.
    pub(super) async fn verify(&mut self, counts: &Counts) -> Result<(), Failure> {
        if !self.is_whole(counts) {
            let files = self.final_files().await?;
            self.note(&files, counts);
        }

        if self.is_whole(counts) {
            return Ok(());
        }
        self.declared.map_or(Ok(()), |file| compare(&file, counts))
    }

    /// After a restart of its node, the source declares the rest as a file of its own. So the first
    /// declaration counts.
    fn is_whole(&self, counts: &Counts) -> bool {
        self.first_bytes == Some(counts.bytes)
    }

    async fn final_files(&self) -> Result<Vec<FileLine>, Failure> {
        let cause = tokio::select! {
            biased;
            // A restarted node has forgotten the file.
            () = self.client.lost() => "the node has stopped".to_owned(),
            crowd = self.client.crowd(&self.app) => match crowd {
                Ok(crowd) => return Ok(crowd.files),
                Err(error) => error.to_string(),
            },
        };

        let message = format!("cannot check the length of the output: {cause}");
        Err(Failure::failed(message).help("compare it with the original, or send it again"))
    }

    fn note(&mut self, files: &[FileLine], counts: &Counts) {
        let (source, flow) = (*self.source.borrow(), self.flow);
        let mut files = files
            .iter()
            .filter(|file| Some(file.src) == source && file.flow == flow);

        let received = files.clone().filter(|file| begins_within(file, counts));
        let latest = received.max_by_key(|file| file.first).copied();
        self.declared = latest.or(self.declared);
        self.is_abandoned
            .send_replace(self.declared.as_ref().is_some_and(is_abandoned));

        let first = files.find(|file| Some(file.first) == counts.first);
        self.first_bytes = first.map(|file| file.bytes).or(self.first_bytes);
    }
}

/// Returns once the file has been abandoned for `patience`. A source whose node restarts continues
/// within that time.
pub(super) async fn abandonment(is_abandoned: &watch::Sender<bool>, patience: Duration) -> Failure {
    let mut changes = is_abandoned.subscribe();
    loop {
        drop(changes.wait_for(|&is_abandoned| is_abandoned).await);

        let resumed = changes.wait_for(|&is_abandoned| !is_abandoned);
        if timeout(patience, resumed).await.is_err() {
            let seconds = patience.as_secs();
            let message = format!(
                "the source stopped before the end of the file, and has not returned in {seconds} s"
            );
            return Failure::failed(message).help("send it again, or raise --patience");
        }
    }
}

const fn is_abandoned(file: &FileLine) -> bool {
    !file.open && file.fetched < file.bytes
}

fn begins_within(file: &FileLine, counts: &Counts) -> bool {
    let frames = counts.first.zip(counts.latest);
    frames.is_some_and(|(first, last)| (first..=last).contains(&file.first))
}

/// A source that stops early may still mark an end, and its successor continues its numbers.
/// Neither leaves a gap.
fn compare(file: &FileLine, counts: &Counts) -> Result<(), Failure> {
    let (received, length) = (counts.bytes, file.bytes);
    let message = if counts.first != Some(file.first) {
        "the source broke off and began again, so the output has parts of two transfers".to_owned()
    } else if received != length {
        format!("the file has {length} bytes, but the stream ended after {received}")
    } else {
        return Ok(());
    };

    Err(Failure::failed(message).help("send it again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(first: u64, bytes: u64) -> FileLine {
        FileLine::new(NodeId([1; 32]), 0, first, bytes)
    }

    /// The frames 10 to 20, with 500 bytes.
    fn counts() -> Counts {
        let mut counts = Counts::default();
        (counts.first, counts.latest, counts.bytes) = (Some(10), Some(20), 500);
        counts
    }

    #[test]
    fn only_the_whole_declared_file_succeeds() {
        assert!(compare(&file(10, 500), &counts()).is_ok());
        for other in [file(10, 501), file(10, 499), file(15, 500)] {
            assert!(compare(&other, &counts()).is_err(), "{other:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_file_fails_only_after_an_unbroken_patience() {
        let (patience, flag) = (Duration::from_secs(10), watch::Sender::new(true));
        let mut failure = std::pin::pin!(abandonment(&flag, patience));
        assert!(timeout(patience / 2, &mut failure).await.is_err());

        flag.send_replace(false);
        assert!(timeout(9 * patience, &mut failure).await.is_err());

        flag.send_replace(true);
        let failure = timeout(2 * patience, failure).await.unwrap();
        assert!(failure.message.contains("in 10 s"), "{}", failure.message);
    }

    #[test]
    fn files_of_other_streams_are_ignored() {
        assert!(begins_within(&file(10, 1), &counts()));
        for other in [file(9, 1), file(21, 1)] {
            assert!(!begins_within(&other, &counts()), "{other:?}");
        }
    }
}
