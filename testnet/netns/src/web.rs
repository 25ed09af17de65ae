//! A service at home, and its clients at gateways.

use std::time::Duration;

use anyhow::Context;
use opus_harness::{attachment, scaled};
use opus_ipc::{
    client::{Attachment, Client},
    message::{As, Port, Proto, RouteResolve},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep, timeout},
};

use crate::{
    Bed,
    bed::{ask, socket},
    files::SERVICE,
};

/// Argument of `opus-node run` that opens a gateway to the service.
pub(crate) const GATEWAY: &str = "gateway=greeting=127.0.0.1:8080";

/// Port of [`GATEWAY`].
const GATEWAY_PORT: u16 = 8_080;

/// Port of the replica.
const REPLICA_PORT: u16 = 8_000;

/// Sent to each client.
const GREETING: &[u8] = b"hello";

/// Pause of a client before it tries again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The node removes a replica when this is dropped.
pub(crate) type Replica = (Client, Attachment);

impl Bed {
    /// Starts a replica of the service on a host.
    pub(crate) async fn serve(&self, host: &str) -> anyhow::Result<Replica> {
        let listener = self.listen(host, REPLICA_PORT)?;
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                // A client that is gone needs no answer.
                drop(client.write_all(GREETING).await);
            }
        });
        attach_replica(host, SERVICE, REPLICA_PORT).await
    }

    /// A client at the gateway of a host repeats its request until the service answers. Returns the
    /// time that it took.
    pub(crate) async fn greets(&self, host: &str, limit: Duration) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let greeted = async {
            // Until the service answers, the gateway refuses clients or closes their connections.
            while !matches!(self.greeting(host).await, Ok(text) if text == GREETING) {
                sleep(RETRY_INTERVAL).await;
            }
        };
        let answered = timeout(scaled(limit), greeted).await;
        answered.with_context(|| format!("{host}: no answer through the gateway"))?;
        Ok(begun.elapsed())
    }

    async fn greeting(&self, host: &str) -> anyhow::Result<Vec<u8>> {
        let mut greeting = Vec::new();
        let mut stream = self.connect(host, GATEWAY_PORT)?;
        stream.read_to_end(&mut greeting).await?;
        Ok(greeting)
    }

    /// Addresses that a host gets for clients of the service.
    pub(crate) async fn resolve(&self, host: &str) -> anyhow::Result<Vec<String>> {
        let request = RouteResolve {
            app: SERVICE.to_owned(),
            n: None,
            near: None,
            client: None,
        };
        let routes = ask(host, &request).await.context("resolve failed")?;
        Ok(routes.nodes.into_iter().flat_map(|node| node.at).collect())
    }
}

/// Announces a server as a replica.
async fn attach_replica(host: &str, app: &str, port: u16) -> anyhow::Result<Replica> {
    let client = Client::connect(&[socket(host)], "replica").await?;
    let proto = Proto::Tcp;
    let mut attach = attachment(app, As::Replica);
    attach.ports = Some(vec![Port { proto, port }]);
    let attachment = client.attach(attach).await?;
    Ok((client, attachment))
}
