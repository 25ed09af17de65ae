//! Shows the progress of the file that `subscribe` receives.

use std::convert::Infallible;

use opus_ipc::{
    client::{Client, Counts},
    message::crowd::FileLine,
};
use tokio::{sync::watch, time::sleep};

use crate::progress::{self, ProgressMeter, ProgressStyle, SAMPLE_INTERVAL, TransferSample};

/// Samples between two reports while nothing has arrived, since that wait may last for days.
const IDLE_SAMPLES: u32 = 4;

/// Where the progress comes from, and how it is shown.
#[derive(Debug)]
pub(super) struct FileDownload {
    pub(super) client: Client,
    pub(super) app: String,
    pub(super) flow: u8,
    pub(super) style: ProgressStyle,
}

impl FileDownload {
    /// Shows the progress until it is dropped.
    #[expect(clippy::infinite_loop, reason = "the result type says so")]
    pub(super) async fn follow(&self, counts: watch::Receiver<Counts>) -> Infallible {
        let mut meter = ProgressMeter::new(self.style);
        loop {
            let is_idle = counts.borrow().frames == 0;
            sleep(SAMPLE_INTERVAL * if is_idle { IDLE_SAMPLES } else { 1 }).await;

            let files = progress::files(&self.client, &self.app, self.flow).await;
            let sample = sample(&files, &counts.borrow());
            if sample.done > 0 {
                meter.update(sample);
            }
        }
    }
}

/// Pieces arrive in any order, so the node may have much more than the frames so far.
fn sample(files: &[FileLine], counts: &Counts) -> TransferSample {
    // The node may also list the files of other streams.
    let is_own = |file: &&FileLine| match counts.first {
        Some(first) => file.first == first,
        None => file.open && file.fetched < file.bytes,
    };
    let file = files.iter().find(is_own);

    TransferSample {
        done: counts.bytes.max(file.map_or(0, |file| file.fetched)),
        total: counts.declared.or(file.map(|file| file.bytes)),
        sent: None,
    }
}

#[cfg(test)]
mod tests {
    use opus_core::NodeId;

    use super::*;

    #[test]
    fn files_of_other_streams_are_ignored() {
        let mut counts = Counts::default();
        (counts.first, counts.bytes) = (Some(10), 500);

        for (first, done, total) in [(10, 700, Some(900)), (9, 500, None), (21, 500, None)] {
            let mut file = FileLine::new(NodeId([1; 32]), 0, first, 900);
            file.fetched = 700;

            let sample = sample(&[file], &counts);
            assert_eq!((sample.done, sample.total), (done, total), "{first}");
        }
    }
}
