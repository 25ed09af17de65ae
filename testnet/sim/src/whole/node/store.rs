//! A node's store for one hosted site, with its disk in memory.
//!
//! The machines of `opus-fetch` decide, as in the daemon. A write takes no time and survives a
//! power cut. Copies never expire, because a run is shorter than their time in the cache.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use opus_apps::{AppRef, Content, Release};
use opus_core::{Contact, Deadline, Input, Machine, Output, Rng, Time};
use opus_fetch::{
    Command, CopyFacts, CopyProgress, CopyRoom, Digest, DiskCommand, Event, HolderDuty,
    HolderState, Holding, HostingTerms, Message, ReleaseChoice, Spread,
    manifest::{Index, Manifest, Piece},
};
use opus_site::{AppRow, Site};
use opus_stack::NodeEvent;

use super::PlantedDefect;

/// Room for content on a disk that is not full. It holds all releases of a run.
const DISK_BYTES: u64 = 1 << 20;
/// The daemon's period for the first reports of 30 nodes.
const REPORT_SPREAD: Duration = Duration::from_millis(300);
const DISK_FULL: &str = "its disk is full";

/// The pieces that a node keeps across restarts. Bounded by [`DISK_BYTES`].
#[derive(Clone, Debug, Default)]
pub(crate) struct PieceDisk(BTreeMap<Digest, Bytes>);

/// The machine that spreads content, and this node's copy.
#[derive(Debug)]
pub(crate) struct MemoryStore {
    me: Contact,
    app: AppRef,
    spread: Spread,
    pub(crate) disk: PieceDisk,
    is_disk_full: bool,
    room: CopyRoom,
    progress: CopyProgress,
    choice: ReleaseChoice<Release>,
    /// The version of the spec at the last poll.
    version: u64,
    /// Holds the outputs of one mutation.
    outputs: VecDeque<Output<Message, NodeEvent>>,
    defect: Option<PlantedDefect>,
}

/// The known pieces of a release, each with whether it is on disk.
struct PieceListing {
    pieces: Vec<(Piece, bool)>,
    has_manifest: bool,
}

impl MemoryStore {
    pub(crate) fn new(
        me: Contact,
        app: AppRef,
        disk: PieceDisk,
        rng: Rng,
        defect: Option<PlantedDefect>,
    ) -> Self {
        Self {
            spread: Spread::new(me.id, rng),
            me,
            app,
            room: CopyRoom::new(disk.used_bytes()),
            disk,
            is_disk_full: false,
            progress: CopyProgress::default(),
            choice: ReleaseChoice::NONE,
            version: 0,
            outputs: VecDeque::new(),
            defect,
        }
    }

    pub(super) fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.spread.handle(now, input);
        self.drain(now);
    }

    pub(super) fn handle_timeout(&mut self, now: Time) {
        self.spread.handle_timeout(now);
        self.drain(now);
    }

    pub(super) fn poll_timeout(&self) -> Option<Deadline> {
        self.spread.poll_timeout()
    }

    pub(super) fn poll_output(&mut self) -> Option<Output<Message, NodeEvent>> {
        self.outputs.pop_front()
    }

    /// Brings the copy in line with the spec. Returns whether the node must offer it to clients.
    pub(super) fn poll(&mut self, now: Time, site: &Site, is_disk_full: bool) -> bool {
        self.is_disk_full = is_disk_full;
        let Ok(row) = site.app(&self.app) else {
            return false;
        };
        let app = row.app.overlay;
        let content = row.app.spec.content.as_deref().expect("it is hosted");

        let holding = self.spread.holding(app);
        let facts = CopyFacts {
            now,
            is_new_spec: self.version != row.app.spec.version,
            duty: Some(holding.map_or(HolderDuty::Spare, Holding::duty)),
            is_origin: content.node.0 == self.me.id,
            upload_until: Time::ZERO,
        };
        self.version = row.app.spec.version;
        self.progress
            .begin_poll(&facts, holding.is_some_and(Holding::is_complete));
        let inventory = self.advance(&facts, content);

        let terms = self.terms(&facts, &row, content);
        self.command(now, Command::Follow(self.me.clone(), [(app, terms)].into()));
        if let Some(pieces) = inventory {
            self.command(now, Command::Inventory(app, pieces));
        }
        self.serving().is_some()
    }

    /// Stores a piece from the owner or from a peer.
    pub(crate) fn write(&mut self, piece: Bytes) {
        self.room.on_written(piece.len() as u64);
        self.disk.0.insert(Digest::of(&piece), piece);
    }

    /// The release that a visitor would get.
    pub(crate) fn serving(&self) -> Option<Digest> {
        self.choice.chosen().map(|release| Digest(release.manifest))
    }

    /// Carries out the commands of one poll. Returns the machine's new inventory.
    fn advance(&mut self, facts: &CopyFacts, content: &Content) -> Option<Vec<(Piece, bool)>> {
        if !facts.is_needed() {
            self.choice.pause();
        }

        let mut inventory = None;
        while let Some(command) = self.progress.poll_command(facts) {
            match command {
                DiskCommand::ClaimUpload | DiskCommand::Secure => {}
                DiskCommand::Withdraw => {
                    self.room.withdraw(self.free_bytes());
                    inventory = Some(Vec::new());
                }
                DiskCommand::List => match self.list(content) {
                    Some(pieces) => inventory = Some(pieces),
                    None => self.progress.fail(facts.now, DISK_FULL.to_owned()),
                },
                DiskCommand::Offer => {
                    self.choice
                        .offer(content.current, self.progress.is_whole(), false);
                }
            }
        }
        self.room.settle(self.progress.is_whole(), false);
        inventory
    }

    /// Lists the pieces of the current release, if there is room for the missing ones.
    fn list(&mut self, content: &Content) -> Option<Vec<(Piece, bool)>> {
        let listing = self.disk.list(content.current);
        let missing = listing.pieces.iter().filter(|(_, is_stored)| !is_stored);
        // The size of the index is unknown until it has arrived.
        let needed = missing.map(|(piece, _)| piece.bytes.max(1) as u64).sum();
        if needed > 0 {
            let is_whole = |release: &Release| self.disk.has_all(*release);
            self.choice.fall_back(|| content.fallbacks().find(is_whole));
        }

        let limit = self.room.begin_listing(self.free_bytes());
        if listing.has_manifest {
            let kept = [
                Some(content.current),
                content.previous,
                self.choice.chosen(),
            ];
            self.disk.keep_only(kept.into_iter().flatten());
            self.room.on_measured(self.disk.used_bytes());
        }

        self.room.promise(needed, limit).ok()?;
        self.progress
            .on_listed(&listing.pieces, listing.has_manifest);
        Some(listing.pieces)
    }

    fn terms(&self, facts: &CopyFacts, row: &AppRow<'_>, content: &Content) -> HostingTerms {
        let shortage = self
            .room
            .shortage_of_spare(content.current.bytes, self.free_bytes());
        let problem = if self.defect == Some(PlantedDefect::HidesFullDisk) {
            None
        } else if !facts.is_needed() && shortage.is_some() {
            Some(DISK_FULL.to_owned())
        } else {
            self.progress.problem().cloned()
        };

        HostingTerms {
            manifest: Digest(content.current.manifest),
            copies: content.copies.into(),
            origin: content.node.0,
            hosts: None,
            guests: [].into(),
            root: row.root.cloned(),
            epoch: row.epoch,
            duty: if facts.is_origin {
                HolderDuty::Origin
            } else {
                HolderDuty::Spare
            },
            has_content: self.room.used_bytes() > 0,
            is_watched: false,
            is_site: true,
            report_spread: REPORT_SPREAD,
            state: HolderState {
                is_whole: self.progress.is_whole(),
                serving: self.serving(),
                problem,
                ..HolderState::default()
            },
        }
    }

    const fn free_bytes(&self) -> u64 {
        if self.is_disk_full {
            0
        } else {
            DISK_BYTES.saturating_sub(self.room.used_bytes() + self.room.promised_bytes())
        }
    }

    fn command(&mut self, now: Time, command: Command) {
        self.handle(now, Input::Command(command));
    }

    fn drain(&mut self, now: Time) {
        let mut events = Vec::new();
        while let Some(output) = self.spread.poll_output() {
            self.outputs.push_back(match output {
                Output::Send { to, message, lane } => Output::Send { to, message, lane },
                Output::Dial(peer) => Output::Dial(peer),
                Output::Release(peer) => Output::Release(peer),
                Output::Penalise(peer, offence) => Output::Penalise(peer, offence),
                Output::Event(event) => {
                    events.push(event);
                    continue;
                }
            });
        }

        for event in events {
            self.on_event(now, event);
        }
    }

    fn on_event(&mut self, now: Time, event: Event) {
        match event {
            Event::Read(to, piece, digest) => {
                let bytes = self.disk.0.get(&digest).cloned();
                self.command(now, Command::Send(to, piece, bytes));
            }
            Event::Write(..) if self.is_disk_full => self.progress.fail(now, DISK_FULL.to_owned()),
            Event::Write(piece, bytes) => {
                self.write(bytes);
                self.command(now, Command::Written(piece));
            }
            Event::Address(_) | Event::Logs(..) | Event::Lines(..) => {}
        }
    }
}

impl PieceDisk {
    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        self.0.contains_key(digest)
    }

    fn used_bytes(&self) -> u64 {
        self.0.values().map(|piece| piece.len() as u64).sum()
    }

    fn has_all(&self, release: Release) -> bool {
        self.list(release)
            .pieces
            .iter()
            .all(|&(_, is_stored)| is_stored)
    }

    fn keep_only(&mut self, releases: impl Iterator<Item = Release>) {
        let pieces = releases.flat_map(|release| self.list(release).pieces);
        let kept: BTreeSet<_> = pieces.map(|(piece, _)| piece.digest).collect();
        self.0.retain(|digest, _| kept.contains(digest));
    }

    fn list(&self, release: Release) -> PieceListing {
        let digest = Digest(release.manifest);
        let mut pieces = vec![Piece { digest, bytes: 0 }];
        let mut manifest = None;
        if let Some(index) = self.0.get(&digest) {
            let index = Index::decode(index).expect("the owner has encoded it");
            pieces.extend(&index.pages);

            let read = |page: &Piece| self.0.get(&page.digest).cloned();
            let pages: Option<Vec<Bytes>> = index.pages.iter().map(read).collect();
            manifest = pages.map(|pages| {
                Manifest::decode(index, &pages.concat()).expect("the pages are valid")
            });
        }
        pieces.extend(manifest.iter().flat_map(Manifest::pieces));

        let with_presence = |piece: Piece| (piece, self.contains(&piece.digest));
        PieceListing {
            pieces: pieces.into_iter().map(with_presence).collect(),
            has_manifest: manifest.is_some(),
        }
    }
}
