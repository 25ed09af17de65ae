//! The list of all replicas, which a node reads from the root page by page.
//!
//! A request is a `Find` with a cursor, so the root keeps no state for it.

use std::time::Duration;

use opus_core::{NodeId, OverlayId, Time};

use super::{
    replica::Replica,
    router::Router,
    wire::{Cursor, Page, RouteMessage},
};
use crate::command::Event;

/// Time for which a reader subscribes at the root, which keeps their connection open.
const READING_TIME: Duration = Duration::from_secs(10);

impl Router<'_> {
    /// Requests the page that follows the node `after`. Without a connection to the root, it only
    /// dials.
    pub(crate) fn request_page(&mut self, now: Time, overlay: OverlayId, after: Option<NodeId>) {
        let is_root = self.is_root(overlay);
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        if is_root {
            let (replicas, page) = route.page(after);
            self.emit_page(overlay, replicas, page);
            return;
        }
        route.agent.bypass_until = route.agent.bypass_until.max(now + READING_TIME);
        if route.dialled.is_none() {
            self.subscribe_upstream(now, overlay);
        }
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        let root = route.dialled.filter(|&root| self.ctx.is_connected(root));
        if let Some(root) = root.filter(|_| route.take_page()) {
            let request = RouteMessage::Find {
                place: self.ctx.position,
                asks: route.lookups_per_s(),
                page: Some(Cursor { after }),
            };
            self.send(root, overlay, request);
        }
    }

    /// At the root: replies with a page.
    pub(super) fn on_page_request(&mut self, from: NodeId, overlay: OverlayId, cursor: Cursor) {
        if self.is_root(overlay)
            && let Some(route) = self.services.routes.get(&overlay)
        {
            let (replicas, page) = route.page(cursor.after);
            let reply = RouteMessage::Found {
                replicas,
                need: route.need(),
                settled: false,
                page: Some(page),
            };
            self.send(from, overlay, reply);
        }
    }

    /// Handles a page. One that does not advance would make its reader loop.
    pub(super) fn on_page(
        &mut self,
        from: NodeId,
        overlay: OverlayId,
        mut replicas: Vec<Replica>,
        page: Page,
    ) {
        let Some(route) = self.services.routes.get(&overlay) else {
            return;
        };
        let advances = page.next.is_none() || page.next > page.after;
        if advances && route.dialled == Some(from) {
            replicas.retain(|replica| self.verify(overlay, replica));
            self.emit_page(overlay, replicas, page);
        }
    }

    fn emit_page(&mut self, overlay: OverlayId, replicas: Vec<Replica>, page: Page) {
        self.ctx.emit(Event::ReplicaPage {
            overlay,
            replicas,
            page,
        });
    }
}
