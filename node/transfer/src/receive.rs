//! The receiver: waits for an offer, and takes it through its stages.

mod session;

use std::{
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use opus_core::{Malformed, NodeId, codec};
use opus_fetch::{
    Digest,
    offer::{Offer, OfferMessage, Opening},
    tree::TreeManifest,
};
use opus_ipc::{
    client::Client,
    message::transfers::{TransferAccept, TransferConfirm},
};

use self::session::Receiving;
use crate::{
    error::{TransferError, cannot},
    inbox::{Inbox, InboxTarget},
    links::{LinkEvent, Links},
    node::{self, AcceptedLink},
};

/// An offer that this program has taken from its node. Dropping it leaves it on offer.
#[derive(Debug)]
pub struct Offered {
    pub sender: NodeId,
    pub offer: Offer,
    opening: Opening,
    links: Links,
}

/// Where a transfer goes.
#[expect(missing_debug_implementations, reason = "a writer has none")]
pub enum Destination {
    /// Into this folder. With `is_update`, files that exist are replaced.
    Folder { path: PathBuf, is_update: bool },
    /// A single file goes into this stream, once it is whole in a temporary folder.
    Stream(Box<dyn Write + Send>),
}

/// Waits for the next offer from the audience `from`, except those with the receipts `skip`.
/// Returns its receipt, even if the offer is invalid.
///
/// Errors: the node is gone.
pub async fn next_offer(
    client: &Client,
    from: &str,
    skip: &[Digest],
    patience: Duration,
) -> Result<(Digest, Result<Offered, TransferError>), TransferError> {
    let params = TransferAccept {
        run: None,
        from: from.to_owned(),
        skip: skip.iter().map(|receipt| receipt.0.into()).collect(),
    };
    let offered = async {
        let link = node::accept_link(client, &params).await?;
        let receipt = link.opening.receipt(link.peer);
        Ok((receipt, Offered::read(link, patience).await))
    };
    node::while_node_lives(client, offered).await
}

impl Offered {
    /// Ends the transfer for this machine.
    pub async fn decline(mut self) {
        self.links.finish(&OfferMessage::Declined).await;
    }

    /// Receives everything. `me` is this node, and `patience` the time for which the sender may be
    /// away. Calls `report` regularly with the bytes so far.
    pub async fn take(
        self,
        client: &Client,
        me: NodeId,
        patience: Duration,
        destination: Destination,
        mut report: impl FnMut(u64),
    ) -> Result<(), TransferError> {
        let mut session = Receiving::new(client, me, patience, self, &mut report);
        let taken = node::while_node_lives(client, receive(&mut session, destination)).await;
        session.finish(taken.as_ref().err()).await;
        taken
    }

    async fn read(link: AcceptedLink, patience: Duration) -> Result<Self, TransferError> {
        let mut links = Links::new();
        links.insert(link.peer, link.tunnel);

        let refusal = loop {
            match links.next().await {
                LinkEvent::Message(sender, OfferMessage::Offer(offer))
                    if offer.digest() == link.opening.manifest =>
                {
                    return Ok(Self {
                        sender,
                        offer: *offer,
                        opening: link.opening,
                        links,
                    });
                }
                LinkEvent::Message(..) => break Malformed::Invalid("it begins with no offer"),
                LinkEvent::Closed(_, Some(error)) => break error,
                LinkEvent::Tick if links.now().since(opus_core::Time::ZERO) < patience => {}
                LinkEvent::Tick | LinkEvent::Ready(..) | LinkEvent::Closed(_, None) => {
                    return Err(TransferError::Withdrawn);
                }
            }
        };
        Err(refusal.into())
    }
}

async fn receive(session: &mut Receiving<'_>, to: Destination) -> Result<(), TransferError> {
    let (sender, offer) = (session.sender, session.offer.clone());
    let subject = offer.subject(sender);
    let (path, target, stream) = match to {
        Destination::Folder { path, is_update } => {
            let (folder, offer) = (path.clone(), offer.clone());
            let survey = move || InboxTarget::survey(folder, subject, &offer, is_update);
            (path, session.during(survey).await?, None)
        }
        Destination::Stream(_) if (offer.entries, offer.files) != (1, 1) => {
            return Err(TransferError::NoSingleFile);
        }
        Destination::Stream(stream) => {
            // All pipes have the same name, so only the run tells them apart.
            let (path, run) = (std::env::temp_dir(), session.opening.run);
            let stage = Digest::of(&codec::encode(&(sender, run)));
            session.is_temporary = true;
            (
                path.clone(),
                InboxTarget::temporary(path, stage)?,
                Some(stream),
            )
        }
    };
    let pages = session
        .fetch_pages(target.known_pages(&offer.pages))
        .await?;

    let open = move || {
        let manifest = TreeManifest::decode(pages)?;
        // The user has agreed to the offer, and the survey has checked only its names.
        if Offer::of(&manifest, offer.audience.clone()) != offer {
            return Err(Malformed::Invalid("the list of files differs from the offer").into());
        }
        Inbox::open(target, manifest)
    };
    let (inbox, inventory) = session.during(open).await?;
    session.fetch_pieces(inbox, inventory).await?;

    let pending = session.seal()?;
    (session.during(move || pending.wait().map_err(cannot("sync", &path)))).await?;
    let mut inbox = session.await_sender().await?;

    let place = move || {
        let Some(mut stream) = stream else {
            inbox.place()?;
            return Ok(Some(inbox));
        };
        // Nothing stays in the temporary folder if a signal ends the output.
        let file = inbox.only_file();
        inbox.remove_stage();
        copy_out(file?, &mut stream).map(|()| None)
    };
    let inbox = session.during(place).await?;

    // Until the node has the receipt, the stage shows that the names are this transfer's own.
    let confirm = TransferConfirm {
        subject: subject.0.into(),
        receipt: session.opening.receipt(sender).0.into(),
    };
    node::insist(async || session.client.call(&confirm).await).await?;
    if let Some(inbox) = inbox {
        inbox.remove_stage();
    }
    Ok(())
}

fn copy_out(file: File, to: &mut dyn Write) -> Result<(), TransferError> {
    let mut from = io::BufReader::with_capacity(opus_fetch::manifest::PIECE_BYTES, file);
    let copied = io::copy(&mut from, to).and_then(|_| to.flush());
    copied.map_err(cannot("write to", Path::new("standard output")))
}
