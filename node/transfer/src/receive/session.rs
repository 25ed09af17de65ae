//! A receiver's links during one transfer: to the sender, and to other receivers.

use std::{collections::VecDeque, pin::pin, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use opus_core::{Malformed, NodeId, Seed, Time};
use opus_fetch::{
    PieceTransfer, TransferOutput,
    manifest::Piece,
    offer::{Offer, OfferMessage, Opening},
};
use opus_ipc::{
    client::{CallError, Client},
    message::transfers::TransferAccept,
    tunnel::Tunnel,
};
use tokio::task::spawn_blocking;

use super::Offered;
use crate::{
    error::TransferError,
    inbox::{Inbox, PendingSync},
    links::{LinkEvent, LinkUpload, Links},
    node::{self, AcceptedLink},
};

/// Maximum links, each with buffers of two pieces. Overflow: further receivers are refused.
const LINKS_MAX: usize = 24;
/// Without the sender's link and without pieces for this long, other offers get their turn.
const RETURN_TIME: Duration = Duration::from_secs(2);

/// One transfer at its receiver. Each waiting method serves all links meanwhile.
pub(super) struct Receiving<'a> {
    pub(super) client: &'a Client,
    pub(super) sender: NodeId,
    pub(super) offer: Offer,
    pub(super) opening: Opening,
    /// Whether the stage serves only this run.
    pub(super) is_temporary: bool,
    patience: Duration,
    report: &'a mut dyn FnMut(u64),
    links: Links,
    accepting: LocalBoxFuture<'a, Result<AcceptedLink, CallError>>,
    dials: FuturesUnordered<LocalBoxFuture<'a, (NodeId, Result<Tunnel, CallError>)>>,
    transfer: PieceTransfer,
    /// Present while pieces are fetched and served.
    inbox: Option<Inbox>,
    /// The pages so far, and the numbers of the requested ones.
    pages: Vec<Option<Bytes>>,
    awaited_pages: VecDeque<usize>,
    /// When the sender last sent a message, or any node a piece.
    heard: Time,
    awaits_sender: bool,
    /// The first failure during blocking work.
    failure: Option<TransferError>,
}

impl<'a> Receiving<'a> {
    pub(super) fn new(
        client: &'a Client,
        me: NodeId,
        patience: Duration,
        offered: Offered,
        report: &'a mut dyn FnMut(u64),
    ) -> Self {
        let Offered {
            sender,
            offer,
            opening,
            mut links,
        } = offered;
        links.send(sender, &OfferMessage::Progress(0));

        let (now, seed) = (links.now(), Seed::new(opening.run ^ me.folded()));
        Self {
            client,
            sender,
            offer,
            opening,
            is_temporary: false,
            patience,
            report,
            links,
            accepting: accept(client, opening.run),
            dials: FuturesUnordered::new(),
            transfer: PieceTransfer::new(now, me, sender, usize::MAX, seed),
            inbox: None,
            pages: Vec::new(),
            awaited_pages: VecDeque::new(),
            heard: now,
            awaits_sender: false,
            failure: None,
        }
    }

    /// Runs blocking `work` to its end. A failure of the links waits for the next method.
    pub(super) async fn during<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> Result<T, TransferError> + Send + 'static,
    ) -> Result<T, TransferError> {
        let mut work = pin!(spawn_blocking(work));
        loop {
            tokio::select! {
                done = &mut work => return done.expect("the work does not panic"),
                served = self.serve(), if self.failure.is_none() => self.failure = served.err(),
            }
        }
    }

    /// Completes the `known` pages.
    pub(super) async fn fetch_pages(
        &mut self,
        known: Vec<Option<Bytes>>,
    ) -> Result<Vec<Bytes>, TransferError> {
        let missing: Vec<usize> = (0..known.len()).filter(|&at| known[at].is_none()).collect();
        self.links
            .send(self.sender, &OfferMessage::GetPages(missing.clone()));
        (self.pages, self.awaited_pages) = (known, missing.into());

        self.serve_while(|session| !session.awaited_pages.is_empty())
            .await?;
        Ok(std::mem::take(&mut self.pages)
            .into_iter()
            .flatten()
            .collect())
    }

    pub(super) async fn fetch_pieces(
        &mut self,
        inbox: Inbox,
        inventory: Vec<(Piece, bool)>,
    ) -> Result<(), TransferError> {
        self.inbox = Some(inbox);
        self.transfer.set_inventory(self.links.now(), &inventory);
        drop(inventory);
        if self.offer.audience.len() <= 1 {
            self.transfer.prefer_order();
        }

        self.poll_transfer()?;
        self.serve_while(|session| session.transfer.missing() > 0)
            .await
    }

    /// Asks the sender to check its files, and completes the staged ones.
    pub(super) fn seal(&mut self) -> Result<PendingSync, TransferError> {
        self.links.send(self.sender, &OfferMessage::Verified);
        self.awaits_sender = self.links.has(self.sender);
        self.inbox.as_mut().expect("the pieces are fetched").seal()
    }

    /// Waits for the sender's check, and stops serving. Without the sender, the digests suffice.
    pub(super) async fn await_sender(&mut self) -> Result<Inbox, TransferError> {
        match self.serve_while(|session| session.awaits_sender).await {
            Ok(()) | Err(TransferError::SenderLost(_)) => {}
            Err(error) => return Err(error),
        }

        self.keep_only_sender();
        Ok(self.inbox.take().expect("the pieces are fetched"))
    }

    /// Sends the verdict to the sender.
    pub(super) async fn finish(mut self, failure: Option<&TransferError>) {
        self.keep_only_sender();
        let is_run_over = matches!(
            failure,
            Some(TransferError::SenderFailed(_) | TransferError::Mismatch(_))
        );
        match self.inbox {
            Some(inbox) if self.is_temporary && is_run_over => inbox.remove_stage(),
            Some(inbox) => inbox.abandon(),
            None => {}
        }

        let verdict = match failure {
            None => OfferMessage::Whole,
            Some(&TransferError::Mismatch(number)) => OfferMessage::Mismatch(number),
            Some(
                TransferError::SenderFailed(_)
                | TransferError::SenderLost(_)
                | TransferError::Withdrawn,
            ) => return,
            Some(error) => OfferMessage::Failed(error.to_string()),
        };
        self.links.finish(&verdict).await;
    }

    fn keep_only_sender(&mut self) {
        self.links.retain(|peer| peer == self.sender);
        self.dials.clear();
        self.offer.audience.clear();
    }

    async fn serve_while(&mut self, waits: fn(&Self) -> bool) -> Result<(), TransferError> {
        self.failure.take().map_or(Ok(()), Err)?;
        while waits(self) {
            self.serve().await?;
        }
        Ok(())
    }

    /// Handles one event. Cancel safe.
    async fn serve(&mut self) -> Result<(), TransferError> {
        tokio::select! {
            event = self.links.next() => self.on_event(event)?,
            link = &mut self.accepting => {
                self.accepting = accept(self.client, self.opening.run);
                self.on_accepted(link?)?;
            }
            Some((peer, opened)) = self.dials.next() => {
                // Without this partner, the sender supplies its pieces.
                if let Ok(tunnel) = opened {
                    self.add_link(peer, tunnel)?;
                }
            }
        }
        self.drain()
    }

    fn on_event(&mut self, event: LinkEvent) -> Result<(), TransferError> {
        let now = self.links.now();
        match event {
            LinkEvent::Tick => {
                let bytes = self.transfer.bytes();
                self.links.send(self.sender, &OfferMessage::Progress(bytes));
                (self.report)(bytes);
                let is_stuck = !self.links.has(self.sender) && self.transfer.missing() > 0;
                if is_stuck && now.since(self.heard) > RETURN_TIME {
                    return Err(TransferError::Withdrawn);
                } else if now.since(self.heard) > self.patience {
                    return Err(TransferError::SenderLost(self.patience));
                }
                self.poll_transfer()?;
            }
            LinkEvent::Message(peer, OfferMessage::Step(step)) => {
                // Its heartbeats wait behind its pieces.
                if peer == self.sender {
                    self.heard = now;
                }
                self.transfer.on_step(now, peer, step);
            }
            LinkEvent::Message(peer, message) if peer == self.sender => {
                self.heard = now;
                self.on_message(message)?;
            }
            LinkEvent::Ready(peer, LinkUpload::Piece(number)) => {
                let bytes = self.inbox.as_mut().map(|inbox| inbox.read_piece(number));
                self.transfer
                    .send_piece(peer, number, bytes.and_then(Result::ok));
            }
            LinkEvent::Ready(_, LinkUpload::Page(_)) => {}
            LinkEvent::Closed(peer, Some(error)) if peer == self.sender => return Err(error.into()),
            LinkEvent::Message(peer, _) | LinkEvent::Closed(peer, _) => self.close(peer)?,
        }
        Ok(())
    }

    fn on_message(&mut self, message: OfferMessage) -> Result<(), TransferError> {
        match message {
            // The offer repeats on each new link.
            OfferMessage::Offer(_) | OfferMessage::Progress(_) => {}
            OfferMessage::Partners(partners) => {
                self.dials.clear();
                for peer in partners.into_iter().take(LINKS_MAX) {
                    if self.offer.audience.contains(&peer) && !self.links.has(peer) {
                        self.dial(peer);
                    }
                }
            }
            OfferMessage::Page(page) => {
                let number = self.awaited_pages.pop_front();
                let number = number.filter(|&at| self.offer.pages[at] == Piece::of(&page));
                self.pages[number.ok_or(Malformed::Invalid("a page differs from the offer"))?] =
                    Some(page);
            }
            OfferMessage::Unchanged => self.awaits_sender = false,
            OfferMessage::Failed(reason) => return Err(TransferError::SenderFailed(reason)),
            OfferMessage::GetPages(_)
            | OfferMessage::Step(_)
            | OfferMessage::Mismatch(_)
            | OfferMessage::Verified
            | OfferMessage::Whole
            | OfferMessage::Declined => {
                return Err(Malformed::Invalid("the sender acts as a receiver").into());
            }
        }
        Ok(())
    }

    fn on_accepted(&mut self, link: AcceptedLink) -> Result<(), TransferError> {
        let is_same = link.opening.manifest == self.opening.manifest;
        // A second `send` can get the run of one whose node has restarted.
        if link.peer == self.sender && !is_same && !self.links.has(self.sender) {
            return Err(TransferError::Withdrawn);
        }

        let is_partner =
            self.offer.audience.contains(&link.peer) && self.links.peers().len() < LINKS_MAX;
        if is_same && (link.peer == self.sender || is_partner) {
            self.add_link(link.peer, link.tunnel)?;
        }
        Ok(())
    }

    fn dial(&mut self, peer: NodeId) {
        let opening = Opening {
            is_offer: false,
            ..self.opening
        };
        let client = self.client;
        let dial = async move { (peer, node::open_link(client, peer, opening).await) };
        self.dials.push(dial.boxed_local());
    }

    fn add_link(&mut self, peer: NodeId, tunnel: Tunnel) -> Result<(), TransferError> {
        self.close(peer)?;
        self.links.insert(peer, tunnel);
        if peer == self.sender {
            self.links
                .send(peer, &OfferMessage::Progress(self.transfer.bytes()));
        }
        self.poll_transfer()
    }

    /// Errors: it is the link that should have brought the manifest.
    fn close(&mut self, peer: NodeId) -> Result<(), TransferError> {
        self.links.remove(peer);
        self.transfer.on_disconnected(self.links.now(), peer);
        if peer != self.sender {
            return Ok(());
        }

        self.awaits_sender = false;
        if self.inbox.is_none() {
            return Err(TransferError::Withdrawn);
        }
        Ok(())
    }

    fn poll_transfer(&mut self) -> Result<(), TransferError> {
        self.transfer
            .poll(self.links.now(), &self.links.peers(), |_| true);
        self.drain()
    }

    fn drain(&mut self) -> Result<(), TransferError> {
        while let Some(output) = self.transfer.poll_output() {
            match output {
                TransferOutput::Send(to, step) => self.links.send(to, &OfferMessage::Step(step)),
                TransferOutput::Read(to, number) => {
                    self.links.upload(to, LinkUpload::Piece(number));
                }
                TransferOutput::Write(number, bytes) => {
                    let inbox = self.inbox.as_mut().expect("pieces are missing");
                    inbox.write_piece(number, &bytes)?;
                    self.heard = self.links.now();
                    self.transfer.on_written(self.heard, number);
                }
                TransferOutput::Forged(from, number) if from == self.sender => {
                    return Err(TransferError::Mismatch(number));
                }
                TransferOutput::Forged(from, _) => self.close(from)?,
            }
        }
        Ok(())
    }
}

fn accept(client: &Client, run: u64) -> LocalBoxFuture<'_, Result<AcceptedLink, CallError>> {
    let params = TransferAccept {
        run: Some(run),
        ..TransferAccept::default()
    };
    async move { node::accept_link(client, &params).await }.boxed_local()
}
