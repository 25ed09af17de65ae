//! Requests for pages of a root's table of replicas.

use opus_core::{NodeId, OverlayId};
use opus_site::{
    Command,
    routes::{Page, Replica},
};
use tokio::sync::oneshot;

use super::{addresses, node_routes::NodeRoutes};
use crate::runtime::ctx::RuntimeCtx;

/// Maximum number of waiting requests. Overflow: the channel of a further one closes.
const WAITING_MAX: usize = 256;

/// A page of the replicas of a service.
#[derive(Clone, Debug)]
pub struct TablePage {
    /// The entry of each node, and how this node's clients reach its replicas.
    pub nodes: Vec<(Replica, NodeRoutes)>,
    /// The cursor of the next page, if there is one.
    pub next: Option<NodeId>,
}

/// A service, and the cursor of one of its pages.
type PageKey = (OverlayId, Option<NodeId>);

/// The requests that wait for a page.
#[derive(Debug, Default)]
pub(in crate::runtime) struct PageRequests(Vec<(PageKey, oneshot::Sender<TablePage>)>);

impl PageRequests {
    /// Requests a page once. The reply may never come.
    pub(in crate::runtime) fn request(
        &mut self,
        ctx: &mut RuntimeCtx,
        overlay: OverlayId,
        after: Option<NodeId>,
    ) -> oneshot::Receiver<TablePage> {
        let (reply, page) = oneshot::channel();
        self.0.retain(|(_, reply)| !reply.is_closed());
        if self.0.len() < WAITING_MAX {
            self.0.push(((overlay, after), reply));
            ctx.site_command(Command::ListReplicas { overlay, after });
        }
        page
    }

    pub(in crate::runtime) fn on_page(
        &mut self,
        ctx: &RuntimeCtx,
        overlay: OverlayId,
        replicas: Vec<Replica>,
        Page { after, next }: Page,
    ) {
        let with_routes = |replica| {
            let routes = addresses::for_clients(ctx, &replica);
            (replica, routes)
        };
        let nodes = replicas.into_iter().map(with_routes).collect();
        let page = TablePage { nodes, next };
        for (_, reply) in self.0.extract_if(.., |(of, _)| *of == (overlay, after)) {
            // The reader may have stopped waiting.
            drop(reply.send(page.clone()));
        }
    }
}
