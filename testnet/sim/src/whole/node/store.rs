//! A node's store for one hosted site, with its disk in memory.
//!
//! The machines of `opus-fetch` decide, as in the daemon. A write takes no time and survives a
//! power cut. Copies never expire, not even after a ban.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use opus_apps::{AppRef, Content, Release};
use opus_core::{Contact, Deadline, Input, Machine, Output, Rng, Time};
use opus_dicast::{Scope, aggregate::KeyId};
use opus_fetch::{
    Clearance, Command, Consent, CopyFacts, CopyProgress, CopyRoom, Digest, DiskCommand, Event,
    Headroom, HolderDuty, HolderState, HostingFacts, HostingRole, HostingTerms, Message,
    ReleaseChoice, Spread,
    manifest::{Index, Manifest, Piece},
};
use opus_site::AppRow;
use opus_stack::{MachineCommand, Node, NodeEvent};

use super::PlantedDefect;

/// Room for content on a disk that is not full. It holds all releases of a run.
const DISK_BYTES: u64 = 1 << 20;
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
    /// Holds the commands of one mutation.
    for_site: Vec<opus_site::Command>,
    defect: Option<PlantedDefect>,
}

/// The operator's settings and the state of the disk, at one poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreConditions {
    pub(crate) consent: Consent,
    pub(crate) is_disk_full: bool,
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
            for_site: Vec::new(),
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

    /// Passes the machine's events for the site manager to it.
    pub(super) fn inform_site(&mut self, now: Time, stack: &mut Node) {
        for command in self.for_site.drain(..) {
            stack.handle(now, Input::Command(MachineCommand::Site(command)));
        }
    }

    /// Brings the copy in line with the spec. Returns `None` until the node has that.
    pub(super) fn poll(
        &mut self,
        now: Time,
        stack: &mut Node,
        conditions: StoreConditions,
    ) -> Option<HostingRole> {
        self.is_disk_full = conditions.is_disk_full;
        let row = stack.site().app(&self.app).ok()?;
        let app = row.app.overlay;
        let content = row.app.spec.content.as_deref()?;

        let hosting = self.facts(stack, &row, conditions.consent);
        let role = self.spread.role(now, app, hosting);
        let facts = CopyFacts {
            now,
            is_new_spec: self.version != row.app.spec.version,
            duty: role.duty(),
            is_origin: role.own_duty() == HolderDuty::Origin,
            upload_until: Time::ZERO,
        };
        self.version = row.app.spec.version;
        self.progress.begin_poll(&facts, role.is_complete());
        let inventory = self.advance(&facts, content, role);

        let members = stack.dicast().view(now, KeyId::MEMBERS, Scope::Root);
        let nodes = members.map_or(0, |view| view.count);
        let terms = self.terms(&facts, &row, role.own_duty(), nodes);
        let runs = HostingFacts::may_lease(hosting.consent, hosting.clearance)
            && terms.state.problem.is_none();
        stack.surroundings_mut().unrunnable = (!runs).then_some(app).into_iter().collect();

        let followed = role.is_followed().then_some((app, terms));
        self.command(
            now,
            Command::Follow(self.me.clone(), followed.into_iter().collect()),
        );
        if let Some(pieces) = inventory {
            self.command(now, Command::Inventory(app, pieces));
        }
        Some(role)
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

    /// The site is public, and its hosts have no limits.
    fn facts(&self, stack: &Node, row: &AppRow<'_>, consent: Consent) -> HostingFacts {
        let origin = row.app.spec.content.as_ref().map(|it| it.node.0);
        let mut tenants = stack.trader().tenants();
        let ignores_lease = self.defect == Some(PlantedDefect::IgnoresLease);

        HostingFacts {
            consent,
            clearance: Clearance::Cleared,
            headroom: Headroom::Ample,
            is_origin: origin == Some(self.me.id),
            has_lease: tenants.any(|(bidder, _)| bidder.app == row.app.overlay) && !ignores_lease,
            is_root: row.root.is_some_and(|root| root.id == self.me.id),
        }
    }

    /// Carries out the commands of one poll. Returns the machine's new inventory.
    fn advance(
        &mut self,
        facts: &CopyFacts,
        content: &Content,
        role: HostingRole,
    ) -> Option<Vec<(Piece, bool)>> {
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
                    self.choice.offer(
                        content.current,
                        self.progress.is_whole(),
                        role.is_urgent(true),
                    );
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

    fn terms(
        &self,
        facts: &CopyFacts,
        row: &AppRow<'_>,
        duty: HolderDuty,
        nodes: u64,
    ) -> HostingTerms {
        let content = row.app.spec.content.as_deref().expect("it is hosted");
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
            duty,
            has_content: self.room.used_bytes() > 0,
            is_watched: false,
            is_site: true,
            nodes,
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

    pub(crate) fn command(&mut self, now: Time, command: Command) {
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
            Event::Entries(overlay, entries) => {
                let entries = entries
                    .into_iter()
                    .map(|(node, entry)| (node, entry.into()))
                    .collect();
                self.for_site
                    .push(opus_site::Command::Entries { overlay, entries });
            }
            Event::Unanswered(overlay, root) => {
                self.for_site
                    .push(opus_site::Command::Unanswered { overlay, root });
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
