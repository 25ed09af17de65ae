//! `title`, `break`, `resume` and `end`: the team's commands for a running event.
//!
//! A command gives its programme to the source, which announces it. If that fails, the command
//! joins the tree and announces it. That is the second choice, because a sender's node gives up its
//! children. Only the source and relays fill the command's window, so a change there confirms it.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use data_encoding::BASE64;
use hyper::header::HeaderMap;
use opus_apps::{AppRef, Spec};
use opus_ipc::client::Client;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{attach, clock, link::NODE_TIMEOUT};
use crate::{
    failure::{Exit, Failure},
    frame::Listing,
    node::parse_name,
    origin::CUE_HEADER,
    output,
    owner::{KeyArgs, Owner},
    peers::{Directory, http_client},
    programme::{Cue, Programme},
    receive::{self, Receiver},
    segment::{Announcement, Declaration, Details, FINAL_SERIAL, Signer},
    specs,
    tunnel::{self, Tunnels},
    window::Snapshot,
};

/// Longest wait for a spec that was just deployed through another node.
const SPEC_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest wait for a confirmation. The tree may first have to replace a failed root.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two attempts.
const REPEAT_INTERVAL: Duration = Duration::from_millis(300);

/// Time for the source to carry out a command.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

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
        memory: u64::MAX,
        is_recording: false,
        own_url: None,
        peers: directory.peers(),
        http: http_client()?,
        tunnels: tunnels.clone(),
    };
    let desk = ControlDesk {
        tunnels,
        wanted: OnceLock::new(),
        signer,
        window: receive::spawn(config, new_snapshots),
        snapshots,
    };
    tokio::select! {
        done = timeout(CONFIRM_TIMEOUT, desk.confirm(&cue)) => done.map_err(|_| {
            let message = format!("neither a source nor a relay of {name} confirms the command");
            Failure::new(Exit::TimedOut, message).help(format!("opus-live status {name}"))
        })??,
        Err(failure) = desk.ask_source() => return Err(failure),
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
    /// The new programme, once the present one is known.
    wanted: OnceLock<Programme>,
    signer: Signer,
    window: Receiver,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl ControlDesk {
    async fn confirm(&self, cue: &Cue) -> Result<(), Failure> {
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
            let failure = Failure::failed("the event has ended");
            return Err(failure.help("opus-live start, for a new event of this name"));
        }
        Ok(())
    }

    async fn ask_source(&self) -> Result<(), Failure> {
        loop {
            let mut route = tunnel::to_any_source();
            let mut headers = HeaderMap::new();
            if let Some(mut cue) = self.amended(Vec::new()) {
                route = tunnel::to_source(cue.source.node);
                cue.tracks.clear();
                let cue = BASE64.encode(&self.encode(cue)?).parse();
                headers.insert(CUE_HEADER, cue.expect("Base64 is printable"));
            }
            let ask = async {
                let reply = self.tunnels.get(&route, "window?newest=0", headers).await?;
                reply.error_for_status().ok()?.bytes().await.ok()
            };
            if let Ok(Some(list)) = timeout(SOURCE_TIMEOUT / 2, ask).await {
                self.window.frame(list).await;
            }
            sleep(REPEAT_INTERVAL).await;
        }
    }

    async fn replace_source(
        &self,
        node: &Client,
        owner: &Owner,
        spec: &Spec,
    ) -> Result<(), Failure> {
        sleep(SOURCE_TIMEOUT).await;
        tracing::warn!("the source does not respond, or is of an older release; trying the relays");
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
        let listing = Listing {
            announcement: Some(self.signer.announcement(announcement)?),
            segments: Vec::new(),
        };
        Ok(listing.encode())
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
