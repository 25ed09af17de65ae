//! Carries the reports between gateways of the same names, each on a substream of its own.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use opus_core::{NodeId, codec};
use opus_site::gateways::GatewayReport;
use tokio::time::timeout;

use crate::{
    Handle, links,
    paths::LinkProtocol,
    survey::{read, write},
};

const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Reports that are read at once. Overflow: further ones wait, or are dropped.
const INBOUND_MAX: usize = 64;

/// Sends a report, unless `peer` stays unreachable. Nothing is repeated.
pub fn send(handle: &Handle, peer: NodeId, report: GatewayReport) -> BoxFuture<'_, ()> {
    let sending = async move {
        let mut link = links::open(handle, peer, LinkProtocol::GatewayReport).await;
        write(&mut link.stream, &codec::encode(&report)).await
    };

    async move {
        if timeout(REPORT_TIMEOUT, sending).await.is_err() {
            links::check(handle, peer);
        }
    }
    .boxed()
}

/// Passes on the reports of the nodes that are named, until dropped.
pub async fn receive(
    handle: &Handle,
    is_named: impl Fn(NodeId) -> bool,
    on_report: impl Fn(NodeId, GatewayReport),
) {
    let Ok(Some(inbound)) = handle.ask(|core| core.paths().take_gateway_reports()).await else {
        return;
    };

    let (is_named, on_report) = (&is_named, &on_report);
    let reports = inbound.for_each_concurrent(INBOUND_MAX, |(peer, mut stream)| async move {
        if is_named(peer)
            && let Ok(Ok(report)) = timeout(REPORT_TIMEOUT, read(&mut stream)).await
        {
            on_report(peer, report);
        }
    });
    reports.await;
}
