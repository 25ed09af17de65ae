//! Carries the reports between gateways of the same names, each on a substream of its own.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use opus_core::{NodeId, codec};
use opus_site::gateways::GatewayReport;
use opus_tunnel::PathAction;
use tokio::time::timeout;

use crate::{
    Handle,
    survey::{read, write},
};

const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Reports that are read at once. Overflow: further ones wait, or are dropped.
const INBOUND_MAX: usize = 64;

/// Sends a report if `peer` is connected, and otherwise searches for it. Nothing is repeated.
pub fn send(handle: &Handle, peer: NodeId, report: GatewayReport) -> BoxFuture<'_, ()> {
    let sending = async move {
        let opening = handle.ask(move |core| {
            let opening = core.paths().open_gateway_report(peer);
            if opening.is_none() {
                core.learn_addresses(peer);
                core.paths().apply(peer, vec![PathAction::Search]);
            }
            opening
        });
        let mut stream = opening.await.ok()??.await.ok()?;
        write(&mut stream, &codec::encode(&report)).await.ok()
    };

    async move {
        if timeout(REPORT_TIMEOUT, sending).await.is_err() {
            // The peer may have restarted, and left a dead connection.
            handle.order(move |core| drop(core.paths().apply(peer, vec![PathAction::Check])));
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
