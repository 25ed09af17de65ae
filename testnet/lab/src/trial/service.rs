//! An echo service in a home with random ports, which other homes reach only through a relay.
//!
//! The replica's program listens on loopback, because a node reaches its programs only by socket.

use std::{io, net::Ipv4Addr, time::Duration};

use anyhow::{Context, anyhow, ensure};
use futures::future::join_all;
use opus_apps::{AppKind, Spec};
use opus_ipc::message::{As, AttachParams, Proto, ServedPort, TunnelOpen};
use serde::Serialize;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::TownTrial;
use crate::Router;

/// Time for the spec to spread before the first client starts.
const SPREAD: Duration = Duration::from_secs(5);
/// Interval between the starts of two clients.
const CLIENT_INTERVAL: Duration = Duration::from_millis(200);
/// Longest time until a client has its echo, with all attempts.
const PATIENCE: Duration = Duration::from_secs(30);
/// Pause after a failed attempt, as the node's faults suggest.
const RETRY: Duration = Duration::from_secs(1);

/// The time from the start of a client to its echo.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct ServiceTimes {
    /// The median client, in seconds.
    pub median_s: f64,
    /// The slowest client, in seconds.
    pub slowest_s: f64,
    /// Failed attempts of all clients.
    pub retries: usize,
}

struct Visit {
    duration: Duration,
    retries: usize,
}

impl TownTrial {
    /// Offers the service, and has every home exchange bytes with it through a tunnel.
    pub async fn service(&self) -> anyhow::Result<ServiceTimes> {
        let is_random = |&node: &usize| self.town.router(node) == Some(Router::RandomPorts);
        let host = self.town.home_nodes().find(is_random);
        let host = host.context("no home has random ports")?;
        let spec = Spec::new("echo", AppKind::Service, 1)?;
        let app = self.lab.deploy_at(host, &spec).await?.app.to_string();

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();
        let mut params = AttachParams::new(&app, As::Replica);
        params.ports = vec![ServedPort::new(Proto::Tcp, port, port)];
        let program = self.lab.client(host).await?;
        let attached = timeout(PATIENCE, program.attach_with(params)).await;
        let _replica = attached.context("the replica is not attached")??;

        let homes = self.town.home_nodes().zip(0_u32..);
        let visits =
            homes.map(|(node, turn)| self.visit(node, &app, SPREAD + CLIENT_INTERVAL * turn));
        let visits = tokio::select! {
            visits = join_all(visits) => visits,
            error = serve(listener) => return Err(error).context("the echo server failed"),
        };

        let mut visits = self.require_all(self.town.home_nodes(), visits).await?;
        visits.sort_by_key(|visit| visit.duration);
        Ok(ServiceTimes {
            median_s: visits[visits.len() / 2].duration.as_secs_f64(),
            slowest_s: visits[visits.len() - 1].duration.as_secs_f64(),
            retries: visits.iter().map(|visit| visit.retries).sum(),
        })
    }

    async fn visit(&self, node: usize, app: &str, delay: Duration) -> anyhow::Result<Visit> {
        sleep(delay).await;
        let began = Instant::now();
        let request = format!("from n{node}\n").repeat(100).into_bytes();

        let mut failure = anyhow!("no reply within {PATIENCE:?}");
        let mut retries = 0;
        while began.elapsed() < PATIENCE {
            match timeout_at(began + PATIENCE, self.exchange(node, app, &request)).await {
                Ok(Ok(reply)) => {
                    ensure!(reply == request, "the echo differs from the request");
                    let duration = began.elapsed();
                    return Ok(Visit { duration, retries });
                }
                Ok(Err(error)) => failure = error,
                Err(_) => break,
            }
            retries += 1;
            sleep(RETRY).await;
        }
        Err(failure)
    }

    async fn exchange(&self, node: usize, app: &str, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        let open = TunnelOpen {
            app: app.to_owned(),
            port: None,
            proto: None,
        };
        let client = self.lab.client(node).await?;
        let (_, mut tunnel) = client.tunnel(&open).await?;

        tunnel.write_all(request).await?;
        tunnel.shutdown().await?;
        let mut reply = Vec::new();
        tunnel.read_to_end(&mut reply).await?;
        Ok(reply)
    }
}

/// Echoes the bytes of each client, until the listener fails.
async fn serve(listener: TcpListener) -> io::Error {
    loop {
        let mut socket = match listener.accept().await {
            Ok((socket, _)) => socket,
            Err(error) => return error,
        };
        tokio::spawn(async move {
            // The kernel's timers do not follow virtual time.
            socket.set_nodelay(true)?;
            let (mut reader, mut writer) = socket.split();
            tokio::io::copy(&mut reader, &mut writer).await
        });
    }
}
