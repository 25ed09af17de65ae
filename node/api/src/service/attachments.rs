//! The attachments of all connections.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use opus_core::OverlayId;
use opus_ipc::{
    body::Body,
    message::{Code, Fault},
    serve::{Conn, Over, Sink},
};
use opus_relay::Command;
use opus_runtime::Handle;
use opus_site::{Ending, Role};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{faults::ended_because, outbox::Outbox};

/// Longest stay of a node for its receipt. Only the slowest receiver's end proves that the source
/// has it, but this is enough to find a new parent and repeat it there.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between the checks of that receipt.
const RECEIPT_INTERVAL: Duration = Duration::from_millis(2);

/// One program in one application. Ends with its connection.
#[derive(Debug)]
pub(super) struct Attachment {
    conn: u64,
    pub(super) overlay: OverlayId,
    pub(super) role: Role,
    /// The reason, once the node has ended it.
    ended: Option<Ending>,
    /// The send queue, unless it is a sink.
    pub(super) outbox: Option<Outbox>,
    /// Whether its program has asked for notices.
    pub(super) wants_notices: bool,
    /// Whether its program has asked for the marks of streams.
    pub(super) wants_marks: bool,
    /// Held by the one stream that receives its frames.
    pub(super) reader: Arc<tokio::sync::Mutex<()>>,
    /// Dropped when the attachment ends for any reason.
    pub(super) alive: Option<watch::Sender<()>>,
    watcher: Option<JoinHandle<()>>,
}

impl Attachment {
    pub(super) fn new(conn: u64, overlay: OverlayId, role: Role, outbox: Option<Outbox>) -> Self {
        Self {
            conn,
            overlay,
            role,
            ended: None,
            outbox,
            wants_notices: false,
            wants_marks: false,
            reader: Arc::default(),
            alive: Some(watch::channel(()).0),
            watcher: None,
        }
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        if let Some(watcher) = &self.watcher {
            watcher.abort();
        }
    }
}

/// The attachments by id. Bounded by the site manager's limit on attachments.
#[derive(Debug, Default)]
pub(super) struct Attachments(Mutex<BTreeMap<u64, Attachment>>);

impl Attachments {
    pub(super) fn insert(&self, att: u64, attachment: Attachment) {
        self.lock().insert(att, attachment);
    }

    /// Stores the task that waits for the end of an attachment, to abort it on removal.
    pub(super) fn set_watcher(&self, att: u64, watcher: JoinHandle<()>) {
        if let Some(attachment) = self.lock().get_mut(&att) {
            attachment.watcher = Some(watcher);
        }
    }

    /// Records that the node has ended an attachment. It stays in the table, so that later calls
    /// can report the reason.
    pub(super) fn mark_ended(&self, att: u64, why: Ending) {
        if let Some(attachment) = self.lock().get_mut(&att) {
            if let Some(outbox) = attachment.outbox.take() {
                outbox.close(why.clone());
            }
            attachment.ended = Some(why);
            attachment.alive = None;
        }
    }

    /// Removes an attachment and detaches it in the node.
    pub(super) fn remove(&self, handle: &Handle, att: u64) {
        let removed = self.lock().remove(&att);
        let Ok(att) = u32::try_from(att) else { return };
        handle.data().close_queue(att);

        match removed {
            Some(sink) if sink.role == Role::Sink => {
                let reader = Arc::clone(&sink.reader);
                opus_transport::task::spawn(detach_sink(handle.clone(), sink.overlay, att, reader));
            }
            Some(_) | None => handle.order(move |core| core.detach(att)),
        }
    }

    /// Removes all attachments of a connection.
    pub(super) fn remove_all_of(&self, handle: &Handle, conn: u64) {
        let attachments = self.lock();
        let owned = attachments
            .iter()
            .filter(|(_, attachment)| attachment.conn == conn);
        let owned: Vec<u64> = owned.map(|(att, _)| *att).collect();
        drop(attachments);
        for att in owned {
            self.remove(handle, att);
        }
    }

    /// Whether one of these connections has an attachment that has not ended.
    pub(super) fn any_active(&self, conns: &[u64]) -> bool {
        let attachments = self.lock();
        let mut active = attachments.values().filter(|it| it.ended.is_none());
        active.any(|attachment| conns.contains(&attachment.conn))
    }

    /// Reads an attachment that belongs to this connection and has not ended.
    pub(super) fn owned<T>(
        &self,
        conn: &Arc<Conn>,
        att: u64,
        read: impl FnOnce(&Attachment) -> T,
    ) -> Result<T, Fault> {
        let attachments = self.lock();
        let attachment = attachments
            .get(&att)
            .filter(|attachment| attachment.conn == conn.id);
        let Some(attachment) = attachment else {
            let msg = format!("this connection has no attachment {att}; call app.attach first");
            return Err(Fault::new(Code::NotFound, msg));
        };
        match &attachment.ended {
            Some(why) => Err(ended_because(why)),
            None => Ok(read(attachment)),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Attachment>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Detaches a sink once the source has this node's receipt, because the node may then leave.
async fn detach_sink(
    handle: Handle,
    overlay: OverlayId,
    att: u32,
    reader: Arc<tokio::sync::Mutex<()>>,
) {
    let data = handle.data();
    let heard = async {
        // The reader may have yet to acknowledge the last frames that it wrote.
        drop(reader.lock().await);
        data.command(Command::SinkGone { overlay, att });
        while data.inspect(|forward| forward.has_unheard_receipt(overlay)) {
            sleep(RECEIPT_INTERVAL).await;
        }
    };

    drop(timeout(RECEIPT_TIMEOUT, heard).await);
    handle.order(move |core| core.detach(att));
}

/// Runs `stream` until the client stops listening or the attachment ends, which closes `alive`.
/// Returns whether the attachment has ended.
pub(super) async fn stream_while_attached<T: Body>(
    mut alive: watch::Receiver<()>,
    sink: &Sink<T>,
    stream: impl Future<Output = Result<(), Over>>,
) -> bool {
    tokio::select! {
        // The client is gone.
        Ok(()) | Err(Over) = stream => false,
        () = sink.over() => false,
        // No value is ever sent, so this returns only when the attachment has ended.
        _ = alive.changed() => true,
    }
}
