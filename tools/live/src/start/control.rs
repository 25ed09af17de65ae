//! `title`, `break`, `resume` and `end`: the team's commands for a running event.
//!
//! A command gives its programme to the source, which announces it. If that fails, the command
//! joins the tree and announces it. That is the second choice, because a sender's node gives up its
//! children. Only the source and relays fill the command's window, so a change there confirms it.

use std::{
    future::pending,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use data_encoding::BASE64;
use futures::future::join_all;
use hyper::header::HeaderMap;
use opus_apps::{AppRef, Spec};
use opus_core::NodeId;
use opus_ipc::client::Client;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{attach, clock, link::NODE_TIMEOUT};
use crate::{
    failure::{Exit, Failure},
    fetch,
    frame::Listing,
    node::{SPEC_TIMEOUT, parse_name},
    origin::CUE_HEADER,
    output,
    owner::{KeyArgs, Owner},
    peers::{Directory, Peers, http_client, read_body},
    programme::{Cue, NEXT_EVENT, Programme},
    receive::{self, Receiver},
    segment::{Announcement, Declaration, Details, FINAL_SERIAL, Signer, SourceInfo, TrackRange},
    specs,
    tunnel::{self, Tunnels},
    window::{Snapshot, Target},
};

/// Longest wait for a confirmation. The tree may first have to replace a failed root.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two attempts.
const REPEAT_INTERVAL: Duration = Duration::from_millis(300);

/// Time for the source to carry out a command.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Segments per track that confirm an end. A relay fetches the newest two before its backlog.
const LAST_SEGMENTS: usize = 3;

const SOURCE_UNAWARE: &str = "only relays have confirmed the end. If the source is cut off, keep \
    it running, or its undelivered segments are lost";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The event
    #[arg(value_parser = parse_name)]
    name: AppRef,
    #[command(flatten)]
    key: KeyArgs,
}

/// Errors: the key has no such event, it is over, or nothing confirms the command.
pub(crate) async fn run(args: Args, cue: Cue, client: Client) -> Result<(), Failure> {
    let owner = args.key.load(&args.name)?;
    let name = &owner.event.name;
    let spec = specs::fetch(&client, &owner.event.to_string(), SPEC_TIMEOUT).await?;
    let spec = spec.filter(|spec| !spec.retired).ok_or_else(|| {
        Failure::failed(format!("this key has no event {name}"))
            .help("the name and the --key that `start` uses")
    })?;
    let tunnels = Tunnels::new(&client, &owner.event);
    let directory = Directory::new(client.clone(), &owner.event)?;
    let signer = Signer::new(name, owner.key.secret());
    let (new_snapshots, snapshots) = receive::channel();
    let config = receive::Config {
        verifier: signer.verifier(),
        window: Duration::ZERO,
        memory: 0,
        is_recording: false,
        own_url: None,
        peers: directory.peers(),
        http: http_client()?,
        tunnels: tunnels.clone(),
    };
    let desk = ControlDesk {
        peers: directory.peers(),
        has_source_ended: watch::Sender::new(false),
        tunnels,
        wanted: OnceLock::new(),
        signer,
        window: receive::spawn(config, new_snapshots),
        snapshots,
    };
    tokio::select! {
        done = timeout(CONFIRM_TIMEOUT, desk.confirm(&cue)) => done.map_err(|_| {
            if *desk.has_source_ended.borrow() {
                let message = format!("{name} has ended, but no relay has its last segments");
                let help = "keep `start` running, and repeat `end` when it can reach a relay";
                return Failure::new(Exit::TimedOut, message).help(help);
            }
            let message = format!("neither a source nor a relay of {name} confirms the command");
            Failure::new(Exit::TimedOut, message).help(format!("opus-live status {name}"))
        })??,
        kept = desk.ask_source(&cue) => kept?,
        Err(failure) = desk.replace_source(&client, &owner, &spec) => return Err(failure),
        never = directory.run() => match never {},
    }
    output::line(&match cue {
        Cue::Title(Some(title)) => format!("{name} has the title: {title}"),
        Cue::Title(None) => format!("{name} has no title"),
        Cue::Break(Some(_)) => format!("{name} is on a break"),
        Cue::Break(None) => format!("{name} has resumed"),
        Cue::End => format!("{name} has ended"),
    });
    Ok(())
}

/// A command's view of the event, and its ways to send.
struct ControlDesk {
    tunnels: Tunnels,
    peers: watch::Receiver<Arc<Peers>>,
    has_source_ended: watch::Sender<bool>,
    /// The new programme, once the present one is known.
    wanted: OnceLock<Programme>,
    signer: Signer,
    window: Receiver,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl ControlDesk {
    async fn confirm(&self, cue: &Cue) -> Result<(), Failure> {
        let source_due = Instant::now() + SOURCE_TIMEOUT;
        let mut snapshots = self.snapshots.clone();
        drop(snapshots.wait_for(|it| it.announcement.is_some()).await);
        let mut wanted = snapshots.borrow().programme.clone();
        wanted.apply(cue, clock().unix_ms);
        let wanted = self.wanted.get_or_init(|| wanted);
        let has_it = |known: &Programme| !wanted.must_end && known.merged(wanted) == *known;
        drop(
            snapshots
                .wait_for(|it| it.is_over() || has_it(&it.programme))
                .await,
        );
        if snapshots.borrow().is_over() && *cue != Cue::End {
            // The source of the next event may still take the cue.
            sleep(SOURCE_TIMEOUT).await;
            let failure = Failure::failed("the event has ended");
            return Err(failure.help("opus-live start, for a new event of this name"));
        }
        let is_unaware = || Instant::now() >= source_due && !*self.has_source_ended.borrow();
        while *cue == Cue::End && !is_unaware() && !self.is_delivered().await {
            sleep(REPEAT_INTERVAL).await;
        }
        if *cue == Cue::End && is_unaware() {
            tracing::warn!("{SOURCE_UNAWARE}");
        }
        Ok(())
    }

    /// Whether a relay has the end and the last segments, or the event never had a relay.
    async fn is_delivered(&self) -> bool {
        let peers = Arc::clone(&self.peers.borrow());
        let known = Arc::clone(&self.snapshots.borrow());
        if !known.programme.is_relayed {
            return *self.has_source_ended.borrow();
        }
        let ranges = || known.announcement.iter().flat_map(|it| &it.tracks);
        let has_all = async |node: &String| {
            let Some(list) = self.ask(&tunnel::to_relay(node), LAST_SEGMENTS, None).await else {
                return false;
            };
            let is_whole = ranges().all(|TrackRange { track, first, next }| {
                let held = list.segments.iter();
                let held = held.filter(|it| it.track.name == track.name);
                let mut tail = (*first..*next).rev().take(LAST_SEGMENTS);
                tail.all(|number| held.clone().any(|it| it.number == number))
            });
            is_whole && list.announcement.is_some_and(|it| it.is_final())
        };
        let listed = peers.relays.iter().map(|relay| &relay.status.node);
        let nodes = listed.chain(&peers.nodes);
        join_all(nodes.map(has_all)).await.contains(&true)
    }

    /// Returns if a source that waits for its encoder has kept the cue.
    async fn ask_source(&self, cue: &Cue) -> Result<(), Failure> {
        let early = self.encode(for_next_event(cue))?;
        for attempt in 0_u32.. {
            let known = Arc::clone(&self.snapshots.borrow());
            let is_early = *cue != Cue::End && (known.event.is_none() || known.ended);
            let (mut route, mut sent) = (tunnel::to_any_source(), None);
            // Most attempts, and the first ones, are for an event that runs or may continue.
            if is_early && attempt % 3 == 2 {
                sent = Some(early.clone());
            } else if let Some(mut new) = self.amended(Vec::new()) {
                route = tunnel::to_source(new.source.node);
                new.tracks.clear();
                sent = Some(self.encode(new)?);
            }
            let reply = self.ask(&route, 0, sent).await;
            if let Some(reply) = reply.and_then(|it| it.announcement) {
                if reply.source.event == NEXT_EVENT {
                    break;
                }
                self.has_source_ended.send_replace(reply.is_final());
                self.window.announce(reply).await;
            }
            if *cue == Cue::End && *self.has_source_ended.borrow() {
                return pending().await;
            }
            sleep(REPEAT_INTERVAL).await;
        }
        Ok(())
    }

    async fn ask(&self, route: &str, newest: usize, cue: Option<Bytes>) -> Option<Listing> {
        let mut headers = HeaderMap::new();
        if let Some(cue) = cue {
            headers.insert(CUE_HEADER, BASE64.encode(&cue).parse().ok()?);
        }
        let ask = async {
            let path = format!("window?newest={newest}");
            let reply = self.tunnels.get(route, &path, headers).await?;
            let bytes_max = fetch::bytes_max(&Target::Older(Some(newest as u64)));
            Listing::decode(&read_body(reply, bytes_max).await?, &self.signer.verifier()).ok()
        };
        timeout(SOURCE_TIMEOUT / 2, ask).await.ok()?
    }

    async fn replace_source(
        &self,
        node: &Client,
        owner: &Owner,
        spec: &Spec,
    ) -> Result<(), Failure> {
        sleep(SOURCE_TIMEOUT).await;
        if self.snapshots.borrow().is_over() {
            return pending().await;
        }
        tracing::warn!("the source does not respond; trying the relays");
        let link = attach(node, owner, spec).await?;
        loop {
            self.window.refresh().await;
            let details = self.snapshots.borrow().details.clone().unwrap_or_default();
            if let Some(announcement) = self.amended(details.layout.clone()) {
                link.send(&[self.encode(announcement)?], NODE_TIMEOUT).await;
            }
            sleep(REPEAT_INTERVAL).await;
        }
    }

    fn encode(&self, announcement: Announcement) -> Result<Bytes, Failure> {
        Ok(Listing::announcing(self.signer.announcement(announcement)?).encode())
    }

    /// The successor of the announcement in force.
    fn amended(&self, layout: Vec<Declaration>) -> Option<Announcement> {
        let known = self.snapshots.borrow();
        let programme = known.programme.merged(self.wanted.get()?);
        let mut new = Announcement::clone(known.announcement.as_ref()?);
        new.serial = (new.serial + 1).max(if programme.must_end { FINAL_SERIAL } else { 0 });
        new.ended = known.ended || programme.must_end;
        new.details = Some(Arc::new(Details { programme, layout }));
        for range in &mut new.tracks {
            let view = known.track(&range.track.name);
            let newest = view.and_then(|it| it.newest.as_ref());
            range.next = newest.map_or(0, |it| it.number + 1).max(range.next);
        }
        Some(new)
    }
}

fn for_next_event(cue: &Cue) -> Announcement {
    let mut details = Details::default();
    details.programme.apply(cue, clock().unix_ms);
    Announcement {
        source: Arc::new(SourceInfo {
            event: NEXT_EVENT,
            node: NodeId([0; 32]),
            at: String::new(),
        }),
        serial: 0,
        ended: false,
        tracks: Vec::new(),
        details: Some(Arc::new(details)),
    }
}
