//! The clock check of `doctor`.
//!
//! The network has one clock, which the agents of the hierarchy pass down. A node whose system
//! clock differs from it by more than a minute signs records that others take as expired or as
//! postdated.

use opus_config::preflight;
use opus_ipc::message::Check;
use opus_runtime::{Core, Stopped};

use super::ctx::ServiceCtx;

/// The beginning of 2026, in seconds since 1970. Each version was built later.
pub const BUILT_S: u64 = 1_767_225_600;

/// Smallest difference from the network's clock that is reported, in milliseconds.
const OFF_MS_MIN: u64 = 60_000;

/// Turns automatic time on where systemd sets the clock.
pub const FIX: &str = "timedatectl set-ntp true";

/// Compares the system clock with the build date and the network's clock. `None` for an embedded
/// node, because a simulation has its own clock.
pub(super) async fn check(ctx: &ServiceCtx) -> Result<Option<Check>, Stopped> {
    if ctx.process.data_dir.is_none() {
        return Ok(None);
    }
    let read = |core: &mut Core| (core.now_s(), core.trader().ahead_ms());
    let (now_s, ahead_ms) = ctx.handle.ask(read).await?;
    let cause = cause(now_s, ahead_ms.unwrap_or(0));
    Ok(Some(preflight::check("time", cause, FIX)))
}

/// The problem with a clock that shows `now_s`, if the network's clock is `ahead_ms` ahead.
fn cause(now_s: u64, ahead_ms: i64) -> Option<String> {
    if now_s < BUILT_S {
        return Some(before_build());
    }
    let off_ms = ahead_ms.unsigned_abs();
    let side = if ahead_ms > 0 { "behind" } else { "ahead of" };
    (off_ms >= OFF_MS_MIN).then(|| {
        let off = format_minutes(off_ms / 60_000);
        format!(
            "this computer's clock is {off} {side} the network's clock; set the right date and time"
        )
    })
}

/// The message for a clock that has not been set since the computer started.
pub fn before_build() -> String {
    "this computer's clock shows a date before 2026, when this program did not exist yet; set the \
     right date and time"
        .to_owned()
}

/// A time in its largest unit: `3 hours`.
fn format_minutes(minutes: u64) -> String {
    let (count, unit) = match minutes {
        0..120 => (minutes, "minute"),
        120..2_880 => (minutes / 60, "hour"),
        _ => (minutes / 1_440, "day"),
    };
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {unit}{plural}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = BUILT_S + 86_400;

    #[test]
    fn reports_a_clock_that_was_never_set() {
        let cause = cause(20, 0).unwrap();
        assert!(cause.contains("before 2026"), "{cause}");
    }

    #[test]
    fn names_the_difference_from_the_network() {
        assert_eq!(cause(NOW_S, 59_999), None);
        let message = |ahead_ms| cause(NOW_S, ahead_ms).unwrap();
        assert!(message(60_000).contains("1 minute behind the network's"));
        assert!(message(-7_200_000).contains("2 hours ahead of the network's"));
        assert!(message(i64::MIN).contains("days ahead of"));
    }
}
