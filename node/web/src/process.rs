//! The replica of a component, in its own process: reports to the node, updates and the end.

use std::{
    convert::Infallible,
    env,
    fmt::Display,
    io::{self, Write as _},
    time::Duration,
};

use opus_content::PieceDir;
use opus_fetch::{Digest, manifest::Manifest};
use opus_ipc::client::Client;
use opus_places::Admission;
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

use crate::server::{Handler, ReplicaServer};

/// Each connection buffers about 100 KiB at most. Overflow: idle ones close.
const CONNECTIONS_MAX: usize = 512;
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// What a node provides to a replica.
#[derive(Debug)]
pub struct WebReplica {
    /// The service's port.
    pub listener: TcpListener,
    /// The application's content.
    pub dir: PieceDir,
    /// The first release to serve.
    pub manifest: Digest,
    /// `name.owner`.
    pub app: String,
    /// The node's peer id.
    pub node: String,
    /// The connection to the node, for reports and updates.
    pub client: Option<Client>,
}

impl WebReplica {
    /// Takes the listener from standard input, and the node from the environment.
    pub async fn of_process(dir: PieceDir, manifest: Digest) -> io::Result<Self> {
        let listener = opus_ipc::inherited_listener()?;
        listener.set_nonblocking(true)?;
        let client = match env::var_os("OPUS_SOCKET") {
            Some(path) => Some(Client::connect(&[path.into()], "replica").await),
            None => None,
        };
        Ok(Self {
            listener: TcpListener::from_std(listener)?,
            dir,
            manifest,
            app: env::var("OPUS_APP").unwrap_or_default(),
            node: env::var("OPUS_NODE").unwrap_or_default(),
            client: client.transpose().map_err(io::Error::other)?,
        })
    }

    /// Serves until `stop` resolves, with a handler from `load` for each release.
    ///
    /// Errors: the first release cannot be loaded. If a later one fails, its predecessor stays.
    pub async fn serve<H: Handler>(
        self,
        load: impl Fn(Digest, Manifest) -> io::Result<H>,
        stop: impl Future,
    ) -> io::Result<()> {
        let first = load(self.manifest, self.dir.manifest(&self.manifest)?)?;
        let server = ReplicaServer::new(first, &self.node, Admission::default(), CONNECTIONS_MAX)?;
        let mut serving = self.manifest;
        tokio::select! {
            never = server.listen(&self.listener) => match never {},
            Some(never) = self.report(&server, &mut serving, load) => match never {},
            _ = stop => {}
        }
        if !server.stop().await {
            log("opus: stopped with unfinished requests");
        }
        if let Some(client) = &self.client {
            // The last requests must count too. A node that has stopped needs no figures.
            let report = server.report(&self.app, serving);
            timeout(REPORT_INTERVAL, client.report_content(&report))
                .await
                .ok();
        }
        Ok(())
    }

    /// Reports to the node, if there is one, and switches to the release that it names.
    async fn report<H: Handler>(
        &self,
        server: &ReplicaServer<H>,
        serving: &mut Digest,
        load: impl Fn(Digest, Manifest) -> io::Result<H>,
    ) -> Option<Infallible> {
        let mut has_failed = false;
        loop {
            let client = self.client.as_ref()?;
            let report = server.report(&self.app, *serving);
            let update = async {
                let reply = client
                    .report_content(&report)
                    .await
                    .map_err(io::Error::other)?;
                let wanted = reply.manifest.parse().map_err(io::Error::other)?;
                if wanted != *serving {
                    let manifest = self.dir.manifest(&wanted)?;
                    server.set_handler(load(wanted, manifest)?);
                    *serving = wanted;
                }
                io::Result::Ok(())
            };
            let result = update.await;
            if !has_failed && let Err(error) = &result {
                log(format!("opus: cannot follow updates: {error}"));
            }
            has_failed = result.is_err();
            sleep(REPORT_INTERVAL).await;
        }
    }
}

/// Writes a line to the process's output, which the node keeps as the application's log.
pub fn log(line: impl Display) {
    // A closed log must not fail a request.
    io::stderr().write_all(format!("{line}\n").as_bytes()).ok();
}
