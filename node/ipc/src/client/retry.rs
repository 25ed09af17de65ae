//! Repeats calls while the node restarts.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Attachment, CallError, Client, spec};
use crate::message::Code;

/// Delay between attempts while the node restarts.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// An attempt that fails later than this was waiting at a running node.
const PENDING_MIN: Duration = Duration::from_secs(30);

/// Repeats `attempt` while its error [is transient](CallError::is_transient), for up to `patience`
/// from the first failure. An attempt that was pending for long, as that of a standby is, shows
/// that the node was back, so the time starts again.
///
/// Errors: the last one of `attempt`.
pub async fn retry<T, F: Future<Output = Result<T, CallError>>>(
    patience: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T, CallError> {
    let mut failing_since = None;
    loop {
        let started = Instant::now();
        let error = match attempt().await {
            Err(error) if error.is_transient() => error,
            done => return done,
        };
        let is_unknown = error.fault().is_some_and(|it| it.code == Code::NotFound);
        if started.elapsed() > PENDING_MIN && !is_unknown {
            failing_since = None;
        }
        if failing_since.get_or_insert_with(Instant::now).elapsed() >= patience {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
    }
}

impl Client {
    /// Whether a call for `app` may succeed after `error`. A retired application is `unavailable`
    /// like a node that restarts, so this reads its spec.
    pub async fn may_retry(&self, app: &str, error: &CallError) -> bool {
        let is_unavailable = matches!(error, CallError::Fault(it) if it.code == Code::Unavailable);
        if is_unavailable && let Ok(spec) = spec::read(self, app).await {
            return !spec::is_retired(&spec);
        }
        error.is_transient()
    }

    /// Like [`retry`] with the client's patience, but stops if `app` is retired.
    pub async fn retry_for<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        app: &str,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, CallError> {
        let checked = || {
            let attempt = attempt();
            async move {
                match attempt.await {
                    Err(error) if self.may_retry(app, &error).await => Err(error),
                    done => Ok(done),
                }
            }
        };
        retry(self.patience(), checked).await?
    }
}

impl Attachment {
    /// See [`Client::may_retry`].
    pub async fn may_retry(&self, error: &CallError) -> bool {
        self.client.may_retry(&self.attached().app, error).await
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;
    use crate::message::Fault;

    async fn attempts_until_failure(fault: Fault) -> u32 {
        let mut attempts = 0;
        let attempt = || {
            attempts += 1;
            ready(Err::<(), _>(fault.clone().into()))
        };
        retry(RETRY_DELAY * 5, attempt).await.unwrap_err();
        attempts
    }

    #[tokio::test(start_paused = true)]
    async fn retries_transient_errors_until_patience_ends() {
        let draining = Fault::new(Code::Unavailable, "draining");
        assert_eq!(attempts_until_failure(draining).await, 6);
    }

    #[tokio::test(start_paused = true)]
    async fn gives_up_at_once_when_denied() {
        let denied = Fault::new(Code::Denied, "no permit");
        assert_eq!(attempts_until_failure(denied).await, 1);
    }
}
