//! The replica's end of a tunnel.

use std::{io, sync::Arc, time::Duration};

use futures::{AsyncReadExt, StreamExt};
use libp2p::Stream;
use opus_core::NodeId;
use opus_places::{Claimant, Door};
use opus_site::routes::Unreached;
use opus_transport::{
    task::spawn,
    traffic::{Payload, SendReason},
};
use opus_tunnel::{HEADER, Hello, Opened, Side, Slot, Via, unknown_session};
use tokio::{sync::watch, time::timeout};

use super::{
    ClientOrigin, Tunnels,
    muxer::{Channel, Muxer},
    program,
    proxy::proxy,
    reach,
    sessions::{Sessions, supervise},
    substream, transfers, unordered,
};

/// Timeout for the hello, which may wait behind a full line.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Substreams whose hello is awaited. Overflow: further ones wait in the swarm's queue.
const HELLOS_MAX: usize = 2_048;
/// Sessions of this node, which may outnumber its connections. Overflow: new ones are refused.
const SESSIONS_MAX: usize = 4_096;
/// Sessions that any node admits, if only to refuse their clients with the right cause.
const SESSIONS_MIN: usize = 16;

/// Ends the sessions of other nodes when it is dropped.
struct InboundSessions(Arc<Sessions>);

impl Drop for InboundSessions {
    fn drop(&mut self) {
        self.0.close_inbound();
    }
}

/// Serves the tunnels of peers until dropped.
pub async fn serve(tunnels: Tunnels) {
    let inbound = tunnels.handle().ask(|core| core.paths().take_inbound());
    let Ok(Some(inbound)) = inbound.await else {
        return;
    };
    let _sessions = InboundSessions(Arc::clone(&tunnels.shared.sessions));
    let greetings =
        inbound.for_each_concurrent(HELLOS_MAX, |(peer, socket)| greet(&tunnels, peer, socket));
    greetings.await;
}

/// Passes a substream to the session that its hello names.
async fn greet(tunnels: &Tunnels, peer: NodeId, mut socket: Stream) {
    let mut header = [0; HEADER];
    let read = timeout(HELLO_TIMEOUT, socket.read_exact(&mut header)).await;
    let (Ok(Ok(())), Some(hello)) = (read, Hello::decode(header)) else {
        return;
    };
    let sessions = &tunnels.shared.sessions;
    let side = if hello.slot == Slot::QUERY {
        Side::Dialler
    } else {
        Side::Listener
    };
    // A node that is short of memory admits no clients, and so needs no further session.
    let limit = tunnels
        .handle()
        .traffic()
        .admission()
        .borrow()
        .clients_max
        .clamp(SESSIONS_MIN, SESSIONS_MAX);
    let muxer = match sessions.get(peer, side, hello.session) {
        Some(muxer) => muxer,
        None if hello.is_new && side == Side::Listener && sessions.len() < limit => {
            start_session(tunnels, peer, hello.session)
        }
        None => return substream::finish(socket, &unknown_session()).await,
    };
    if let Some(attachment) = muxer.with(|session| session.accept(hello)) {
        spawn(unordered::run_with(
            tunnels.handle().traffic().clone(),
            muxer,
            attachment,
            socket,
        ));
    }
}

fn start_session(tunnels: &Tunnels, peer: NodeId, id: u64) -> Muxer {
    let muxer = listener(tunnels.clone(), peer, id);
    let path = watch::Sender::new(Via::Waiting);
    tunnels
        .shared
        .sessions
        .insert(peer, &muxer, path.subscribe());
    spawn(supervise(
        tunnels.handle().clone(),
        peer,
        muxer.clone(),
        path,
    ));
    muxer
}

/// Creates the end of a session that connects each channel to a local replica.
fn listener(tunnels: Tunnels, peer: NodeId, id: u64) -> Muxer {
    let clock = tunnels.handle().clock();
    let budget = tunnels.clients().budget.clone();
    let on_open = move |channel: Channel, opened: Opened| {
        let claimant = Claimant::new(Door::Node(peer), opened.client.map(|at| at.ip()));
        let Some(permit) = tunnels.try_admit(claimant) else {
            return channel.reply(Err(Unreached::Full));
        };
        let tunnels = tunnels.clone();
        spawn(async move {
            if let Err(error) = permit
                .during(serve_channel(&tunnels, peer, channel, opened))
                .await
            {
                tracing::debug!(?peer, %error, "failed to serve a tunnel client");
            }
        });
    };
    Muxer::new(clock, id, &budget, Some(Box::new(on_open)))
}

async fn serve_channel(
    tunnels: &Tunnels,
    peer: NodeId,
    channel: Channel,
    Opened { target, client, .. }: Opened,
) -> io::Result<()> {
    if target == transfers::TARGET {
        return tunnels.serve_link(peer, channel).await;
    }

    let target = tunnels.redirect(target).await;
    if [reach::MACHINE, reach::LAN].contains(&target.service) {
        return Box::pin(tunnels.serve_visit(peer, channel, target, client)).await;
    }

    let origin = ClientOrigin {
        node: peer,
        address: client,
    };
    let program = program::reach(tunnels.handle(), target, origin).await;
    channel.reply(program.as_ref().map(drop).map_err(|why| *why));
    let mut program = program.map_err(io::Error::other)?;
    let payload = Payload::own(target.service, SendReason::Attached, Some(peer));
    let mut client = channel.counted(tunnels.handle().traffic(), payload);
    proxy(&mut client, &mut *program, tunnels.clients(), || ()).await
}
