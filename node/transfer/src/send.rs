//! The sender: offers its files to each receiver until that one has them, and serves the pieces.

use std::{collections::BTreeMap, time::Duration};

use futures::{FutureExt, StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use opus_core::{NodeId, Rng, Seed, Time};
use opus_fetch::{
    Digest, PieceTransfer, TransferOutput,
    manifest::Piece,
    offer::{Offer, OfferMessage, Opening},
    tree::TreeError,
};
use opus_ipc::{
    client::{CallError, Client},
    message::transfers::{TransferBegin, TransferRun},
    tunnel::Tunnel,
};
use rand::seq::IteratorRandom;
use tokio::{sync::Semaphore, time::sleep};

use crate::{
    error::TransferError,
    links::{LinkEvent, LinkUpload, Links},
    local_tree::LocalTree,
    node::{self, RETRY_PAUSE},
};

/// Links that are being opened. Each takes one of its user's 256 connections to the node.
const DIALS_MAX: usize = 64;
/// The receivers to which a new one links.
const PARTNERS: usize = 8;

/// The terms of one `send`.
#[derive(Clone, Copy, Debug)]
pub struct SendTerms {
    /// This node.
    pub me: NodeId,
    /// From [`begin_run`].
    pub run: u64,
    /// The time that a machine has to start receiving, or to start again.
    pub wait: Option<Duration>,
    /// The silence after which a receiver counts as gone.
    pub patience: Duration,
}

/// A machine of the audience.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipient {
    pub node: NodeId,
    /// A guest neither learns of the other receivers, nor serves them.
    pub is_guest: bool,
    pub state: RecipientState,
    /// The cause of its last failure.
    pub problem: Option<String>,
}

/// The progress of a [`Recipient`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecipientState {
    /// No `receive` has taken the offer.
    Waiting,
    /// It has so many bytes.
    Receiving(u64),
    /// It has verified and synced everything.
    Whole,
    /// Its user has declined, or the network excludes it.
    Refused,
    /// It did not start in time.
    TimedOut,
}

struct Sending<'a> {
    client: &'a Client,
    terms: SendTerms,
    tree: &'a mut LocalTree,
    offer: Offer,
    transfer: PieceTransfer,
    rng: Rng,
    links: Links,
    turns: &'a Semaphore,
    dials: FuturesUnordered<LocalBoxFuture<'a, (NodeId, Result<Tunnel, CallError>)>>,
    recipients: &'a mut [Recipient],
    watches: BTreeMap<NodeId, RecipientWatch>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RecipientWatch {
    /// Its place among the recipients.
    position: usize,
    heard: Time,
    /// The start of its wait: when it last had any bytes. A loop of `receive` that fails before its
    /// first byte thus does not prolong that.
    active: Time,
    /// Whether the files were unchanged when it had all pieces.
    is_checked: bool,
}

/// Returns the run of an interrupted `send` with the same `key`, or else the `new` one.
pub async fn begin_run(client: &Client, key: Digest, new: u64) -> Result<u64, TransferError> {
    let params = TransferBegin {
        key: key.0.into(),
        run: new,
    };
    let begun = async { Ok(node::insist(async || client.call(&params).await).await?.run) };
    node::while_node_lives(client, begun).await
}

/// Sends `tree` until none of the `recipients` is waiting or receiving. Calls `report` regularly.
///
/// Errors: a file has changed or is unreadable, or the node is gone.
pub async fn send(
    client: &Client,
    terms: SendTerms,
    tree: &mut LocalTree,
    recipients: &mut [Recipient],
    report: impl FnMut(&[Recipient]),
) -> Result<(), TransferError> {
    let members = recipients.iter().filter(|recipient| !recipient.is_guest);
    let offer = Offer::of(tree.manifest(), members.map(|member| member.node).collect());
    let too_large = |_| TransferError::Unlisted(tree.path(0), TreeError::TooLarge);
    offer.check().map_err(too_large)?;

    let (me, seed) = (terms.me, Seed::new(terms.run));
    let mut transfer = PieceTransfer::new(Time::ZERO, me, me, usize::MAX, seed);
    let inventory = tree.manifest().pieces().map(|piece| (piece, true));
    transfer.set_inventory(Time::ZERO, &inventory.collect::<Vec<_>>());

    let turns = Semaphore::new(DIALS_MAX);
    let watch_of = |(position, recipient): (usize, &Recipient)| {
        let watch = RecipientWatch {
            position,
            ..RecipientWatch::default()
        };
        (recipient.node, watch)
    };
    let mut sending = Sending {
        client,
        terms,
        tree,
        offer,
        transfer,
        rng: seed.rng(),
        links: Links::new(),
        turns: &turns,
        dials: FuturesUnordered::new(),
        watches: recipients.iter().enumerate().map(watch_of).collect(),
        recipients,
    };

    node::while_node_lives(client, async {
        let sent = sending.run(report).await;
        if let Err(error) = &sent {
            sending.give_up(error).await;
        }
        drop(sending);

        let end = TransferRun { run: terms.run };
        node::insist(async || client.call(&end).await).await?;
        sent
    })
    .await
}

impl Sending<'_> {
    async fn run(&mut self, mut report: impl FnMut(&[Recipient])) -> Result<(), TransferError> {
        for at in 0..self.recipients.len() {
            self.dial(self.recipients[at].node, Duration::ZERO);
        }

        while self.recipients.iter().any(Recipient::is_open) {
            let event = tokio::select! {
                event = self.links.next() => event,
                Some((peer, opened)) = self.dials.next() => {
                    self.on_dialled(peer, opened);
                    continue;
                }
            };
            match event {
                LinkEvent::Tick => {
                    self.on_tick();
                    report(self.recipients);
                }
                LinkEvent::Message(peer, message) => self.on_message(peer, message)?,
                LinkEvent::Ready(peer, upload) => self.upload(peer, upload)?,
                LinkEvent::Closed(peer, _) => self.on_closed(peer),
            }

            while let Some(output) = self.transfer.poll_output() {
                match output {
                    TransferOutput::Send(to, step) => {
                        self.links.send(to, &OfferMessage::Step(step));
                    }
                    TransferOutput::Read(to, number) => {
                        self.links.upload(to, LinkUpload::Piece(number));
                    }
                    // It requests nothing.
                    TransferOutput::Write(..) | TransferOutput::Forged(..) => {}
                }
            }
        }
        Ok(())
    }

    /// Passes `error` to the receivers that have taken the offer.
    async fn give_up(&mut self, error: &TransferError) {
        for recipient in &*self.recipients {
            if !matches!(recipient.state, RecipientState::Receiving(_)) {
                self.links.remove(recipient.node);
            }
        }
        self.links
            .finish(&OfferMessage::Failed(error.to_string()))
            .await;
    }

    fn dial(&mut self, peer: NodeId, pause: Duration) {
        let opening = Opening {
            run: self.terms.run,
            manifest: self.offer.digest(),
            is_offer: true,
        };
        let (client, turns) = (self.client, self.turns);
        let dial = async move {
            sleep(pause).await;
            let _turn = turns.acquire().await;
            (peer, node::open_link(client, peer, opening).await)
        };
        self.dials.push(dial.boxed_local());
    }

    fn on_dialled(&mut self, peer: NodeId, opened: Result<Tunnel, CallError>) {
        let recipient = &mut self.recipients[self.watches[&peer].position];
        if !recipient.is_open() {
            return;
        }

        match opened {
            Ok(tunnel) => {
                let mut offer = self.offer.clone();
                if recipient.is_guest {
                    offer.audience.clear();
                }
                self.links.insert(peer, tunnel);
                self.links.send(peer, &OfferMessage::Offer(offer.into()));
            }
            Err(error) => {
                if let Some(fault) = error.fault() {
                    recipient.problem = Some(fault.msg.clone());
                }
                if node::is_final(&error) {
                    recipient.state = RecipientState::Refused;
                } else {
                    self.dial(peer, RETRY_PAUSE);
                }
            }
        }
    }

    fn on_tick(&mut self) {
        let now = self.links.now();
        for at in 0..self.recipients.len() {
            let Recipient { node, state, .. } = self.recipients[at];
            let RecipientWatch { heard, active, .. } = self.watches[&node];
            match state {
                RecipientState::Waiting
                    if self
                        .terms
                        .wait
                        .is_some_and(|wait| now.since(active) >= wait) =>
                {
                    self.close(node, RecipientState::TimedOut);
                }
                RecipientState::Receiving(_) if now.since(heard) >= self.terms.patience => {
                    self.on_lost(node);
                }
                RecipientState::Receiving(_) => self.links.send(node, &OfferMessage::Progress(0)),
                RecipientState::Waiting
                | RecipientState::Whole
                | RecipientState::Refused
                | RecipientState::TimedOut => {}
            }
        }
    }

    fn on_message(&mut self, peer: NodeId, message: OfferMessage) -> Result<(), TransferError> {
        let now = self.links.now();
        match message {
            OfferMessage::Progress(bytes) => self.on_progress(peer, bytes),
            OfferMessage::GetPages(numbers) => {
                for number in numbers {
                    self.links.upload(peer, LinkUpload::Page(number));
                }
            }
            OfferMessage::Step(step) => self.transfer.on_step(now, peer, step),
            OfferMessage::Verified => {
                self.check_for(peer)?;
                self.links.send(peer, &OfferMessage::Unchanged);
            }
            OfferMessage::Whole => {
                self.check_for(peer)?;
                self.recipient(peer).problem = None;
                self.close(peer, RecipientState::Whole);
            }
            OfferMessage::Declined => {
                self.recipient(peer).problem = Some("its user has declined".to_owned());
                self.close(peer, RecipientState::Refused);
            }
            OfferMessage::Mismatch(number) => {
                self.verify(number)?;
                self.on_failed(peer, "a piece was damaged on its way".to_owned());
            }
            OfferMessage::Failed(reason) => self.on_failed(peer, reason),
            OfferMessage::Offer(_)
            | OfferMessage::Partners(_)
            | OfferMessage::Page(_)
            | OfferMessage::Unchanged => self.on_lost(peer),
        }
        Ok(())
    }

    fn on_progress(&mut self, peer: NodeId, bytes: u64) {
        let now = self.links.now();
        let watch = self.watch(peer);
        watch.heard = now;
        if bytes > 0 {
            watch.active = now;
        }

        let state = RecipientState::Receiving(bytes.min(self.offer.bytes));
        let recipient = self.recipient(peer);
        if std::mem::replace(&mut recipient.state, state) != RecipientState::Waiting {
            return;
        }

        recipient.problem = None;
        if !recipient.is_guest {
            let others = self.recipients.iter().filter(|other| {
                let is_receiving = matches!(other.state, RecipientState::Receiving(_));
                is_receiving && !other.is_guest && other.node != peer
            });
            let partners = others
                .map(|other| other.node)
                .sample(&mut self.rng, PARTNERS);
            self.links.send(peer, &OfferMessage::Partners(partners));
        }
    }

    fn upload(&mut self, peer: NodeId, upload: LinkUpload) -> Result<(), TransferError> {
        match upload {
            LinkUpload::Page(number) => match self.tree.manifest().pages().get(number) {
                Some((_, page)) => self.links.send(peer, &OfferMessage::Page(page.clone())),
                None => self.on_lost(peer),
            },
            LinkUpload::Piece(number) => {
                let bytes = self.tree.read_piece(number)?;
                self.transfer.send_piece(peer, number, Some(bytes));
            }
        }
        Ok(())
    }

    /// Errors: a file has changed before `peer` had all pieces, as far as this command can know.
    fn check_for(&mut self, peer: NodeId) -> Result<(), TransferError> {
        if std::mem::replace(&mut self.watch(peer).is_checked, true) {
            return Ok(());
        }
        self.tree.check_all()
    }

    /// Errors: a piece has changed, although its file has the same size and time.
    fn verify(&mut self, number: usize) -> Result<(), TransferError> {
        let Some(listed) = self.tree.manifest().piece(number) else {
            return Ok(());
        };
        if Piece::of(&self.tree.read_piece(number)?) == listed {
            return Ok(());
        }

        let first = self.tree.manifest().extents(number).next();
        let path = self.tree.path(first.expect("a piece is never empty").entry);
        Err(TransferError::Changed(path))
    }

    fn on_failed(&mut self, peer: NodeId, reason: String) {
        self.recipient(peer).problem = Some(reason);
        self.on_lost(peer);
    }

    /// A receiver that still hashes its earlier copy has no bytes, but has started in time.
    fn on_closed(&mut self, peer: NodeId) {
        if self.recipient(peer).state != RecipientState::Waiting {
            self.watch(peer).active = self.links.now();
        }
        self.on_lost(peer);
    }

    /// Offers the transfer again.
    fn on_lost(&mut self, peer: NodeId) {
        self.close(peer, RecipientState::Waiting);
        self.watch(peer).is_checked = false;
        self.dial(peer, RETRY_PAUSE);
    }

    fn close(&mut self, peer: NodeId, state: RecipientState) {
        self.links.remove(peer);
        self.transfer.on_disconnected(self.links.now(), peer);
        self.recipient(peer).state = state;
    }

    fn watch(&mut self, peer: NodeId) -> &mut RecipientWatch {
        self.watches
            .get_mut(&peer)
            .expect("links lead to recipients")
    }

    fn recipient(&mut self, peer: NodeId) -> &mut Recipient {
        &mut self.recipients[self.watches[&peer].position]
    }
}

impl Recipient {
    const fn is_open(&self) -> bool {
        matches!(
            self.state,
            RecipientState::Waiting | RecipientState::Receiving(_)
        )
    }
}
