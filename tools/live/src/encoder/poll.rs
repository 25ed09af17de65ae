//! Reads one playlist periodically, and reports why it is unusable.
//!
//! A server may open a session for each request of its multivariant playlist, or each redirect.
//! The URL of a media playlist therefore stays in use until it fails or stands still.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};

use super::{
    location::{Content, Loader, Location, ReadError},
    manifest::{Manifest, ManifestError, parse},
    variables::{Definitions, Variables},
};
use crate::failure::Failure;

/// Enough for a playlist that lists a week of segments of 2 s.
const PLAYLIST_BYTES_MAX: usize = 32 << 20;

/// A problem that passes sooner is an encoder in the middle of a write.
const QUIET_TIME: Duration = Duration::from_millis(500);

/// Interval at which a lasting problem is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between two reads. It adds to the viewers' delay.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time that a new session gets to prove itself.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

/// Omitted tags that are logged. Overflow: further ones are not.
const OMITTED_MAX: usize = 64;

/// A playlist's location, and the variables that it may import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Feed {
    pub(super) location: Location,
    pub(super) imports: Arc<Variables>,
}

impl Feed {
    pub(super) fn at(location: Location) -> Self {
        let imports = Arc::default();
        Self { location, imports }
    }
}

/// The successive versions of a playlist.
#[derive(Clone, Debug)]
pub(super) struct Poller {
    feed: Feed,
    /// The feed that the server currently offers.
    pub(super) offered: watch::Receiver<Feed>,
    /// Requests a new offer. It has a receiver only while the multivariant playlist is not polled.
    pub(super) renewals: watch::Sender<()>,
    /// The earliest time for the next request.
    renewable_at: Instant,
    /// When an unchanged playlist counts as abandoned.
    stale_at: Instant,
    pub(super) loader: Loader,
    /// Polls are at whole intervals after `epoch`, so all tracks see a segment at once.
    epoch: Instant,
    /// The omitted tags that any poller has logged.
    omitted: Arc<Mutex<BTreeSet<String>>>,
    text: Bytes,
    /// The result for `text`, once it was read twice.
    settled: Option<Arc<Manifest>>,
    /// Whether the event is under way, so that no problem is fatal.
    pub(super) has_worked: bool,
    /// When to log the current problem.
    report_at: Option<Instant>,
    /// Whether the last poll had a problem.
    has_problem: bool,
}

impl Poller {
    pub(super) fn new(from: &Location) -> Self {
        let feed = Feed::at(from.clone());
        Self {
            offered: watch::channel(feed.clone()).1,
            feed,
            renewals: watch::Sender::new(()),
            renewable_at: Instant::now(),
            stale_at: Instant::now(),
            loader: Loader::new(from.clone()),
            epoch: Instant::now(),
            omitted: Arc::default(),
            text: Bytes::new(),
            settled: None,
            has_worked: false,
            report_at: None,
            has_problem: false,
        }
    }

    /// Waits for the next poll that yields a playlist. Also returns the base of its URIs.
    ///
    /// Errors: the location has never held a playlist, and waiting cannot help. Later on, the event
    /// is under way, and every problem is only logged.
    pub(super) async fn next(&mut self) -> Result<(Arc<Manifest>, Location), Failure> {
        loop {
            if !std::mem::take(&mut self.has_problem) {
                self.recover();
            }
            let polls = self.epoch.elapsed().as_nanos() / POLL_INTERVAL.as_nanos() + 1;
            let offset = u64::try_from(polls * POLL_INTERVAL.as_nanos()).unwrap_or(u64::MAX);
            sleep_until(self.epoch + Duration::from_nanos(offset)).await;
            if Instant::now() >= self.stale_at {
                self.take_offer().await;
            }
            let location = &self.feed.location;
            let read = self.loader.read(location, None, PLAYLIST_BYTES_MAX).await;
            let (cause, may_pass) = match read {
                Ok(Content { data, base }) => match self.parse(data, &base) {
                    Ok(manifest) => return Ok((manifest, base)),
                    Err(error @ (ManifestError::Incomplete | ManifestError::Malformed(_))) => {
                        (error.to_string(), true)
                    }
                    Err(error) => (error.to_string(), false),
                },
                Err(error) => (
                    error.to_string(),
                    matches!(error, ReadError::Unavailable(_)),
                ),
            };
            if !may_pass && !self.has_worked {
                let help = "--from with the .m3u8 playlist of an encoder, without encryption";
                return Err(refusal(&self.feed.location, &cause).help(help));
            }
            let help = self
                .has_worked
                .then_some("; if the event is over, run `opus-live end`");
            self.complain(&(cause + help.unwrap_or_default()));
        }
    }

    /// Logs a problem of this poll, if problems last.
    pub(super) fn complain(&mut self, cause: &str) {
        let now = Instant::now();
        self.has_problem = true;
        self.renew();
        if now >= *self.report_at.get_or_insert(now + QUIET_TIME) {
            self.report_at = Some(now + REMINDER_INTERVAL);
            tracing::warn!(playlist = %self.feed.location, cause, "waiting for the encoder");
        }
    }

    /// Makes the next poll use the URL that the server currently offers.
    pub(super) fn renew(&mut self) {
        self.stale_at = self.epoch;
    }

    /// Ends the current problem.
    pub(super) fn recover(&mut self) {
        self.report_at = None;
        self.renewable_at = self.epoch;
    }

    async fn take_offer(&mut self) {
        let is_used = matches!(self.offered.has_changed(), Ok(false));
        if is_used && Instant::now() >= self.renewable_at && self.renewals.send(()).is_ok() {
            self.renewable_at = Instant::now() + RENEWAL_INTERVAL;
            _ = timeout(RENEWAL_INTERVAL / 3, self.offered.changed()).await;
        }
        if self.feed != *self.offered.borrow_and_update() {
            self.feed = self.offered.borrow().clone();
            self.settled = None;
            self.stale_at = Instant::now() + RENEWAL_INTERVAL;
        }
    }

    fn parse(&mut self, text: Bytes, base: &Location) -> Result<Arc<Manifest>, ManifestError> {
        let is_settled = text == self.text;
        self.text = text;
        let known = self.settled.take().filter(|_| is_settled);
        let manifest = if let Some(manifest) = known {
            manifest
        } else {
            let scope = Definitions {
                imports: Arc::clone(&self.feed.imports),
                query: base.query(),
                ..Definitions::default()
            };
            let (manifest, omitted) = parse(&self.text, is_settled, scope)?;
            let mut logged = self.omitted.lock().unwrap_or_else(PoisonError::into_inner);
            for tag in omitted {
                if logged.len() < OMITTED_MAX && logged.insert(tag.clone()) {
                    tracing::warn!(tag, "relays cannot carry this; viewers will not get it");
                }
            }
            Arc::new(manifest)
        };
        if let Manifest::Media(playlist) = &*manifest
            && !is_settled
        {
            // RFC 8216, 6.2.1: a live playlist changes within 1.5 target durations.
            let lifetime = Duration::from_millis(1_500) * playlist.target_s;
            self.stale_at = Instant::now() + lifetime * u32::from(!playlist.has_ended);
            self.feed.location = base.clone();
        }
        self.settled = is_settled.then(|| Arc::clone(&manifest));
        // An encoder names its key only with its first segment.
        self.has_worked |= !matches!(&*manifest, Manifest::Media(it) if it.entries.is_empty());
        Ok(manifest)
    }
}

/// The error for input that can never work.
pub(super) fn refusal(location: &Location, cause: &impl fmt::Display) -> Failure {
    Failure::failed(format!("cannot use {location}: {cause}"))
}
