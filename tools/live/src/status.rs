//! The command `status`: the source, the standbys and the relays of an event.

pub(crate) mod event;
pub(crate) mod table;
pub(crate) mod totals;

use futures::{StreamExt, stream};
use hyper::HeaderMap;
use opus_apps::AppRef;
use opus_ipc::client::Client;
use tokio::time::{Duration, sleep, timeout};

pub(crate) use self::event::EventStatus;
use crate::{
    failure::{Exit, Failure},
    node::{self, Event},
    output,
    peers::{self, Contact, RelayStatus, Replicas, StatusReader, printable},
    tunnel::{self, Tunnels},
};

/// Time for the list of relays. The node needs 5 s to conclude that there is none.
const LIST_TIMEOUT: Duration = Duration::from_secs(9);
/// Time for a relay to answer.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a call that the node answers by itself.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Relays that are asked at the same time.
const PARALLEL: usize = 128;

/// The options of `status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The event, as NAME or NAME.OWNER
    #[arg(value_parser = node::parse_name)]
    name: AppRef,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Prints the status. Errors: the event is unknown, or its relays cannot be listed.
pub(crate) async fn run(args: Args, client: Client) -> Result<(), Failure> {
    let event = node::find(&client, &args.name).await?;
    let (Replicas { nodes, contacts }, is_partial) = list(&client, &event).await?;
    let is_hidden = |node: &&String| contacts.iter().all(|it| it.node != **node);
    let hidden = nodes.iter().filter(is_hidden);
    let tunnels = Tunnels::new(&client, &event);
    let reader = StatusReader::new(&event, client.welcome().node)?;
    let hidden = stream::iter(hidden).map(|node| ask_hidden(&tunnels, &reader, node));
    let ask = async |contact: &Contact| {
        let peer = reader.find(contact, RELAY_TIMEOUT).await;
        let url = format!("{}/{}", contact.bases[0], event.name);
        let silent = || RelayStatus::unreachable(&contact.node, &url);
        peer.map_or_else(silent, |peer| (*peer.status).clone())
    };
    let relays = stream::iter(&contacts).map(ask).buffer_unordered(PARALLEL);
    let mut status = EventStatus::new(
        &event,
        relays
            .chain(hidden.buffer_unordered(PARALLEL))
            .collect()
            .await,
    );
    status.is_partial = is_partial;
    if let Ok(Some(total)) = timeout(CALL_TIMEOUT, totals::viewers(&client, &event)).await {
        status.add_total(total);
    }
    output::line(&if args.json {
        serde_json::to_string(&status).expect("all keys are strings")
    } else {
        status.app = node::shown(&client, &event).await;
        table::text(&event.name, &status)
    });
    if let Ok(Some(text)) = timeout(CALL_TIMEOUT, node::bottleneck(&client)).await {
        tracing::warn!("{text}");
    }
    Ok(())
}

/// Reads the status of a relay without a public address, through a tunnel to its node.
async fn ask_hidden(tunnels: &Tunnels, reader: &StatusReader, node: &str) -> RelayStatus {
    let route = tunnel::to_relay(node);
    let ask = async {
        loop {
            match tunnels.get(&route, "status.json", HeaderMap::new()).await {
                Some(response) => return reader.decode(response).await,
                None => sleep(node::RETRY_DELAY).await,
            }
        }
    };
    match timeout(RELAY_TIMEOUT, ask).await {
        Ok(Some(mut status)) if status.node == node => {
            status.url = printable(&status.url);
            status.audience.reachable.get_or_insert(false);
            status
        }
        _ => RelayStatus::unreachable(node, ""),
    }
}

/// Returns the relays, and whether they are only a sample.
async fn list(client: &Client, event: &Event) -> Result<(Replicas, bool), Failure> {
    let web = event.web();
    let all = async {
        loop {
            match client.replicas(&web).await {
                Err(error) if error.is_transient() => sleep(node::RETRY_DELAY).await,
                result => return result,
            }
        }
    };
    match timeout(LIST_TIMEOUT, all).await {
        Ok(Ok(replicas)) => {
            let mut found = Replicas::default();
            for it in replicas {
                found.add(it.node, &it.at, it.url.as_deref(), &event.name);
            }
            return Ok((found, false));
        }
        Ok(Err(error)) => return Err(error.into()),
        Err(_) => {}
    }

    // The root is silent, but the node may remember some relays.
    let sample = timeout(CALL_TIMEOUT, peers::sample(client, event)).await;
    let shown = node::shown(client, event).await;
    let sample = sample.ok().flatten().ok_or_else(|| {
        let message = format!("no relay of {} is known at this node", event.name);
        Failure::new(Exit::TimedOut, message).help(format!("opus-live relay {shown} --up RATE"))
    })?;
    Ok((sample, true))
}
