//! The node's part in `send` and `receive`: it joins their links, and remembers what has arrived.
//!
//! A link is a channel that begins with an [`Opening`]. It waits here, as one of the node's
//! clients, until a local program takes it. The programs read and write all files themselves.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::BytesMut;
use opus_apps::{Audience, RosterView};
use opus_config::{
    state::{FileKind, StateDir},
    wall_clock,
};
use opus_core::{NodeId, OverlayId};
use opus_fetch::{
    Digest,
    offer::{OfferMessage, Opening},
};
use opus_ipc::tunnel::Tunnel;
use opus_site::routes::{Target, Unreached};
use opus_transport::task::lock;
use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncWriteExt,
    sync::{Notify, oneshot},
};

use super::{
    Reached, Tunnels, blocks,
    dial::payload_for,
    end::{End, Space, cut},
    muxer::Channel,
    proxy::proxy,
    stored::{Stored, StoredFile},
    stream::EndStream,
};
use crate::runtime::Stopped;

/// The target of links. The id of an application is a hash, and so never this one.
pub(super) const TARGET: Target = Target::first_of(OverlayId(0));
/// Runs, and receipts, that a node remembers. Overflow: the oldest is forgotten.
const RECORDS_MAX: usize = 1_024;
/// After this time, the same command is a new one: its receivers may have deleted their copies.
const RUN_LIFETIME: Duration = Duration::from_hours(24);

#[derive(Debug, Default)]
pub(super) struct TransferDesk {
    /// Bounded by `limits.clients`.
    waiting: Mutex<Vec<WaitingLink>>,
    /// The run of each call that waits for the links of one.
    awaited: Mutex<Vec<u64>>,
    changed: Notify,
    /// The connection of each `send` that is running.
    senders: Mutex<BTreeMap<u64, u64>>,
    file: StoredFile<TransferRecords>,
}

/// A link from another node.
#[derive(Debug)]
pub struct WaitingLink {
    /// That node.
    pub peer: NodeId,
    opening: Opening,
    program: oneshot::Sender<Tunnel>,
}

/// The links that a program takes.
#[derive(Debug)]
pub enum LinkChoice {
    /// The offers of these machines, except those with these receipts.
    Offers(Audience, Vec<Digest>),
    /// All links of this run.
    Run(u64),
}

/// The file `transfers`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct TransferRecords {
    unfinished: Vec<UnfinishedRun>,
    /// The digest of a sender and its names, with the [`Opening::receipt`] of their last transfer.
    receipts: Vec<(Digest, Digest)>,
}

/// A `send` that has not ended.
#[derive(Debug, Serialize, Deserialize)]
struct UnfinishedRun {
    /// The digest of its user and its arguments.
    key: Digest,
    run: u64,
    /// Its latest start, in seconds since 1970.
    started: u64,
}

/// Keeps the links of a run from programs that wait for a new offer.
struct AwaitedRun<'a>(&'a TransferDesk, u64);

impl Stored for TransferRecords {
    const KIND: FileKind = FileKind {
        name: "transfers",
        tag: *b"XFER",
        version: 1,
        bytes_max: 1 << 20,
    };
}

impl Tunnels {
    /// Reads the records of earlier runs. Blocks. Without them, a transfer may be offered twice.
    pub fn open_transfers(&self, dir: &StateDir) {
        match self.shared.transfers.file.open(dir) {
            Ok(None) => {}
            Ok(Some(warning)) => tracing::warn!("{warning}"),
            Err(error) => tracing::warn!(%error, "failed to read the records of transfers"),
        }
    }

    /// Returns the run of the interrupted `send` with this `key`, or else records the `new` one.
    pub async fn begin_run(&self, conn: u64, key: Digest, new: u64) -> u64 {
        let desk = &self.shared.transfers;
        let started = wall_clock::since_1970().as_secs();
        let run = {
            let (mut senders, mut records) = (lock(&desk.senders), desk.file.content());
            let unfinished = &mut records.unfinished;
            unfinished.retain(|known| started.abs_diff(known.started) < RUN_LIFETIME.as_secs());

            let is_free = |run| !senders.values().any(|&running| running == run);
            let known = unfinished
                .iter()
                .rposition(|it| it.key == key && is_free(it.run));
            let run = known.map_or(new, |at| unfinished.remove(at).run);
            senders.insert(conn, run);
            record(unfinished, UnfinishedRun { key, run, started });
            run
        };
        desk.save().await;
        run
    }

    /// Forgets a run, so that the same command sends the same files again.
    pub async fn end_run(&self, run: u64) {
        let desk = &self.shared.transfers;
        (desk.file.content().unfinished).retain(|known| known.run != run);
        desk.save().await;
    }

    /// Lets another program continue the run of a connection that has closed.
    pub fn release_run(&self, conn: u64) {
        lock(&self.shared.transfers.senders).remove(&conn);
    }

    /// Records that a transfer has arrived. The node answers its further offers itself, until
    /// another one with the same `subject` may have replaced its files.
    pub async fn confirm_transfer(&self, subject: Digest, receipt: Digest) {
        let desk = &self.shared.transfers;
        {
            let receipts = &mut desk.file.content().receipts;
            receipts.retain(|&(known, _)| known != subject);
            record(receipts, (subject, receipt));
        }
        desk.changed.notify_waiters();
        desk.save().await;
    }

    /// Opens a link to `node`. With `is_direct`, it waits for a path without a circuit relay.
    pub async fn open_link(&self, node: NodeId, is_direct: bool) -> Result<Reached, Unreached> {
        self.open_channel(node, TARGET, None, is_direct).await
    }

    /// Waits for the oldest link that suits `choice`.
    pub async fn take_link(&self, choice: &LinkChoice) -> Result<WaitingLink, Stopped> {
        let desk = &self.shared.transfers;
        let _awaited = match *choice {
            LinkChoice::Run(run) => Some(AwaitedRun::new(desk, run)),
            LinkChoice::Offers(..) => None,
        };

        loop {
            let mut changed = pin!(desk.changed.notified());
            changed.as_mut().enable();
            let roster = self.handle.ask(|core| {
                core.sync_roster();
                Arc::clone(core.site().roster())
            });
            let roster = roster.await?;
            if let Some(link) = desk.take(choice, &roster) {
                return Ok(link);
            }
            changed.await;
        }
    }

    /// Holds a link until a program takes it, and then carries it.
    pub(super) async fn serve_link(&self, peer: NodeId, channel: Channel) -> io::Result<()> {
        let desk = &self.shared.transfers;
        channel.reply(Ok(()));
        let mut link = channel.counted(self.handle.traffic(), payload_for(peer));

        let (mut first, mut filled) = ([0; Opening::BYTES], 0);
        while filled < first.len() {
            match poll_fn(|cx| link.poll_read(cx, Space::Memory(&mut first[filled..]))).await? {
                0 => return Err(cut()),
                count => filled += count,
            }
        }
        let opening = Opening::decode(first);
        let (program, taken) = oneshot::channel();
        desk.park(WaitingLink {
            peer,
            opening,
            program,
        });
        let mut program = tokio::select! {
            biased;
            taken = taken => taken.map_err(io::Error::other)?,
            () = desk.arrival(opening.receipt(peer)) => {
                return answer_whole(EndStream::of_replica(Box::new(link))).await;
            }
            error = link.until_cut() => return Err(error),
        };

        program.write_all(&first).await?;
        proxy(
            &mut link,
            &mut *blocks::end_of(program),
            self.clients(),
            || (),
        )
        .await
    }
}

impl WaitingLink {
    /// Joins it to the connection of a program, which is cut if the link has ended meanwhile.
    pub fn join(self, program: Tunnel) {
        drop(self.program.send(program));
    }
}

impl TransferDesk {
    fn park(&self, link: WaitingLink) {
        let mut waiting = lock(&self.waiting);
        waiting.retain(|link| !link.program.is_closed());
        waiting.push(link);
        self.changed.notify_waiters();
    }

    fn take(&self, choice: &LinkChoice, roster: &RosterView) -> Option<WaitingLink> {
        let (mut waiting, awaited) = (lock(&self.waiting), lock(&self.awaited));
        let suits = |link: &WaitingLink| match choice {
            LinkChoice::Run(run) => link.opening.run == *run,
            LinkChoice::Offers(senders, skipped) => {
                link.opening.is_offer
                    && is_among(senders, link.peer, roster)
                    && !awaited.contains(&link.opening.run)
                    && !skipped.contains(&link.opening.receipt(link.peer))
                    && !self.has_arrived(link.opening.receipt(link.peer))
            }
        };

        waiting.retain(|link| !link.program.is_closed());
        let oldest = waiting.iter().position(suits)?;
        Some(waiting.remove(oldest))
    }

    fn has_arrived(&self, receipt: Digest) -> bool {
        (self.file.content().receipts.iter()).any(|&(_, known)| known == receipt)
    }

    /// A sender may offer again while its receiver is still syncing.
    async fn arrival(&self, receipt: Digest) {
        loop {
            let changed = self.changed.notified();
            if self.has_arrived(receipt) {
                return;
            }
            changed.await;
        }
    }

    /// The records in memory still serve until the node stops.
    async fn save(&self) {
        if let Err(error) = self.file.save().await {
            tracing::warn!(%error, "failed to save the records of transfers");
        }
    }
}

impl<'a> AwaitedRun<'a> {
    fn new(desk: &'a TransferDesk, run: u64) -> Self {
        lock(&desk.awaited).push(run);
        Self(desk, run)
    }
}

impl Drop for AwaitedRun<'_> {
    fn drop(&mut self) {
        let mut awaited = lock(&self.0.awaited);
        if let Some(at) = awaited.iter().position(|&run| run == self.1) {
            awaited.swap_remove(at);
        }
        self.0.changed.notify_waiters();
    }
}

async fn answer_whole(mut link: EndStream) -> io::Result<()> {
    let mut verdict = BytesMut::new();
    OfferMessage::Whole.encode(&mut verdict);
    link.write_all(&verdict).await?;
    // Closing first would discard the verdict.
    tokio::io::copy(&mut link, &mut tokio::io::sink()).await?;
    Ok(())
}

/// A word that is no group stands for the machine of that name, which a guest cannot look up.
fn is_among(senders: &Audience, node: NodeId, roster: &RosterView) -> bool {
    let name = roster
        .machine_names
        .get(&node)
        .map(|name| name.to_lowercase());
    senders.includes(node, roster)
        || name.is_some_and(|name| senders.groups.contains(&name) && !roster.has_group(&name))
}

fn record<T>(records: &mut Vec<T>, new: T) {
    records.push(new);
    records.drain(..records.len().saturating_sub(RECORDS_MAX));
}
