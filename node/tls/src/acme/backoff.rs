//! Pauses after failed orders, within the limits of Let's Encrypt.

use std::{fmt, time::Duration};

use instant_acme::Error;
use opus_core::Backoff;

/// It allows five failed validations, and then one every 12 minutes.
const REFUSAL_PAUSE: Backoff = Backoff::new(PAUSE_MIN, PAUSE_STEADY).with_factor(4);
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_STEADY: Duration = Duration::from_secs(900);
/// It blocks a name after 1,152 failures in a row, and forgives one a day.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// It issues five certificates for one name, and then one every 34 hours.
const DUPLICATE_PAUSE: Backoff = Backoff::new(PAUSE_MIN, Duration::from_hours(34)).with_factor(16);
/// A request that it has not judged counts against none of these limits.
const OUTAGE_PAUSE: Backoff = Backoff::new(Duration::from_secs(1), PAUSE_STEADY);

/// Why an order has brought no usable certificate.
#[derive(Debug)]
pub(super) enum OrderFailure {
    Request(Error),
    /// The authority could not validate the host, for this reason.
    Validation(String),
    /// It has issued a certificate with this defect.
    Unusable(&'static str),
}

impl OrderFailure {
    /// The pause that follows, if the last one was `previous`.
    pub(super) fn pause_after(&self, previous: Duration) -> Duration {
        // An owner who corrects DNS waits an eighth of the time for which it was wrong.
        let after_refusal = REFUSAL_PAUSE
            .after(previous)
            .max(previous * 9 / 8)
            .min(PAUSE_MAX);
        let after_outage = OUTAGE_PAUSE.after(previous);

        match self {
            Self::Request(Error::Api(problem)) => match problem
                .r#type
                .as_ref()
                .and_then(|kind| kind.rsplit(':').next())
            {
                Some("badNonce") => after_outage,
                Some("rateLimited") => after_refusal.max(PAUSE_STEADY),
                Some(_) | None => after_refusal,
            },
            // A busy server's error page is no JSON.
            Self::Request(Error::Json(_) | Error::Timeout(_)) | Self::Validation(_) => {
                after_refusal
            }
            Self::Request(_) => after_outage,
            Self::Unusable(_) => DUPLICATE_PAUSE.after(previous),
        }
    }
}

impl From<Error> for OrderFailure {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

impl fmt::Display for OrderFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request(error) => write!(f, "a request to the ACME server failed: {error}"),
            Self::Validation(cause) => write!(f, "port 443 of the host must lead here: {cause}"),
            Self::Unusable(defect) => write!(f, "the new certificate {defect}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use instant_acme::Problem;

    use super::*;

    fn pauses_s(failure: OrderFailure) -> impl Iterator<Item = u64> {
        let pauses = std::iter::successors(Some(Duration::ZERO), move |&last| {
            Some(failure.pause_after(last))
        });
        pauses.skip(1).map(|pause| pause.as_secs())
    }

    fn refused(kind: &str) -> OrderFailure {
        OrderFailure::Request(Error::Api(Problem {
            r#type: Some(format!("urn:ietf:params:acme:error:{kind}")),
            detail: None,
            status: None,
            subproblems: Vec::new(),
        }))
    }

    #[test]
    fn pauses_respect_the_limits_of_the_authority() {
        for (failure, expected) in [
            (OrderFailure::Validation(String::new()), [15, 60, 240, 900]),
            (refused("malformed"), [15, 60, 240, 900]),
            (refused("rateLimited"), [900, 1_012, 1_139, 1_281]),
            (refused("badNonce"), [1, 2, 4, 8]),
            (OrderFailure::Unusable(""), [15, 240, 3_840, 61_440]),
        ] {
            assert_eq!(pauses_s(failure).take(4).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn pause_doubles_after_failed_requests_up_to_its_limit() {
        let pauses: Vec<_> = pauses_s(Error::Other("reset".into()).into())
            .take(12)
            .collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
    }

    #[test]
    fn name_that_always_fails_is_never_blocked() {
        let days = pauses_s(OrderFailure::Validation(String::new()))
            .take(5_000)
            .sum::<u64>()
            / 86_400;
        assert!(5_000 - days < 50, "{days}");
    }
}
