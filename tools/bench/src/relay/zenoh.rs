//! Zenoh routers in a line, joined by TLS on both ends; programs connect by plain TCP.
//!
//! `zenohd` is only a command line around the crate. Each router here is therefore a separate
//! process of this program, running [`route`].

use std::{path::Path, process::Command, time::Duration};

use anyhow::{Context, anyhow};
use async_trait::async_trait;
use bytes::Bytes;
use serde_json::json;
use zenoh::{
    Config, Session,
    handlers::{FifoChannel, FifoChannelHandler},
    qos::CongestionControl,
    sample::Sample,
};

use super::line::{Line, Meter, Publisher, Subscriber};
use crate::server::{Server, free_ports};

const KEY: &str = "line";
/// Startup timeout of a router.
const START_LIMIT: Duration = Duration::from_secs(20);
/// Samples between the library and the program.
const SAMPLES_MAX: usize = 4_096;

/// Routers in a line, `relays` of them between the first and the last.
pub(super) async fn start(relays: usize, certs: &Path) -> anyhow::Result<Line> {
    let dir = tempfile::tempdir().context("cannot create the configuration directory")?;
    let count = relays + 2;
    let ports = free_ports(2 * count)?;
    let (clients, links) = ports.split_at(count);
    let mut servers = Vec::new();
    for index in 0..count {
        let above = index.checked_sub(1).map(|above| links[above]);
        let settings = router(clients[index], links[index], above, certs);
        let path = dir.path().join(format!("{index}.json"));
        std::fs::write(&path, settings)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("zenoh-router").arg(&path);
        let server = Server::start(command, &dir.path().join(format!("{index}.log")))?;
        server.answers(clients[index], START_LIMIT).await?;
        servers.push(server);
    }
    let publisher = Source::open(clients[0]).await?;
    let subscriber = Sink::open(clients[count - 1]).await?;
    let middle = servers[1..=relays].iter();
    let meters = middle.map(|server| Meter::Process(server.id())).collect();
    Ok(Line::new(publisher, subscriber, meters, (servers, dir)))
}

/// Runs a router until the process is ended.
pub fn route(settings: &Path) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(settings)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let _router = open(&text).await?;
        std::future::pending().await
    })
}

async fn open(settings: &str) -> anyhow::Result<Session> {
    let config = Config::from_json5(settings).map_err(|error| anyhow!(error))?;
    zenoh::open(config).await.map_err(|error| anyhow!(error))
}

/// Returns a router's configuration. Discovery is off, so that the chain has no shortcuts.
fn router(clients: u16, links: u16, above: Option<u16>, certs: &Path) -> String {
    let above: Vec<String> = above
        .iter()
        .map(|port| format!("tls/127.0.0.1:{port}"))
        .collect();
    let (cert, key) = (certs.join("cert.pem"), certs.join("key.pem"));
    json!({
        "mode": "router",
        "listen": { "endpoints": [
            format!("tls/127.0.0.1:{links}"),
            format!("tcp/127.0.0.1:{clients}"),
        ] },
        "connect": { "endpoints": above },
        "scouting": { "multicast": { "enabled": false }, "gossip": { "enabled": false } },
        "transport": { "link": { "tls": {
            "root_ca_certificate": certs.join("ca.pem"),
            "listen_certificate": cert,
            "listen_private_key": key,
            "connect_certificate": cert,
            "connect_private_key": key,
            "enable_mtls": true,
        } } },
    })
    .to_string()
}

async fn client(port: u16) -> anyhow::Result<Session> {
    let settings = json!({
        "mode": "client",
        "connect": { "endpoints": [format!("tcp/127.0.0.1:{port}")] },
        "scouting": { "multicast": { "enabled": false }, "gossip": { "enabled": false } },
    });
    open(&settings.to_string()).await
}

struct Source {
    publisher: zenoh::pubsub::Publisher<'static>,
    _session: Session,
}

impl Source {
    async fn open(port: u16) -> anyhow::Result<Self> {
        let session = client(port).await?;
        let publisher = session
            .declare_publisher(KEY)
            // Nothing is dropped while the line is full.
            .congestion_control(CongestionControl::Block)
            .await
            .map_err(|error| anyhow!(error))?;
        Ok(Self {
            publisher,
            _session: session,
        })
    }
}

#[async_trait]
impl Publisher for Source {
    async fn publish(&mut self, payloads: &[Bytes]) -> anyhow::Result<()> {
        for payload in payloads {
            let put = self.publisher.put(payload.clone());
            put.await.map_err(|error| anyhow!(error))?;
        }
        Ok(())
    }
}

struct Sink {
    subscriber: zenoh::pubsub::Subscriber<FifoChannelHandler<Sample>>,
    _session: Session,
}

impl Sink {
    async fn open(port: u16) -> anyhow::Result<Self> {
        let session = client(port).await?;
        let subscriber = session
            .declare_subscriber(KEY)
            .with(FifoChannel::new(SAMPLES_MAX))
            .await
            .map_err(|error| anyhow!(error))?;
        Ok(Self {
            subscriber,
            _session: session,
        })
    }
}

#[async_trait]
impl Subscriber for Sink {
    async fn next(&mut self, payloads: &mut Vec<Bytes>) -> anyhow::Result<()> {
        let sample = self.subscriber.recv_async().await;
        let mut sample = Some(sample.map_err(|error| anyhow!(error))?);
        while let Some(some) = sample {
            payloads.push(Bytes::from(some.payload().to_bytes().into_owned()));
            sample = self.subscriber.try_recv().map_err(|error| anyhow!(error))?;
        }
        Ok(())
    }
}
