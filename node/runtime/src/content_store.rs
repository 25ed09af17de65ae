//! The task that keeps hosted content on disk, within `limits.disk`.
//!
//! [`opus_fetch::Spread`] decides which applications the node holds and which pieces move. The
//! store does the file operations, and lists the servable releases in [`crate::hosting`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    time::Duration,
};

use opus_config::state::{CONTENT_DIR, StateDir};
use opus_core::{Contact, OverlayId};
use opus_fetch::{Command, Event, HolderDuty};
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, timeout_at},
};

use self::local_copy::LocalCopy;
use crate::{
    components::Components,
    hosting::StoreJob,
    runtime::{Handle, content::HostedApp},
    specs::Specs,
};

mod durable;
mod load;
mod local_copy;
mod mirror;
mod upload;

/// Maximum number of queued jobs. Overflow: peers are refused, and local callers wait.
const JOBS_MAX: usize = 4_096;
/// Jobs between two visits to the event loop. Their pieces take at most 8 MiB.
const BATCH_MAX: usize = 32;
/// Interval between two polls, and the same while no application concerns this node.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Output in one message to the owner's node, bytes. Each line counts 8 more than its text.
const LINES_BYTES_MAX: usize = 24 << 10;

struct ContentStore {
    handle: Handle,
    state: StateDir,
    root: PathBuf,
    components: Option<Components>,
    /// Bounded by the known specs, and for uploads by the disk.
    copies: BTreeMap<OverlayId, LocalCopy>,
}

/// Starts the store. It ends with the event loop.
pub fn start(
    handle: Handle,
    state: StateDir,
    components: Option<Components>,
    specs: Option<Specs>,
) {
    let (sender, jobs) = mpsc::channel(JOBS_MAX);
    handle.hosting().set_jobs(sender);
    // Replicas have another working directory.
    let root = state.path().join(CONTENT_DIR);
    let root = std::path::absolute(&root).unwrap_or(root);
    let store = ContentStore {
        handle,
        state,
        root,
        components,
        copies: BTreeMap::new(),
    };
    opus_transport::task::spawn(async move { run(store, jobs, specs).await.unwrap_or_default() });
}

async fn run(
    store: ContentStore,
    mut queue: mpsc::Receiver<StoreJob>,
    specs: Option<Specs>,
) -> Option<()> {
    let handle = store.handle.clone();
    let mut store = spawn_blocking(|| store.with_stored_copies()).await.ok()?;
    let mut next_poll = Instant::now();
    loop {
        let mut jobs = Vec::new();
        timeout_at(next_poll, queue.recv_many(&mut jobs, BATCH_MAX))
            .await
            .unwrap_or_default();
        let mut survey = None;
        if Instant::now() >= next_poll || store.copies.is_empty() {
            let uploaded = store
                .copies
                .iter()
                .filter(|it| it.1.is_uploaded)
                .map(|it| *it.0)
                .collect();
            let (me, apps) = handle
                .ask(move |core| core.content().survey(&uploaded))
                .await
                .ok()?;
            let is_unconcerned = apps.values().all(|it| !it.role.is_followed());
            if is_unconcerned && store.copies.is_empty() && jobs.is_empty() {
                next_poll = Instant::now() + IDLE_INTERVAL;
                continue;
            }
            next_poll = Instant::now() + POLL_INTERVAL;
            survey = Some((me, apps));
        }
        let work = spawn_blocking(move || {
            let mut commands = Vec::new();
            for job in jobs {
                store.on_job(job, &mut commands);
            }
            if let Some((me, apps)) = survey {
                commands.extend(store.poll(me, apps));
            }
            (store, commands)
        });
        let (returned, commands) = work.await.ok()?;
        store = returned;
        // A copy is of no use after a power cut unless its spec is on disk too.
        if let Some(specs) = &specs
            && commands
                .iter()
                .any(|command| matches!(command, Command::Inventory(..)))
        {
            specs.flush(&handle).await;
        }

        let applied = handle.ask(|core| {
            for command in commands {
                core.content().command(command);
            }
        });
        applied.await.ok()?;
    }
}

impl ContentStore {
    fn with_stored_copies(mut self) -> Self {
        for entry in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            if let Ok(id) = u64::from_str_radix(&entry.file_name().to_string_lossy(), 16) {
                self.copy(OverlayId(id));
            }
        }
        self
    }

    fn on_job(&mut self, job: StoreJob, commands: &mut Vec<Command>) {
        let now = self.handle.clock().now();
        match job {
            StoreJob::Put(app, pieces, reply) => {
                let room = self.room();
                drop(reply.send(self.copy(app).put(now, &pieces, room)));
            }
            StoreJob::Want(app, digest, reply) => {
                let is_stored = self.copy(app).read(&digest).is_some();
                commands.extend((!is_stored).then_some(Command::Need(app, digest)));
                reply.send(is_stored).unwrap_or_default();
            }
            StoreJob::Mirror(app, job) => {
                let room = self.room();
                self.copy(app).on_mirror_job(job, room);
            }
            StoreJob::Watch(app) => self.copy(app).watch(now),
            StoreJob::Machine(Event::Read(to, piece, digest)) => {
                let bytes = self.copy(piece.app).read(&digest);
                commands.extend(bytes.is_none().then_some(Command::Need(piece.app, digest)));
                commands.push(Command::Send(to, piece, bytes));
            }
            StoreJob::Machine(Event::Write(piece, bytes)) => {
                let is_written = self.copy(piece.app).receive(now, &bytes);
                commands.extend(is_written.then_some(Command::Written(piece)));
            }
            StoreJob::Machine(Event::Logs(app, first)) => commands.push(self.lines(app, first)),
            StoreJob::Machine(Event::Lines(app, node, lines)) => {
                if let Some(components) = &self.components {
                    components.log_or_new(app).push_remote(now, node, &lines);
                }
            }
            StoreJob::Machine(Event::Address(_) | Event::Entries(..) | Event::Unanswered(..)) => {}
        }
    }

    /// Brings all copies in line with the specs, and returns the commands for the machine.
    fn poll(&mut self, me: Contact, apps: BTreeMap<OverlayId, HostedApp>) -> Vec<Command> {
        let now = self.handle.clock().now();
        let mut commands = Vec::new();
        let mut followed = BTreeMap::new();
        let mut held = BTreeMap::new();
        let mut unable = BTreeSet::new();
        let mut room = self.room();
        if self.state.used_bytes() > self.state.limit_bytes() {
            // The operator has lowered the limit.
            let foreign = self.copies.iter_mut().filter(|(id, copy)| {
                apps.get(id)
                    .map_or(!copy.is_uploaded, |it| it.terms.duty != HolderDuty::Origin)
            });
            if let Some((_, largest)) = foreign.max_by_key(|(_, copy)| copy.room.used_bytes()) {
                largest.evict(now);
            }
        }
        for (id, mut app) in apps {
            if !app.role.is_followed() && !self.copies.contains_key(&id) {
                continue;
            }
            let run = self.handle.hosting().run_state(id);
            if self.copy(id).has_outdated_mirror(&app) {
                self.handle.hosting().mirrored_specs().send_replace(());
            }
            let copy = self.copy(id);
            let inventory = copy.poll(now, &mut app, &run, &mut room);
            commands.extend(inventory.map(|it| Command::Inventory(id, it)));
            held.extend(copy.held(&app).map(|it| (id, it)));
            unable.extend(app.terms.state.problem.is_some().then_some(id));
            let log = self.components.as_ref().and_then(|it| it.log(id));
            app.terms.state.lines = log.map_or(0, |it| *it.watch().borrow());
            if app.role.is_followed() || app.terms.is_watched {
                followed.insert(id, app.terms);
            }
        }
        self.copies
            .retain(|id, copy| copy.expire(now) || followed.contains_key(id));
        let used = self.copies.values().map(|copy| copy.room.used_bytes());
        self.state.set_content_bytes(used.sum());
        self.handle.hosting().publish(held, unable);
        commands.insert(0, Command::Follow(me, followed));
        commands
    }

    /// Bytes that further content may take.
    fn room(&self) -> u64 {
        let used = self.copies.values().map(|copy| copy.room.used_bytes());
        self.state.set_content_bytes(used.sum());
        let promised = self
            .copies
            .values()
            .map(|copy| copy.room.promised_bytes())
            .sum();
        self.state.room_for_content().saturating_sub(promised)
    }

    /// The local replica's output from line `first` on, as far as it fits into a message.
    fn lines(&self, app: OverlayId, first: u64) -> Command {
        let log = self
            .components
            .as_ref()
            .and_then(|it| it.log(app))
            .unwrap_or_default();
        // The numbers begin again when this node restarts.
        let is_ahead = first > *log.watch().borrow();
        let page = log.read(if is_ahead { 0 } else { first });
        let mut next = page.next - page.lines.len() as u64;
        let mut lines =
            Vec::from_iter((page.lost > 0).then(|| format!("opus: {} lines skipped", page.lost)));
        let mut bytes = 0;
        for (_, line, node) in page.lines {
            bytes += line.len() + 8;
            if bytes > LINES_BYTES_MAX {
                break;
            }
            lines.extend(node.is_none().then_some(line));
            next += 1;
        }
        Command::Lines(app, first, next, lines)
    }

    fn copy(&mut self, app: OverlayId) -> &mut LocalCopy {
        self.copies.entry(app).or_insert_with(|| {
            LocalCopy::open(
                self.handle.clock().now(),
                opus_content::PieceDir::of_app(&self.root, app.0),
            )
        })
    }
}
