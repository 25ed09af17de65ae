//! Accepts clients, and admits them within a limit.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use opus_places::{Admission, Claimant, ClientPermit};
use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

/// Pause after a failed `accept`, which usually lacks a file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What a listener serves, and to how many.
pub trait Port: Send + Sync + 'static {
    /// Its clients. Several ports may share them.
    fn admission(&self) -> &Admission;

    /// The maximum number of these.
    fn limit(&self) -> usize;

    /// Decides where a new client waits if no place is free.
    fn arrival(&self, stream: &TcpStream, from: SocketAddr) -> Reception;

    /// Serves an admitted client.
    fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        from: SocketAddr,
    ) -> impl Future<Output = io::Result<()>> + Send;

    /// Reports a failed `accept`.
    fn on_failure(&self, error: &io::Error) {
        tracing::debug!(%error, "failed to accept a client");
    }
}

/// The treatment of a new client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reception {
    /// It is closed at once.
    Refused,
    /// It waits in a short queue, where it holds up no other address.
    Queued(Claimant),
    /// It holds up the kernel's backlog, which is longer. For trusted clients.
    Blocking(Claimant),
}

/// Accepts clients until dropped. Their connections then continue.
pub async fn listen<P: Port>(listener: &TcpListener, port: Arc<P>) -> ! {
    loop {
        match listener.accept().await {
            // A listener on `::` sees IPv4 clients at mapped addresses.
            Ok((stream, from)) => {
                admit(
                    &port,
                    stream,
                    SocketAddr::new(from.ip().to_canonical(), from.port()),
                )
                .await;
            }
            Err(error) => {
                port.on_failure(&error);
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn admit<P: Port>(port: &Arc<P>, stream: TcpStream, from: SocketAddr) {
    let port = Arc::clone(port);
    match port.arrival(&stream, from) {
        Reception::Refused => {}
        Reception::Blocking(claimant) => {
            let permit = port.admission().admit(claimant, || port.limit()).await;
            spawn_client(port, permit, stream, from);
        }
        Reception::Queued(claimant) => {
            if let Some(permit) = port.admission().try_admit(claimant, port.limit()) {
                spawn_client(port, permit, stream, from);
            } else if let Some(queued) = port.admission().join_queue(claimant) {
                tokio::spawn(async move {
                    let admitted = port.admission().admit(claimant, || port.limit());
                    let permit = queued.displaced().run_until_cancelled(admitted).await;
                    if let Some(permit) = permit {
                        spawn_client(port, permit, stream, from);
                    }
                });
            }
        }
    }
}

fn spawn_client<P: Port>(port: Arc<P>, permit: ClientPermit, stream: TcpStream, from: SocketAddr) {
    // This fails only on a broken connection, which the first read ends.
    stream.set_nodelay(true).ok();
    tokio::spawn(async move {
        if let Err(error) = permit.during(port.serve(stream, from)).await {
            tracing::debug!(%error, "failed to serve a client");
        }
    });
}
