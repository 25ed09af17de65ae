//! Servers that homes share, and clients that are all connected at the same time.

use std::{fmt, time::Duration};

use anyhow::Context;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    results::Failures,
    setup::{Town, command},
};
use crate::{
    Bed,
    bed::POLL_INTERVAL,
    sharing::FORWARD_PORT,
    traffic::{CheckedStream, SERVER_PORT},
};

/// Download of each client: a small page.
const PAGE_BYTES: usize = 10_000;

/// Timeout of one attempt, and the time after which a client begins no other.
const ATTEMPT_MAX: Duration = Duration::from_secs(10);
const RETRIES_MAX: Duration = Duration::from_secs(20);

/// A shared server. A host is the client of at most one.
pub(super) struct Share {
    server: String,
    clients: Vec<String>,
}

impl Share {
    /// A server behind a router with random ports, for all other members.
    pub(super) fn for_all(town: &Town) -> Self {
        Self {
            server: "c1".to_owned(),
            clients: town.others("c1"),
        }
    }

    /// The first host of each team serves the others.
    pub(super) fn for_teams(teams: &[Vec<String>]) -> Vec<Self> {
        let share = |team: &Vec<String>| Self {
            server: team[0].clone(),
            clients: team[1..].to_vec(),
        };
        teams.iter().map(share).collect()
    }
}

/// The open connections of all clients.
#[derive(Default)]
pub(super) struct ServedClients {
    streams: Vec<CheckedStream>,
    retries: usize,
    took: Duration,
}

impl fmt::Display for ServedClients {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            streams,
            retries,
            took,
        } = self;
        write!(
            formatter,
            "{} clients served in {took:.1?}, with {retries} retries",
            streams.len()
        )
    }
}

/// Runs `share` and `forward`, and connects the clients.
pub(super) async fn run(bed: &Bed, shares: &[Share]) -> anyhow::Result<ServedClients> {
    for Share { server, .. } in shares {
        bed.echo_server(server)?;
        let share = format!("share {SERVER_PORT} --name web-{server} --keep");
        command(bed, server, &share).await?;
    }

    for Share { server, clients } in shares {
        let app = format!("web-{server}");
        let forward = format!("forward {app} {FORWARD_PORT}:{SERVER_PORT} --keep");
        for host in clients {
            bed.learns(host, &app).await?;
            command(bed, host, &forward).await?;
        }
    }

    connect(bed, shares).await
}

/// All clients download at once. Served ones stay connected, so they free no circuit for a retry.
pub(super) async fn connect(bed: &Bed, shares: &[Share]) -> anyhow::Result<ServedClients> {
    let begun = Instant::now();
    let mut served = ServedClients::default();
    let mut waiting = Vec::new();
    for share in shares {
        waiting.extend(share.clients.iter().map(|client| Visit {
            client,
            server: &share.server,
        }));
    }

    loop {
        let deadline = Instant::now() + ATTEMPT_MAX;
        let mut requests = Vec::new();
        for visit in &waiting {
            requests.push(bed.download(visit.client, FORWARD_PORT, PAGE_BYTES).await);
        }

        let mut failures = Failures::default();
        for (visit, request) in std::mem::take(&mut waiting).into_iter().zip(requests) {
            match receive_page(request, deadline).await {
                Ok(stream) => served.streams.push(stream),
                Err(error) => {
                    failures.add(&format!("{} to {}", visit.client, visit.server), error);
                    waiting.push(visit);
                }
            }
        }

        served.took = begun.elapsed();
        if failures.is_empty() || served.took > RETRIES_MAX {
            return failures.ensure_none().map(|()| served);
        }
        served.retries += waiting.len();
        sleep(POLL_INTERVAL).await;
    }
}

/// The hosts at the ends of a connection.
struct Visit<'a> {
    client: &'a str,
    server: &'a str,
}

async fn receive_page(
    request: anyhow::Result<CheckedStream>,
    deadline: Instant,
) -> anyhow::Result<CheckedStream> {
    let mut stream = request?;
    timeout_at(deadline, stream.receive(PAGE_BYTES))
        .await
        .context("no reply")??;
    Ok(stream)
}
