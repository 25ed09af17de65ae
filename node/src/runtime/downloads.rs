//! Programs that applications bring: fetched by their digest, and told of in the directory.
//!
//! Which nodes have one stands in Kademlia under a name that follows from the digest, beside the
//! names of sites ([`crate::net::record`]). Without Kademlia only neighbours are asked.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_apps::Component;
use opus_core::{Contact, OverlayId};
use opus_dicast::Name;
use opus_fetch::{Command, Digest};
use tokio::sync::oneshot;

use super::ctx::Ctx;
use crate::net::record;

/// The requests for programs that are being fetched.
#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// Abandoned requests are removed with the result, or with the next request for the item.
    waiting: BTreeMap<Digest, Vec<oneshot::Sender<Option<Bytes>>>>,
}

impl Downloads {
    pub(super) fn fetch(
        &mut self,
        ctx: &mut Ctx,
        digest: Digest,
    ) -> oneshot::Receiver<Option<Bytes>> {
        let (reply, answer) = oneshot::channel();
        let waiting = self.waiting.entry(digest).or_default();
        waiting.retain(|reply| !reply.is_closed());
        waiting.push(reply);
        ctx.behaviour().opus.fetch.command(Command::Want(digest));
        answer
    }

    pub(super) fn finish(&mut self, digest: Digest, bytes: Option<&Bytes>) {
        for reply in self.waiting.remove(&digest).into_iter().flatten() {
            // Who gave up needs no answer.
            drop(reply.send(bytes.cloned()));
        }
    }

    /// The directory found who is said to have something: if it is an item that is waited for,
    /// they are asked.
    pub(super) fn on_holders(&mut self, ctx: &mut Ctx, name: Name, contacts: &[Contact]) -> bool {
        let mut waited = self.waiting.keys();
        let Some(&digest) = waited.find(|digest| name_of_item(ctx, digest) == name) else {
            return false;
        };
        for contact in contacts {
            ctx.prepare_dial(contact);
        }
        let peers = contacts.iter().map(|contact| contact.id).collect();
        let found = Command::Found(digest, peers);
        ctx.behaviour().opus.fetch.command(found);
        true
    }
}

/// An application whose spec names the program.
pub(super) fn app_of_item(ctx: &Ctx, digest: &Digest) -> Option<OverlayId> {
    let mut apps = ctx.site().apps().map(|row| row.app);
    let named = apps.find(|app| app.spec.components.contains(&Component::Wasm(digest.0)));
    named.map(|app| app.overlay)
}

pub(super) fn name_of_item(ctx: &Ctx, digest: &Digest) -> Name {
    Name::Label(record::label_of_item(&ctx.options.network, &digest.0))
}
