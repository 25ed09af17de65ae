//! `title`, `break`, `resume` and `end`: the team's commands for a running event.
//!
//! A command joins the event's tree, and sends the announcement in force with another programme.
//! Its own window never gets that frame, so a change there proves that the source or a relay has it.

use std::{sync::Arc, time::Duration};

use opus_apps::AppRef;
use opus_ipc::client::Client;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    attach, clock,
    link::{Link, NODE_TIMEOUT},
};
use crate::{
    failure::{Exit, Failure},
    frame::Listing,
    node::parse_name,
    output,
    owner::KeyArgs,
    peers::{Directory, http_client},
    programme::{Cue, Programme},
    receive::{self, Receiver},
    segment::{Announcement, Details, FINAL_SERIAL, Signer},
    specs,
    takeover::NodeEvidence,
    window::Snapshot,
};

/// Longest wait for a spec that was just deployed through another node.
const SPEC_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest wait for a confirmation. The tree may first have to replace a failed root.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two attempts.
const REPEAT_INTERVAL: Duration = Duration::from_millis(300);

/// Time for the source to end the event. Only the source knows which segment is the last.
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
    let link = attach(&client, &owner, &spec).await?;
    let directory = Directory::new(client, &owner.event)?;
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
    };
    let desk = ControlDesk {
        link,
        signer,
        window: receive::spawn(config, new_snapshots),
        snapshots,
    };
    let (rivals, _) = mpsc::channel(1);
    tokio::select! {
        done = timeout(CONFIRM_TIMEOUT, desk.give(&cue)) => done.map_err(|_| {
            let message = format!("neither a source nor a relay of {name} confirms the command");
            Failure::new(Exit::TimedOut, message).help(format!("opus-live status {name}"))
        })??,
        failure = desk.link.receive(&desk.window, desk.signer.verifier(), rivals) => Err(failure)?,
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

/// A command's view of the event, and its way to send.
struct ControlDesk {
    link: Arc<Link>,
    signer: Signer,
    window: Receiver,
    snapshots: watch::Receiver<Arc<Snapshot>>,
}

impl ControlDesk {
    async fn give(&self, cue: &Cue) -> Result<(), Failure> {
        let mut snapshot = self.survey().await;
        while snapshot.announcement.is_none()
            || self.link.node_evidence().await == NodeEvidence::Joining
        {
            snapshot = self.survey().await;
        }
        let mut wanted = snapshot.programme.clone();
        wanted.apply(cue, clock().unix_ms);
        if *cue == Cue::End {
            return self.end(snapshot, &wanted).await;
        }
        while snapshot.programme.merged(&wanted) != snapshot.programme {
            if snapshot.is_over() {
                let failure = Failure::failed("the event has ended");
                return Err(failure.help("opus-live start, for a new event of this name"));
            }
            self.send(&snapshot, &wanted, false).await?;
            snapshot = self.survey().await;
        }
        Ok(())
    }

    /// Asks the source to end the event, and does so in its place if it does not.
    async fn end(&self, mut snapshot: Arc<Snapshot>, wanted: &Programme) -> Result<(), Failure> {
        let deadline = Instant::now() + SOURCE_TIMEOUT;
        let mut is_forced = false;
        while !snapshot.is_over() {
            is_forced = Instant::now() >= deadline;
            self.send(&snapshot, wanted, is_forced).await?;
            snapshot = self.survey().await;
        }
        if is_forced {
            tracing::warn!(
                "the source does not answer, so the event was ended at the relays; \
                 if an older release of `start` still runs, stop it"
            );
        }
        Ok(())
    }

    async fn survey(&self) -> Arc<Snapshot> {
        sleep(REPEAT_INTERVAL).await;
        self.window.refresh().await;
        Arc::clone(&self.snapshots.borrow())
    }

    async fn send(&self, known: &Snapshot, wanted: &Programme, ends: bool) -> Result<(), Failure> {
        if let Some(announcement) = amended(known, wanted, ends) {
            let listing = Listing {
                announcement: Some(self.signer.announcement(announcement)?),
                segments: Vec::new(),
            };
            self.link.send(&[listing.encode()], NODE_TIMEOUT).await;
        }
        Ok(())
    }
}

/// The successor of the announcement in force. If it `ends` the event, it is final.
fn amended(known: &Snapshot, wanted: &Programme, ends: bool) -> Option<Announcement> {
    let mut new = Announcement::clone(known.announcement.as_ref()?);
    new.serial = (new.serial + 1).max(if ends { FINAL_SERIAL } else { 0 });
    new.ended = known.ended || ends;
    new.details = Some(Arc::new(Details {
        programme: known.programme.merged(wanted),
        ..known.details.as_deref().cloned().unwrap_or_default()
    }));
    for range in &mut new.tracks {
        let view = known.track(&range.track.name);
        let newest = view.and_then(|it| it.newest.as_ref());
        range.next = newest.map_or(0, |it| it.number + 1).max(range.next);
    }
    Some(new)
}
