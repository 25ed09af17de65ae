//! The list of all replicas, which a node reads from the root page by page.
//!
//! A request is a `Find` with a cursor, so the root keeps no state for it. An older root takes it
//! for a subscription, and sends no page.

use std::time::Duration;

use opus_core::{NodeId, OverlayId, Time};

use super::{
    bypass::WITNESS_CURSOR,
    replica::Replica,
    route::ServiceRoute,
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

    /// Replies with a page, as the root or as a witness.
    pub(super) fn on_page_request(&mut self, from: NodeId, overlay: OverlayId, cursor: Cursor) {
        let after = cursor.after;
        let route = self.services.routes.get(&overlay);
        let found = if cursor == WITNESS_CURSOR {
            let is_serving = self.services.replicas.contains_key(&overlay);
            is_serving.then_some((Vec::new(), Page { after, next: None }))
        } else {
            route
                .filter(|_| self.is_root(overlay))
                .map(|it| it.page(after))
        };
        if let Some((replicas, page)) = found {
            let reply = RouteMessage::Found {
                replicas,
                need: route.map_or(0.0, ServiceRoute::need),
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
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        let advances = page.next.is_none() || page.next > page.after;
        if page.after == WITNESS_CURSOR.after {
            route.agent.awaits_witness &= route.agent.witness != Some(from);
        } else if advances && route.dialled == Some(from) {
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
