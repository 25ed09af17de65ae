//! The task of one mirror: it follows the spec, fetches ahead, and reports the visits.
//!
//! A whole mirror without visitors sends nothing.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{join, select},
    stream::FuturesUnordered,
};
use opus_fetch::{Digest, FetchWindow, MirrorChoice};
use opus_runtime::hosting::MirrorRecord;
use opus_transport::task::lock;
use opus_web::SiteRelease;
use tokio::{
    sync::{Mutex, Semaphore},
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{MirrorFailure, SiteMirror, key_of};

/// The pause between two attempts is this part of the time since the last change, within bounds.
const PAUSE_DIVISOR: u32 = 30;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Interval at which a whole mirror checks that the store has not evicted it.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const VISITS_INTERVAL: Duration = Duration::from_secs(1);
/// Time between the turns of two sites. Each subscribes for some seconds, and hundreds at once
/// would exceed the rate limit of a peer.
const TURN_TIME: Duration = Duration::from_millis(80);

static UPDATE_TURNS: Mutex<()> = Mutex::const_new(());
static VISITS_TURNS: Mutex<()> = Mutex::const_new(());
/// Pieces that all mirrors together fetch ahead.
static AHEAD: Semaphore = Semaphore::const_new(64);

pub(super) async fn run(mirror: SiteMirror) {
    mirror.review_disk().await;
    select(mirror.follow_spec().boxed(), mirror.report_visits().boxed()).await;
}

impl SiteMirror {
    async fn follow_spec(&self) -> ! {
        let mut terms = self.0.terms.subscribe();
        loop {
            let listed = terms.borrow_and_update().listed.clone();
            tokio::select! {
                _ = terms.changed() => {}
                _ = join(self.keep_whole(&listed), self.load_others().boxed()) => {}
            }
        }
    }

    async fn keep_whole(&self, listed: &[Digest]) -> ! {
        let mut has_retried = false;
        loop {
            let failure = self.update(listed).boxed().await.err();
            self.0
                .state
                .send_modify(|state| state.failure.clone_from(&failure));
            self.0.holders.disconnect();

            if let Some(MirrorFailure::Disk(_)) = failure {
                // The first retry has the room of the release before.
                sleep(if std::mem::replace(&mut has_retried, true) {
                    2 * PAUSE_MAX
                } else {
                    CHECK_INTERVAL
                })
                .await;
            } else if self.choice().has_whole(listed[0]) {
                while self.0.disk.0.path_of(&listed[0]).exists() {
                    sleep(CHECK_INTERVAL).await;
                }
                self.review_disk().boxed().await;
            } else {
                self.pause().await;
            }
        }
    }

    async fn pause(&self) {
        let pause = self.0.state.borrow().since.elapsed() / PAUSE_DIVISOR;
        sleep(PAUSE_MIN).await;
        if timeout(pause.min(PAUSE_MAX), self.0.wake.notified())
            .await
            .is_ok()
        {
            // A waiting visitor also skips the next turn.
            self.0.wake.notify_one();
        }
    }

    /// Fetches the best release that a holder serves.
    async fn update(&self, listed: &[Digest]) -> Result<(), MirrorFailure> {
        let current = listed[0];
        if self.choice().has_whole(current) {
            // A rollback may have overtaken an update.
            if self.choice().wanted != Some(current) {
                self.want(current).await;
            }
            return Ok(());
        }

        let offered = self.offers(current).await?;
        match self.choice().next(listed, &offered) {
            Some(next) if next == current => self.fetch_release(next).await,
            Some(earlier) => {
                let is_available = async {
                    loop {
                        self.pause().await;
                        if self
                            .offers(current)
                            .await
                            .is_ok_and(|offered| offered.contains(&current))
                        {
                            break;
                        }
                    }
                };
                tokio::select! {
                    fetched = self.fetch_release(earlier) => fetched,
                    () = is_available => Ok(()),
                }
            }
            None => Err(MirrorFailure::Holders(
                "none serves the current release".to_owned(),
            )),
        }
    }

    /// The releases that are available. This node may be a holder itself.
    async fn offers(&self, current: Digest) -> io::Result<Vec<Digest>> {
        if self.is_stored(current).await {
            return Ok(vec![current]);
        }

        tokio::select! {
            () = take_turn(&UPDATE_TURNS) => {}
            () = self.0.wake.notified() => {}
        }
        self.0.holders.releases(current).await
    }

    async fn want(&self, release: Digest) {
        let listed = self.0.terms.borrow().listed.clone();
        // A full disk shows in the steps that follow.
        self.choose(|choice| choice.want(release, &listed))
            .await
            .ok();
    }

    async fn fetch_release(&self, digest: Digest) -> Result<(), MirrorFailure> {
        self.want(digest).await;
        let release = Arc::new(SiteRelease::load(self, digest).await?);
        self.insert(Arc::clone(&release));
        self.choose(MirrorChoice::on_manifest).await.ok();

        let fetched = self.fetch_missing(release).await;
        if let Err(MirrorFailure::Holders(_)) = fetched {
            return fetched;
        }
        let recorded = self
            .choose(|choice| choice.on_fetched(fetched.is_ok()))
            .await;
        fetched.and(recorded.map_err(|error| MirrorFailure::Disk(error.to_string())))
    }

    async fn fetch_missing(&self, release: Arc<SiteRelease>) -> Result<(), MirrorFailure> {
        let dir = Arc::clone(&self.0.disk.0);
        let missing = spawn_blocking(move || dir.missing(release.digest, &release.manifest));
        let mut missing = missing.await.map_err(io::Error::other)?.into_iter();

        let mut window = FetchWindow::FIRST;
        let mut fetching = FuturesUnordered::new();
        loop {
            while fetching.len() < window.pieces()
                && let Some(digest) = missing.next()
            {
                fetching.push(async move {
                    let _place = AHEAD.acquire().await;
                    let started = Instant::now();
                    let (_, stored) = self.fetch(digest).await?;
                    stored.map(|()| started.elapsed())
                });
            }
            match fetching.next().await {
                Some(took) => window.on_piece(took?),
                None => return Ok(()),
            }
        }
    }

    /// Loads the manifests of earlier releases, as far as anyone still has them.
    async fn load_others(&self) {
        drop(
            self.0
                .state
                .subscribe()
                .wait_for(|state| state.served().is_some())
                .await,
        );
        for digest in self.others(MirrorChoice {
            wanted: None,
            ..self.choice()
        }) {
            let is_loaded = self.0.state.borrow().loaded.contains_key(&digest);
            if is_loaded {
                continue;
            }

            if !self.0.disk.0.path_of(&digest).exists() {
                take_turn(&UPDATE_TURNS).await;
            }
            if let Ok(release) = SiteRelease::load(self, digest).await {
                self.insert(release.into());
            }
        }
    }

    /// Takes up the served release from disk, and finds out whether it is still whole.
    async fn review_disk(&self) {
        let Some(served) = self.choice().served else {
            return;
        };
        if let Ok(release) = SiteRelease::load(&self.0.disk, served).await {
            self.insert(release.into());
        }

        let is_whole = self.is_stored(served).await;
        self.0
            .state
            .send_modify(|state| state.choice.is_whole = is_whole && state.served().is_some());
    }

    async fn is_stored(&self, release: Digest) -> bool {
        let dir = Arc::clone(&self.0.disk.0);
        let inventory = spawn_blocking(move || dir.inventory(release)).await;
        matches!(inventory, Ok(Ok(inventory)) if inventory.missing_bytes() == 0)
    }

    /// Changes the choice, forgets what it no longer needs, and stores it.
    async fn choose(&self, change: impl FnOnce(&mut MirrorChoice)) -> io::Result<()> {
        let mut choice = self.choice();
        change(&mut choice);
        let others = self.others(choice);
        self.0.state.send_modify(|state| {
            state.choice = choice;
            state
                .loaded
                .retain(|digest, _| choice.served == Some(*digest) || others.contains(digest));
        });
        self.0.store.record(self.record(choice)).await
    }

    fn record(&self, choice: MirrorChoice) -> MirrorRecord {
        let mut named = BTreeSet::new();
        for release in self.0.state.borrow().loaded.values() {
            let firsts = release
                .manifest
                .files()
                .iter()
                .filter_map(|file| file.pieces.first().copied());
            named.extend(firsts.chain([release.digest]).map(key_of));
        }

        let mut record = MirrorRecord {
            choice,
            ..MirrorRecord::default()
        };
        let mut suppliers = lock(&self.0.suppliers);
        suppliers.retain(|key, _| named.contains(key));
        for (&key, peer) in &*suppliers {
            record
                .suppliers
                .entry(peer.to_str().unwrap_or_default().to_owned())
                .or_default()
                .push(key);
        }
        record
    }

    fn insert(&self, release: Arc<SiteRelease>) {
        self.0
            .state
            .send_modify(|state| drop(state.loaded.insert(release.digest, release)));
    }

    fn choice(&self) -> MirrorChoice {
        self.0.state.borrow().choice
    }

    /// Has a holder count the requests, for `app show`.
    async fn report_visits(&self) -> ! {
        loop {
            while self.0.visits.load(Relaxed) == 0 {
                self.0.visited.notified().await;
            }
            take_turn(&VISITS_TURNS).await;

            let visits = self.0.visits.load(Relaxed).try_into().unwrap_or(u16::MAX);
            let origin = self.0.terms.borrow().origin;
            if self.0.holders.count(visits, origin).boxed().await.is_err() {
                sleep(PAUSE_MAX).await;
                continue;
            }
            self.0.visits.fetch_sub(visits.into(), Relaxed);
            if visits < u16::MAX {
                sleep(VISITS_INTERVAL).await;
            }
        }
    }
}

async fn take_turn(turns: &Mutex<()>) {
    let _turn = turns.lock().await;
    sleep(TURN_TIME).await;
}
