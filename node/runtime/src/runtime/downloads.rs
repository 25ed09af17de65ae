//! Downloads of application programs, which are identified by their digest.
//!
//! The directory lists the holders of a program under a name derived from its digest
//! ([`opus_transport::net::record`]). Without Kademlia, only neighbours are asked.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_apps::Component;
use opus_core::{Contact, OverlayId};
use opus_dicast::DirectoryName;
use opus_fetch::{Digest, module::Command};
use opus_transport::net::record;
use tokio::sync::oneshot;

use super::ctx::RuntimeCtx;

/// The requests for programs that are being fetched.
#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// Abandoned requests are removed with the result, or with the next request for the item.
    waiting: BTreeMap<Digest, Vec<oneshot::Sender<Option<Bytes>>>>,
}

impl Downloads {
    pub(super) fn fetch(
        &mut self,
        ctx: &mut RuntimeCtx,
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
            // The caller may be gone.
            drop(reply.send(bytes.cloned()));
        }
    }

    /// Passes the holders that the directory found to the fetch machine. Returns `false` if `name`
    /// does not belong to a pending download.
    pub(super) fn on_holders(
        &mut self,
        ctx: &mut RuntimeCtx,
        name: DirectoryName,
        contacts: &[Contact],
    ) -> bool {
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
pub(super) fn app_of_item(ctx: &RuntimeCtx, digest: &Digest) -> Option<OverlayId> {
    let mut apps = ctx.site().apps().map(|row| row.app);
    let named = apps.find(|app| app.spec.components.contains(&Component::Wasm(digest.0)));
    named.map(|app| app.overlay)
}

pub(super) fn name_of_item(ctx: &RuntimeCtx, digest: &Digest) -> DirectoryName {
    DirectoryName::Label(record::label_of_item(&ctx.options.network, &digest.0))
}
