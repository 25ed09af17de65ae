//! `node.ping`: a fresh measurement of the path to one node.
//!
//! It times the negotiation of substreams, which nodes answer on any connection.
//! The probe never uses circuits, and libp2p's ping runs only at its own interval.

use std::time::Duration;

use opus_apps::PeerName;
use opus_core::NodeId;
use opus_ipc::message::{
    Code, Fault, Role, Via,
    survey::{NodePing, Pinged},
};
use opus_member::names::{ID_LETTERS_MIN, ID_PREFIX};
use opus_runtime::{
    Core, Handle, Stopped, links,
    paths::{LinkPath, LinkProtocol},
};
use opus_tunnel::Carrier;
use tokio::time::{sleep, timeout};

use super::{ctx::ServiceCtx, machines, network};

/// Concurrent pings. Too many substreams end their connection. Overflow: `busy`.
pub(super) const PINGS_MAX: usize = 16;
const SAMPLES: usize = 3;
const WAIT_MS_MAX: u64 = 60_000;
/// Hole punching succeeds within this time, or fails.
const PUNCH_WAIT: Duration = Duration::from_millis(1_500);

pub(super) async fn ping(ctx: &ServiceCtx, role: Role, params: NodePing) -> Result<Pinged, Fault> {
    let handle = &ctx.handle;
    network::require_not_expelled(handle)?;
    // A ping does no harm, so any start of an id will do.
    let letters_min = if params.peer.contains(ID_PREFIX) {
        0
    } else {
        ID_LETTERS_MIN
    };
    let node = machines::select(ctx, role, &params.peer, letters_min).await?;
    let peer = PeerName(node).to_string();
    if node == handle.me() {
        let msg = format!("{peer} is this node; name another one");
        return Err(Fault::new(Code::BadRequest, msg).help("opus-node peers"));
    }
    if is_expelled(handle, node) {
        return Err(Fault::new(
            Code::Denied,
            format!("{peer} is expelled from the network"),
        ));
    }
    let Ok(_turn) = ctx.pings.try_acquire() else {
        let msg = format!("{PINGS_MAX} pings are running; try again");
        return Err(Fault::new(Code::Busy, msg).retry_ms(1_000));
    };
    let wait = Duration::from_millis(params.wait_ms.min(WAIT_MS_MAX));
    let Ok(measured) = timeout(wait, measure(handle, node, PUNCH_WAIT.min(wait / 2))).await else {
        let (cause, fix) = handle.ask(move |core| explain_silence(core, node)).await?;
        let fault = Fault::new(Code::Deadline, format!("no reply within {wait:?}: {cause}"));
        return Err(fault.help(fix));
    };
    let (path, trips_ms) = measured?;
    let (via, transport) = match path.carrier {
        Carrier::Loopback | Carrier::Tcp => (Via::Direct, "tcp"),
        Carrier::Quic | Carrier::LocalQuic => (Via::Direct, "quic"),
        Carrier::Circuit => (Via::Relay, "circuit"),
    };
    Ok(Pinged {
        peer,
        label: machines::names(handle, role).remove(&node),
        via,
        transport: transport.to_owned(),
        relay: path.relay.map(|it| it.to_string()),
        rtt_ms: trips_ms.iter().copied().fold(f64::MAX, f64::min),
        rtt_max_ms: trips_ms.iter().copied().fold(0.0, f64::max),
    })
}

/// Returns the cause and the remedy.
pub(super) fn explain_silence(core: &mut Core, node: NodeId) -> (String, String) {
    let peer = PeerName(node).to_string();
    if let Some((_, other)) = core.other_wires().find(|(other, _)| *other == node) {
        return other.explain(&peer);
    }

    let (cause, fix) = core.paths().obstacle(&[node]).unwrap_or_else(|| {
        (
            format!("the connection to {peer} is silent"),
            "check the lines of both nodes",
        )
    });
    (cause, format!("check that the node runs; {fix}"))
}

pub(super) fn is_expelled(handle: &Handle, node: NodeId) -> bool {
    handle
        .gatekeeper()
        .is_some_and(|it| it.read().expelled().contains(&node))
}

/// Returns round trips on one path, in ms. A new circuit gets `punch_wait` to become direct.
async fn measure(
    handle: &Handle,
    node: NodeId,
    punch_wait: Duration,
) -> Result<(LinkPath, Vec<f64>), Stopped> {
    let mut trips_ms = Vec::new();
    let mut last_path = None;
    let mut has_dialled = !handle
        .ask(move |core| core.paths().is_connected(node))
        .await?;
    loop {
        let links::OpenLink {
            path, round_trip, ..
        } = links::open(handle, node, LinkProtocol::Survey).await;
        if std::mem::take(&mut has_dialled) && path.carrier == Carrier::Circuit {
            sleep(punch_wait).await;
        }
        if last_path.replace(path) != Some(path) {
            trips_ms.clear();
        }
        trips_ms.push(round_trip.as_micros() as f64 / 1e3);
        if trips_ms.len() == SAMPLES {
            return Ok((path, trips_ms));
        }
    }
}
