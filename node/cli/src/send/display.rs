//! The progress of each receiver of `send`, on standard error.

use std::{collections::BTreeMap, pin::pin};

use opus_apps::PeerName;
use opus_config::units::about;
use opus_core::NodeId;
use opus_text::terminal;
use opus_transfer::{Recipient, RecipientState};
use tokio::time::{Instant, timeout};

use crate::{
    naming::shown,
    output::{clear_status, note, show_status},
    progress::{PLAIN_INTERVAL, ProgressStyle, TERMINAL_DELAY},
};

/// An updating line must not wrap.
const COLUMNS: usize = 79;

/// Dropping it erases an updating line.
#[derive(Debug)]
pub(super) struct SendDisplay {
    style: ProgressStyle,
    me: NodeId,
    /// When the next line is due, from the first report on.
    due: Option<Instant>,
    shown: String,
    has_hinted: bool,
    /// The last problem that was shown for each machine.
    problems: BTreeMap<NodeId, String>,
}

impl SendDisplay {
    pub(super) const fn new(style: ProgressStyle, me: NodeId) -> Self {
        Self {
            style,
            me,
            due: None,
            shown: String::new(),
            has_hinted: false,
            problems: BTreeMap::new(),
        }
    }

    /// Explains the silence while the files are hashed.
    pub(super) async fn while_reading<T>(&self, listing: impl Future<Output = T>) -> T {
        let mut listing = pin!(listing);
        if let Ok(listed) = timeout(TERMINAL_DELAY, &mut listing).await {
            return listed;
        }
        if self.style == ProgressStyle::Updating {
            show_status("reading the files");
        }
        listing.await
    }

    pub(super) fn update(&mut self, recipients: &[Recipient], total: u64) {
        for Recipient { node, problem, .. } in recipients {
            if let Some(problem) = problem
                && self.problems.insert(*node, problem.clone()).as_ref() != Some(problem)
            {
                note(&format!("{}: {}", PeerName(*node), terminal::line(problem)));
            }
        }

        let now = Instant::now();
        if self.style == ProgressStyle::Hidden
            || now < *self.due.get_or_insert(now + TERMINAL_DELAY)
        {
            return;
        }
        let waits = |recipient: &Recipient| recipient.state == RecipientState::Waiting;
        if recipients.iter().any(waits) && !std::mem::replace(&mut self.has_hinted, true) {
            note(&format!(
                "to receive, run: opus-node receive --from {}",
                PeerName(self.me)
            ));
        }

        let line = describe(recipients, total);
        if self.style == ProgressStyle::Updating {
            let named = shown(&line);
            show_status(
                &terminal::line(&named)
                    .chars()
                    .take(COLUMNS)
                    .collect::<String>(),
            );
        } else if line != self.shown {
            note(&line);
            (self.due, self.shown) = (Some(now + PLAIN_INTERVAL), line);
        }
    }
}

impl Drop for SendDisplay {
    fn drop(&mut self) {
        clear_status();
    }
}

/// The peer ids of `recipients`, which output replaces with names.
pub(super) fn list(recipients: &[&Recipient], separator: &str) -> String {
    let ids = recipients
        .iter()
        .map(|recipient| PeerName(recipient.node).to_string());
    ids.collect::<Vec<_>>().join(separator)
}

/// The machines that hold up the transfer come first, since a terminal shows only some.
fn describe(recipients: &[Recipient], total: u64) -> String {
    let mut states: Vec<(u64, String)> = Vec::new();
    for recipient in recipients {
        let (rank, state) = match recipient.state {
            RecipientState::Waiting => (0, "waiting".to_owned()),
            RecipientState::Receiving(bytes) => {
                (1 + bytes, format!("{} %", bytes * 100 / total.max(1)))
            }
            RecipientState::Whole => (u64::MAX, "done".to_owned()),
            RecipientState::Refused | RecipientState::TimedOut => (u64::MAX, "failed".to_owned()),
        };
        states.push((rank, format!("{} {state}", PeerName(recipient.node))));
    }

    states.sort_unstable();
    let states: Vec<String> = states.into_iter().map(|(_, state)| state).collect();
    format!("sending {}: {}", about(total), states.join(", "))
}
