//! Programs that applications bring: fetched by their digest, and told of in the directory.
//!
//! Which nodes have one stands in Kademlia under a name that follows from the digest, beside the
//! names of sites ([`crate::net::record`]). Without Kademlia only neighbours are asked.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_apps::Component;
use opus_core::{Contact, OverlayId};
use opus_dicast::Name;
use opus_fetch::{Command, Digest, Event};
use opus_swarm::Event as Adapted;
use tokio::sync::oneshot;

use super::Core;
use crate::{
    net::record,
    traffic::{Payload, Why},
};

/// Who waits for an item. Whoever gave up is cleared away with the answer.
pub(super) type Waiting = BTreeMap<Digest, Vec<oneshot::Sender<Option<Bytes>>>>;

impl Core {
    /// Fetches an item, if this node lacks it. `None`: nobody has it.
    pub fn fetch(&mut self, digest: Digest) -> oneshot::Receiver<Option<Bytes>> {
        let (reply, answer) = oneshot::channel();
        let waiting = self.waiting.entry(digest).or_default();
        waiting.retain(|reply| !reply.is_closed());
        waiting.push(reply);
        self.behaviour().opus.fetch.command(Command::Want(digest));
        answer
    }

    /// Keeps an item, and gives it to nodes that ask.
    pub fn hold(&mut self, bytes: Bytes) {
        self.behaviour().opus.fetch.command(Command::Hold(bytes));
    }

    pub(super) fn on_fetch_event(&mut self, event: Adapted<Event>) {
        let Some(event) = self.unwrap_adapted("fetch", event) else {
            return;
        };
        match event {
            Event::Got(digest, bytes) => self.answer_fetch(digest, Some(&bytes)),
            Event::Missing(digest) => self.answer_fetch(digest, None),
            Event::Seek(digest) => self.look_up(self.name_of_item(&digest)),
            Event::Publish(digest) => {
                let hint = self.tree.hint.clone();
                let us = Contact { id: self.me, hint };
                self.publish(self.name_of_item(&digest), &[us]);
            }
            Event::Served {
                digest,
                to,
                bytes,
                is_given,
            } => self.guard.traffic().note(Payload {
                overlay: self.app_of_item(&digest),
                why: Why::Program,
                to: Some(to),
                is_own: is_given,
                bytes: bytes as u64,
            }),
            Event::Dropped(digest) => tracing::debug!(?digest, "a program made room for others"),
        }
    }

    fn answer_fetch(&mut self, digest: Digest, bytes: Option<&Bytes>) {
        for reply in self.waiting.remove(&digest).into_iter().flatten() {
            // Who gave up needs no answer.
            drop(reply.send(bytes.cloned()));
        }
    }

    /// An application whose spec names the program.
    fn app_of_item(&self, digest: &Digest) -> Option<OverlayId> {
        let mut apps = self.site().apps().map(|row| row.app);
        let named = apps.find(|app| app.spec.components.contains(&Component::Wasm(digest.0)));
        named.map(|app| app.overlay)
    }

    fn name_of_item(&self, digest: &Digest) -> Name {
        Name::Label(record::label_of_item(&self.options.network, &digest.0))
    }

    /// The directory found who is said to have something: if it is an item that is waited for,
    /// they are asked.
    pub(super) fn on_holders(&mut self, name: Name, contacts: &[Contact]) -> bool {
        let mut waited = self.waiting.keys();
        let Some(&digest) = waited.find(|digest| self.name_of_item(digest) == name) else {
            return false;
        };
        for contact in contacts {
            self.on_contact(contact);
        }
        let peers = contacts.iter().map(|contact| contact.id).collect();
        let found = Command::Found(digest, peers);
        self.behaviour().opus.fetch.command(found);
        true
    }
}
