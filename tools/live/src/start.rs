//! `start`: sends an encoder's stream as the source, or stands by while another source does.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use opus_apps::{AppRef, PermitRole, Spec};
use opus_ipc::{
    client::Client,
    message::{As, AttachParams},
};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};

use self::{
    air::{Air, Inputs},
    journal::Journal,
    link::Link,
    sender::Sender,
    sequence::{Clock, Sequencer},
};
use crate::{
    encoder::{self, Location},
    failure::Failure,
    node::{self, parse_name},
    origin::{self, OriginServer},
    owner::{KeyArgs, Owner},
    peers::{Directory, http_client},
    receive,
    segment::Signer,
    specs,
    tunnel::Tunnels,
};

mod air;
pub(crate) mod control;
mod journal;
mod link;
mod sender;
mod sequence;
mod stream;

/// The source's window and its memory are the defaults of a relay.
const WINDOW: Duration = Duration::from_secs(300);
const WINDOW_BYTES_MAX: u64 = 1 << 30;

/// Updates that wait for the loop. Overflow: the encoder's readers wait.
const UPDATES_MAX: usize = 16;

/// Positions of other sources that wait for the loop. Overflow: new ones are dropped.
const RIVALS_MAX: usize = 64;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Name of the event, such as hall1
    #[arg(value_parser = parse_name)]
    name: AppRef,
    /// File or URL of the encoder's playlist, with one quality or several
    #[arg(long, value_name = "PLAYLIST")]
    from: Location,
    #[command(flatten)]
    key: KeyArgs,
    /// Accept only relays with a permit from `opus-live admit`
    #[arg(long)]
    closed: bool,
    #[command(flatten)]
    origin: origin::Args,
}

/// Runs until an error that waiting cannot cure.
pub(crate) async fn run(args: Args, client: Client) -> Result<(), Failure> {
    let owner = args.key.open(&args.name)?;
    let (updates, from_encoder) = mpsc::channel(UPDATES_MAX);
    tokio::select! {
        failure = encoder::read(args.from.clone(), updates) => Err(failure),
        ended = broadcast(&args, client, owner, from_encoder) => ended,
    }
}

async fn broadcast(
    args: &Args,
    client: Client,
    owner: Owner,
    updates: mpsc::Receiver<encoder::Update>,
) -> Result<(), Failure> {
    let event = &owner.event;
    let (listener, port, url) = origin::bind(&args.origin, &client, &event.name).await?;
    let known = specs::fetch(&client, &event.to_string(), Duration::ZERO).await?;
    let (link, is_closed) = join(&client, &owner, args.closed).await?;
    tracing::info!(%event, encoder = %args.from, origin = url, "joined the event");
    let directory = Directory::new(client.clone(), event)?;
    let signer = Signer::new(&event.name, owner.key.secret());
    let verifier = signer.verifier();
    let (new_snapshots, snapshots) = receive::channel();
    let config = receive::Config {
        verifier: verifier.clone(),
        window: WINDOW,
        memory: WINDOW_BYTES_MAX,
        is_recording: false,
        own_url: Some(url.clone()),
        peers: directory.peers(),
        http: http_client()?,
        tunnels: Tunnels::new(&client, event),
    };
    let window = receive::spawn(config, new_snapshots);
    let origin = Arc::new(OriginServer::new(
        &event.name,
        snapshots.clone(),
        directory.peers(),
    ));
    let (journal, shown) = (Journal::new(event), node::shown(&client, event).await);
    let config = air::Config {
        name: event.name.clone(),
        invitation: invitation(&shown, &event.name, is_closed.then_some(&args.key)),
        url,
        journal: journal.read(&verifier),
        is_known: known.is_some(),
    };
    let (new_rivals, rivals) = mpsc::channel(RIVALS_MAX);
    let (new_members, members) = watch::channel(None);
    let inputs = Inputs {
        updates,
        rivals,
        members,
        peers: directory.peers(),
    };
    let sender = Sender::new(
        Arc::clone(&link),
        window.clone(),
        snapshots.clone(),
        signer,
        Arc::clone(&origin),
    );
    let air = Air::new(config, inputs, sender, Sequencer::new(clock()));
    Err(tokio::select! {
        failure = air.run() => failure,
        failure = link.receive(&window, verifier, new_rivals) => failure,
        failure = link.watch_members(new_members) => failure,
        never = link.offer_origin(&owner, port) => never,
        never = origin.serve(listener) => match never {},
        never = directory.run() => match never {},
        never = journal.keep(snapshots) => match never {},
    })
}

/// Deploys both applications, and attaches as a sender. Also returns whether relays need permits.
async fn join(
    client: &Client,
    owner: &Owner,
    is_closed: bool,
) -> Result<(Arc<Link>, bool), Failure> {
    let stream = specs::deploy(client, owner, &specs::stream(&owner.event)?).await?;
    let web = specs::deploy(client, owner, &specs::web(&owner.event, is_closed)?).await?;
    let link = attach(client, owner, &stream).await?;
    Ok((link, web.requires(PermitRole::Serve)))
}

async fn attach(client: &Client, owner: &Owner, stream: &Spec) -> Result<Arc<Link>, Failure> {
    let welcome = client.welcome();
    let permit = owner.permit(stream, &welcome.network, welcome.id, PermitRole::Send);
    // A standby is a sender from the start, so that its first frame needs no change of the tree.
    let mut params = AttachParams::new(owner.event.to_string(), As::Peer);
    params.permit = Some(permit.encode());
    let link = Link::new(client.clone(), node::attach(client, params).await?);
    Ok(Arc::new(link))
}

/// The commands for volunteers. A closed event also needs the key, for their permits.
fn invitation(event: &str, name: &str, closed_by: Option<&KeyArgs>) -> String {
    let relay = format!("  volunteers:    opus-live relay {event} --up 100Mbit/s");
    let Some(key) = closed_by.map(KeyArgs::option) else {
        return relay;
    };
    format!("{relay} --permit PERMIT\n  their PERMIT:  opus-live admit {name} PEER{key}")
}

#[expect(
    clippy::disallowed_methods,
    reason = "the only reading of the wall clock; all later times are monotonic"
)]
fn clock() -> Clock {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let unix_ms = since_1970.unwrap_or_default().as_millis();
    Clock {
        unix_ms: u64::try_from(unix_ms).unwrap_or(u64::MAX),
        at: Instant::now(),
    }
}
