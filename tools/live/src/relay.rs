//! The command `relay`: receives events, serves them to viewers, and records them.
//!
//! Only the frames and the list of relays depend on the node. While it is down, the relay keeps
//! serving, and gets new segments from other relays over HTTP.

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures::{StreamExt, TryFutureExt, stream::FuturesUnordered};
use opus_apps::AppRef;
use opus_ipc::{
    client::{Attachment, Client},
    message::{As, AttachParams},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::{
    failure::Failure,
    node::{self, Event},
    output, peers,
    receive::{self, Receiver},
    record,
    segment::Verifier,
    serve::{self, Listening},
    tunnel::Tunnels,
    units,
};

/// Options of `relay`.
#[derive(Debug, clap::Args)]
#[group(id = "relay")]
pub(crate) struct Args {
    /// The events, as `opus-live start` prints them; they share the port and all limits
    #[arg(value_name = "NAME.OWNER", required = true, value_parser = node::parse_name)]
    names: Vec<AppRef>,
    #[command(flatten)]
    web: serve::Args,
    /// Duration of the recent segments that the relay offers
    #[arg(long, value_name = "DURATION", default_value = "5min", value_parser = units::duration)]
    window: Duration,
    /// Maximum memory for these segments, in equal parts for the events; it may shorten the window
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = units::size)]
    memory: u64,
    /// Record in this directory, or continue the recording there; several events use DIR/NAME
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

/// Runs until `stop`, or until the node has rejected the relay for every event.
pub(crate) async fn run(
    args: Args,
    client: Client,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let listening = Listening::bind(&args.web, &client, &args.names).await?;
    let mut rooms = FuturesUnordered::new();
    for (index, app) in args.names.iter().enumerate() {
        output::line(&listening.url(&app.name));
        let room = room(&args, index, &listening, client.clone(), stop.child_token());
        let span = tracing::error_span!("room", name = %app.name);
        rooms.push(room.instrument(span).map_err(move |it| (index, it)));
    }
    let all = async {
        let mut outcome = Ok(());
        while let Some(result) = rooms.next().await {
            match result {
                Ok(()) => {}
                Err((_, failure)) if rooms.is_empty() => return Err(failure),
                Err((_, failure)) if stop.is_cancelled() => outcome = Err(failure),
                Err((index, failure)) => listening.close(index, &failure),
            }
        }
        outcome
    };
    tokio::select! {
        result = all => result,
        never = listening.serve() => never,
    }
}

/// Relays the event at `index` until `stop` or a rejection. Either way, it finishes the recording.
async fn room(
    args: &Args,
    index: usize,
    listening: &Listening,
    client: Client,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let event = node::wait_for(&client, &args.names[index]);
    let Some(event) = stop.run_until_cancelled(event).await else {
        return Ok(());
    };
    let event = event?;
    let verifier = Verifier::new(&event.name, &event.owner);
    let verifier = verifier.map_err(|error| Failure::usage(error.to_string()))?;
    let web = listening.web(index, client.clone(), &event)?;

    let config = receive::Config {
        verifier,
        window: args.window,
        memory: args.memory / args.names.len() as u64,
        is_recording: args.keep.is_some(),
        own_url: Some(web.base()),
        peers: web.peers(),
        http: peers::http_client()?,
        tunnels: Tunnels::new(&client, &event),
    };
    let (publisher, snapshots) = receive::channel();
    let receiver = receive::spawn(config, publisher);
    let (status, recording) = watch::channel(record::Status::default());
    let (attached, attachment) = watch::channel(None);
    let serve = web.run(
        snapshots.clone(),
        args.keep.as_ref().map(|_| recording.clone()),
        attachment,
    );
    let record = async {
        let retry = async || {
            receiver.refresh().await;
        };
        let mut keep = args.keep.clone();
        if let Some(dir) = keep.as_mut().filter(|_| args.names.len() > 1) {
            dir.push(&event.name);
            tracing::info!(dir = %dir.display(), "recording this room in its own directory");
        }
        match keep {
            Some(dir) => record::run(dir, snapshots, status, retry, stop.clone()).await,
            None => stop.cancelled().await,
        }
    };
    tokio::pin!(record);
    let failure = tokio::select! {
        () = &mut record => return recording.borrow().outcome(),
        failure = serve => failure,
        failure = listen(&client, &event, &receiver, &attached) => failure,
        never = receiver.watch_node(&client) => never,
    };
    stop.cancel();
    record.await;
    Err(failure)
}

/// Attaches to the event once it exists, and passes on its frames.
async fn listen(
    client: &Client,
    event: &Event,
    receiver: &Receiver,
    attached: &watch::Sender<Option<Arc<Attachment>>>,
) -> Failure {
    let params = AttachParams::new(event.to_string(), As::Sink);
    match node::attach(client, params).await {
        Ok(attachment) => {
            let attachment = Arc::new(attachment);
            attached.send_replace(Some(Arc::clone(&attachment)));
            receiver.feed(&attachment).await
        }
        Err(failure) => failure,
    }
}
