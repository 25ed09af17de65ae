//! Reports how a transfer of `publish` goes: its progress, and a node without room for it.

use std::convert::Infallible;

use opus_api::service::room::explain_room;
use opus_apps::Delivery;
use opus_ipc::{
    client::{Client, Sender},
    message::crowd::FileLine,
};
use tokio::{sync::watch, time::sleep};

use crate::{
    output::warn,
    progress::{self, ProgressMeter, ProgressStyle, SAMPLE_INTERVAL, TransferSample},
};

/// The source's view of its transfer.
#[derive(Debug)]
pub(super) struct SendReport {
    files: watch::Receiver<Vec<FileLine>>,
    meter: ProgressMeter,
    total: Option<u64>,
    delivery: Option<Delivery>,
    has_warned: bool,
}

/// Passes the node's files to a [`SendReport`]. It must run next to the sender's loop: a call that
/// waits for a restarting node would otherwise hold up the sender's own calls.
#[expect(clippy::infinite_loop, reason = "the result type says so")]
pub(super) async fn poll(
    client: &Client,
    app: &str,
    to: &watch::Sender<Vec<FileLine>>,
) -> Infallible {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        to.send_replace(progress::files(client, app, 0).await);
    }
}

impl SendReport {
    pub(super) fn new(
        files: watch::Receiver<Vec<FileLine>>,
        style: ProgressStyle,
        total: Option<u64>,
        delivery: Option<Delivery>,
    ) -> Self {
        Self {
            files,
            meter: ProgressMeter::new(style),
            total,
            delivery,
            has_warned: false,
        }
    }

    /// Returns when [`Self::update`] is due. Cancel safe.
    pub(super) async fn due(&mut self) {
        if self.files.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Passes the node's report to `sender`, and shows the result.
    pub(super) fn update(&mut self, sender: &mut Sender) {
        let (id, first) = (sender.attached().id, sender.totals().first);
        // The node may still list the file of an earlier program.
        let is_own =
            |file: &&FileLine| file.src == id && first.is_some_and(|seq| seq <= file.first);
        let file = self.files.borrow().iter().find(is_own).copied();

        if let Some(file) = file {
            sender.confirm_file(&file);
            if file.lacks_room && !std::mem::replace(&mut self.has_warned, true) {
                let (cause, fix) = explain_room(file.bytes, self.delivery);
                warn(&format!("{cause}; {fix}"));
            }
        }

        let sent = sender.totals().bytes;
        if sent > 0 {
            self.meter.update(TransferSample {
                done: sender.confirmed_bytes(),
                total: self.total,
                sent: Some(sent),
            });
        }
    }
}
