//! Keeps a replica's copy of its application's secrets recent.
//!
//! Only requests make it ask the node, so an idle replica costs nothing. The same answer tells
//! whether the application has a store.

use std::{borrow::Cow, cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use opus_ipc::message::{Code, Fault, state::StateSecrets};
use opus_text::terminal;
use opus_web::log;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use super::calls::StoreCalls;

/// Age at which a request starts a refresh, without waiting for it.
const REFRESH_AGE: Duration = Duration::from_millis(1_500);
/// Age at which requests wait for the refresh. A secret is due in 5 s, and the host's copy lags.
const AGE_MAX: Duration = Duration::from_secs(3);

/// Time for a refresh, after which requests use the old copy.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same after a failure, so that an outage delays few requests.
const PATIENCE_AFTER_FAILURE: Duration = Duration::from_millis(250);

/// Shorter secrets are not masked in a guest's output, since ordinary words would match.
const MASKED_BYTES_MIN: usize = 6;

/// The secrets at one moment. It has no `Debug`, which keeps them out of messages.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Secrets {
    pub(super) has_store: bool,
    /// `None`: the value is not UTF-8, which no interface for variables can carry.
    pub(super) values: BTreeMap<String, Option<String>>,
    /// The texts to hide, longest first, since one may contain another.
    masked: Vec<String>,
}

#[derive(Clone)]
pub(super) struct SecretsCache {
    calls: StoreCalls,
    state: watch::Sender<CacheState>,
}

#[derive(Default)]
struct CacheState {
    known: Option<Known>,
    /// The start of the refresh in progress.
    refreshing: Option<Instant>,
    /// Why the last refresh failed.
    failure: Option<Fault>,
}

struct Known {
    secrets: Arc<Secrets>,
    asked: Instant,
}

impl Secrets {
    pub(super) fn of_store(reply: StateSecrets) -> Self {
        let values: BTreeMap<_, _> = (reply.secrets.into_iter())
            .map(|(name, value)| (name, String::from_utf8(value.to_vec()).ok()))
            .collect();

        let texts = values.values().flatten().map(|text| text.trim().to_owned());
        let mut masked: Vec<_> = texts
            .filter(|text| text.len() >= MASKED_BYTES_MIN)
            .collect();
        masked.sort_by_key(|text| Reverse(text.len()));

        Self {
            has_store: true,
            values,
            masked,
        }
    }

    /// Replaces each secret in `text` with asterisks.
    pub(super) fn mask<'a>(&self, text: &'a str) -> Cow<'a, str> {
        let mut text = Cow::Borrowed(text);
        for secret in &self.masked {
            if text.contains(secret) {
                text = text.replace(secret, "***").into();
            }
        }
        text
    }
}

impl SecretsCache {
    /// Asks for the first copy at once.
    pub(super) fn start(calls: StoreCalls) -> Self {
        let state = watch::Sender::default();
        let cache = Self { calls, state };
        cache.refresh();
        cache
    }

    /// Returns recent secrets, or the last ones while the store does not answer.
    ///
    /// Errors: the node has never supplied them.
    pub(super) async fn current(&self) -> Result<Arc<Secrets>, Fault> {
        let known = |state: &CacheState| state.known.as_ref().map(|known| known.asked.elapsed());
        let age = known(&self.state.borrow());

        if age.is_none_or(|age| age >= REFRESH_AGE) {
            let start = self.refresh();
            let patience = match self.state.borrow().failure {
                Some(_) => PATIENCE_AFTER_FAILURE,
                None => PATIENCE,
            };

            let mut changes = self.state.subscribe();
            let ended = changes.wait_for(|state| state.refreshing != Some(start));
            match age {
                None => drop(ended.await),
                Some(age) if age >= AGE_MAX => drop(timeout_at(start + patience, ended).await),
                Some(_) => {}
            }
        }

        let state = self.state.borrow();
        match &state.known {
            Some(known) => Ok(Arc::clone(&known.secrets)),
            None => Err(state.failure.clone().expect("a refresh has ended")),
        }
    }

    /// Starts a refresh unless one is in progress. Returns its start.
    fn refresh(&self) -> Instant {
        if let Some(start) = self.state.borrow().refreshing {
            return start;
        }

        let start = Instant::now();
        self.state
            .send_modify(|state| state.refreshing = Some(start));

        let cache = self.clone();
        tokio::spawn(async move {
            let reply = cache.calls.secrets().await;
            cache.state.send_modify(|state| state.finish(start, reply));
        });
        start
    }
}

impl CacheState {
    fn finish(&mut self, asked: Instant, reply: Result<StateSecrets, Fault>) {
        self.refreshing = None;
        let old = self.known.as_ref().map(|known| &*known.secrets);

        // No update removes a store, so one that is missing later is an outage.
        let had_store = old.is_some_and(|old| old.has_store);
        let secrets = match reply {
            Ok(reply) => Secrets::of_store(reply),
            Err(fault) if fault.code == Code::NotFound && !had_store => Secrets::default(),
            Err(fault) => {
                if self.failure.is_none() && old.is_some() {
                    log(format!(
                        "opus: cannot refresh the secrets, so the last ones stay: {fault}"
                    ));
                }
                self.failure = Some(fault);
                return;
            }
        };

        if old != Some(&secrets) {
            for (name, _) in secrets.values.iter().filter(|(_, text)| text.is_none()) {
                log(format!("opus: {}", not_text(&terminal::line(name))));
            }
        }
        self.failure = None;
        self.known = Some(Known {
            secrets: Arc::new(secrets),
            asked,
        });
    }
}

/// The complaint about a secret that a guest cannot get.
pub(super) fn not_text(name: &str) -> String {
    format!("the secret `{name}` is not UTF-8; set it again as text, such as Base64")
}
