//! Requests for missing evidence, and replies to the requests of other nodes.

use opus_apps::{AppKind, Permit, PermitRole};
use opus_core::{Contact, NodeId, OverlayId};

use super::{Effect, Permits, app, needs_renewal, restricted};
use crate::{
    access::{exchange::Command, wire::Message},
    apps::Directory,
};

impl Permits {
    pub(super) fn on_message(&mut self, directory: &Directory, from: NodeId, message: Message) {
        match message {
            Message::Request { overlay, node } => self.on_request(directory, from, overlay, node),
            Message::Keys(message) => {
                let app = app(directory, message.overlay);
                if let Some((app, permit)) = app.zip(message.permit.as_deref()) {
                    self.accept(app, permit, from, PermitRole::Receive);
                }
                self.effects.push_back(Effect::Keys(from, message));
            }
            Message::Reply {
                overlay,
                permit,
                root,
            } => {
                let root = root.filter(|it| it.overlay == overlay && it.proof.is_some());
                if let Some(permit) = permit {
                    self.on_client_permit(directory, from, &permit);
                    self.on_permit(directory, overlay, &permit);
                }
                if let Some(announcement) = root {
                    self.effects.push_back(Effect::Root { from, announcement });
                }
            }
        }
        self.schedule();
    }

    /// Requests the permit and the root announcement of `node`, unless a request is open.
    pub(super) fn request(&mut self, directory: &Directory, overlay: OverlayId, node: &Contact) {
        if node.id != self.me {
            self.requests.open(self.now, overlay, node);
        }
        self.send_requests(directory);
    }

    /// Sends the requests that are due to the nodes that they concern. Every second attempt also
    /// goes to the root, which has the permits of all senders.
    pub(super) fn send_requests(&mut self, directory: &Directory) {
        for attempt in self.requests.take_due(self.now) {
            let (overlay, node) = (attempt.overlay, &attempt.node);
            self.send_request(overlay, node, node.id);
            let root = directory.live_root(overlay).map(|it| &it.root);
            if let Some(root) = root.filter(|it| it.id != node.id && attempt.number % 2 == 0) {
                self.send_request(overlay, root, node.id);
            }
        }
        self.schedule();
    }

    fn send_request(&mut self, overlay: OverlayId, to: &Contact, node: NodeId) {
        if to.id != self.me {
            self.effects.push_back(Effect::Contact(to.clone()));
            self.send(to.id, Message::Request { overlay, node });
        }
    }

    fn on_request(
        &mut self,
        directory: &Directory,
        from: NodeId,
        overlay: OverlayId,
        node: NodeId,
    ) {
        let is_restricted = restricted(directory, overlay).is_some();
        let is_service = directory
            .spec(overlay)
            .is_some_and(|it| it.kind == AppKind::Service);
        let own = self
            .client_permit(overlay, node)
            .filter(|_| is_service && node == self.me)
            .cloned();
        if !is_restricted && own.is_none() {
            return;
        }
        let permit = self.sending_permit(directory, overlay, node);
        let reply = Message::Reply {
            overlay,
            permit: permit.cloned().or(own).map(Box::new),
            root: directory.root(overlay).cloned().map(Box::new),
        };
        self.send(from, reply);
    }

    /// Handles a requested permit.
    fn on_permit(&mut self, directory: &Directory, overlay: OverlayId, permit: &Permit) {
        let node = permit.claim().node;
        let is_valid = self.requests.is_open(overlay, node)
            && restricted(directory, overlay)
                .is_some_and(|app| self.accept(app, permit, node, app.spec.sending_role()));
        if is_valid && !needs_renewal(permit.claim(), self.now_s()) {
            self.requests.close(overlay, node);
        }
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        let command = Command { to, message };
        self.effects.push_back(Effect::Command(command));
    }
}
