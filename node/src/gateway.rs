//! The gateway: a port of this node behind which a service is, for clients that know neither names
//! nor `route.resolve`.
//!
//! Each connection goes to a replica that was drawn for it by weight, and to the next one if that
//! does not answer soon: through a [`tunnel`](crate::tunnel), or directly if it is at this node.
//! Bytes are passed on as they come; an end of one side is passed on too. Nothing is sent twice:
//! once a replica was reached, its end is the client's end.

use std::{io, net::SocketAddr, str::FromStr, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use opus_apps::AppRef;
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_util::compat::FuturesAsyncReadCompatExt;

use crate::{
    runtime::{Followed, Handle},
    traffic::{Admission, Counted, Payload, Why, metered_socket},
    tunnel::{Reached, Tunnels, pass_on, places_of_files},
};

/// Clients of all gateways at a time, as far as the system lets the node have files: each takes up
/// to two, and half of all are for them. Overflow: a further one waits to be accepted.
const CLIENTS_MAX: u64 = 4_096;
/// Replicas that are tried for a client.
const TRIES: usize = 4;
/// Who has not taken the client by then gets a rival: longer than most need to answer.
const HESITATES: Duration = Duration::from_millis(500);
/// A client waits for so long until a replica takes it: a way to a node behind a router takes
/// several round trips.
const CONNECT: Duration = Duration::from_secs(5);
/// A client waits for so long until somebody serves.
const FIRST_WAIT: Duration = Duration::from_secs(5);
/// After an error of accepting, and before another look for a spec or a replica.
const PAUSE: Duration = Duration::from_millis(200);

/// One port, and the service behind it: `APP=IP:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gate {
    /// Which service.
    pub app: AppRef,
    /// Where clients come.
    pub listen: SocketAddr,
}

impl FromStr for Gate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (app, listen) = text.split_once('=').ok_or("is not APP=IP:PORT")?;
        Ok(Self {
            app: app.parse().map_err(|error| format!("{app:?}: {error}"))?,
            listen: listen
                .parse()
                .map_err(|_| format!("{listen:?} is no address and port"))?,
        })
    }
}

/// Listens for clients. Errors: the address cannot be bound.
pub(crate) async fn bind(gate: &Gate) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(gate.listen).await?;
    tracing::info!("clients of {} at {}", gate.app, listener.local_addr()?);
    Ok(listener)
}

/// Places for the clients of all gateways of a node.
pub(crate) fn places_for_clients() -> Arc<Semaphore> {
    places_of_files(4, CLIENTS_MAX)
}

/// Passes clients on until it is dropped. Outside loopback, the port is closed while the month has
/// no budget for clients.
pub(crate) async fn run(
    listener: TcpListener,
    app: AppRef,
    tunnels: Tunnels,
    clients: Arc<Semaphore>,
) {
    let mut admission = tunnels.handle().traffic().admission();
    let Ok(address) = listener.local_addr() else {
        return;
    };
    // The kernel accepts connections and their first bytes by itself, with the listener's buffer.
    let terms_of = |it: &Admission| {
        let terms = (it.is_open, it.receive_buffer);
        if address.ip().is_loopback() {
            (true, None)
        } else {
            terms
        }
    };
    let mut first = Some(listener);
    while !clients.is_closed() {
        let terms @ (is_open, buffer) = terms_of(&admission.borrow());
        let bound = first.take();
        let serve = async {
            let Some(listener) = listen(bound, address, is_open).await else {
                return;
            };
            if let Some(bytes) = buffer {
                drop(SockRef::from(&listener).set_recv_buffer_size(bytes));
            }
            accept(&listener, &app, &tunnels, &clients).await;
        };
        tokio::select! {
            () = serve => sleep(PAUSE).await,
            _ = async { admission.wait_for(|it| terms_of(it) != terms).await.is_ok() } => {}
        }
    }
}

/// The listener that is bound already, or a new one. `None` while the gateway is closed.
async fn listen(
    bound: Option<TcpListener>,
    address: SocketAddr,
    is_open: bool,
) -> Option<TcpListener> {
    if bound.is_some() || !is_open {
        return bound.filter(|_| is_open);
    }
    let failed = |error: &io::Error| tracing::debug!(%address, %error, "failed to reopen gateway");
    TcpListener::bind(address).await.inspect_err(failed).ok()
}

async fn accept(listener: &TcpListener, app: &AppRef, tunnels: &Tunnels, clients: &Arc<Semaphore>) {
    let (admission, places) = (tunnels.handle().traffic().admission(), places_for_clients());
    while let Ok(place) = Arc::clone(clients).acquire_owned().await {
        let Ok((client, _)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        // Each gateway holds a place while it waits, so the count may be a few too high.
        let others = || {
            places
                .available_permits()
                .saturating_sub(clients.available_permits() + 1)
        };
        while others() >= admission.borrow().clients_max {
            sleep(PAUSE).await;
        }
        let (app, tunnels) = (app.clone(), tunnels.clone());
        tokio::spawn(async move {
            if let Err(error) = serve(client, &app, &tunnels).await {
                tracing::debug!(%app, %error, "a client was not served");
            }
            drop(place);
        });
    }
}

async fn serve(client: TcpStream, app: &AppRef, tunnels: &Tunnels) -> io::Result<()> {
    client.set_nodelay(true)?;
    let traffic = tunnels.handle().traffic();
    let (client, is_remote) = metered_socket(client, traffic)?;
    let passed = async {
        let service = follow(app, tunnels.handle()).await?;
        let replica = connect(&service, tunnels).await?;
        let payload = is_remote.then(|| Payload::own(service.overlay, Why::Gateway, None));
        let client = Counted::new(client, traffic, payload).compat();
        match replica {
            Reached::Here(program) => pass_on(client, program).await,
            Reached::There(tunnel, _place) => pass_on(client, tunnel).await,
        }
    };
    let mut admission = traffic.admission();
    let is_closed = async { admission.wait_for(|it| !it.is_open).await.is_ok() };
    tokio::select! {
        passed = passed => passed,
        true = is_closed, if is_remote => Err(io::Error::other("limits.month is used up")),
    }
}

/// The spec may still be on its way to this node.
async fn follow(app: &AppRef, handle: &Handle) -> io::Result<Arc<Followed>> {
    let seek = async {
        loop {
            let wanted = app.clone();
            let followed = handle.ask(move |core| core.follow(&wanted)).await;
            match followed.map_err(io::Error::other)? {
                Ok(service) => return Ok(service),
                Err(_) => sleep(PAUSE).await,
            }
        }
    };
    timeout(FIRST_WAIT, seek).await?
}

/// The first of the replicas that were drawn for a client to take it. Who lets it wait gets company
/// by the next one.
async fn connect(service: &Followed, tunnels: &Tunnels) -> io::Result<Reached> {
    if service.watch().borrow().replicas.is_empty() {
        service.wait(FIRST_WAIT).await;
    }
    let tries = async {
        let mut drawn = service.ask(TRIES, None).into_iter();
        let mut tries = FuturesUnordered::new();
        loop {
            if let Some(next) = drawn.next() {
                let node = next.replica.contact;
                tries.push(async move { tunnels.reach(&node, service.overlay).await });
            }
            let reached = if drawn.len() > 0 {
                timeout(HESITATES, tries.next()).await
            } else {
                Ok(tries.next().await)
            };
            match reached {
                Ok(Some(Ok(replica))) => return Ok(replica),
                Ok(Some(Err(error))) => tracing::debug!(app = %service.app, %error, "not reached"),
                Ok(None) => {
                    // Slots may be on the move: others are named soon.
                    sleep(PAUSE).await;
                    let found = service.watch().borrow().clone();
                    drawn = service.draw(&found, TRIES, None).into_iter();
                }
                Err(_) => {}
            }
        }
    };
    timeout(CONNECT, tries).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gate_is_a_service_and_where_its_clients_come() {
        let gate: Gate = "kv=127.0.0.1:80".parse().unwrap();
        assert_eq!(
            (gate.app.to_string().as_str(), gate.listen.port()),
            ("kv", 80)
        );
        for wrong in ["kv", "kv=80", "K=127.0.0.1:80"] {
            assert!(wrong.parse::<Gate>().is_err(), "{wrong}");
        }
    }
}
