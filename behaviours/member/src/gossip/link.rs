//! What one peer still lacks of the roster. It gets one page at a time, in the roster's order.

use std::time::Duration;

use opus_core::{Bucket, NodeId, Time};

use super::wire::{Body, PAGE_MAX};
use crate::roster::{SignedRoster, bucket_of};

/// If the rosters are not compared after this time, a message was lost.
pub(super) const GREETING_TIME: Duration = Duration::from_secs(5);
/// A page is sent again after this time without its acknowledgement.
pub(super) const ACK_TIME: Duration = Duration::from_secs(10);
/// Pages per second to one peer. A peer may send four times as many messages.
const PAGES_PER_S: u32 = 32;
const PAGES_BURST: u32 = 64;

#[derive(Debug)]
pub(super) struct RosterLink {
    /// The roster when the connection began.
    greeted_digest: u64,
    greeted_serial: u64,
    /// `None` after [`GREETING_TIME`].
    greeting_ends: Option<Time>,
    /// `None` until the rosters are compared.
    transfer: Option<PageTransfer>,
    pages: Bucket,
    messages: Bucket,
    /// The number of present nodes in the roll call that the peer is known to have.
    pub(super) roll_known: usize,
}

#[derive(Clone, Copy, Debug)]
struct PageTransfer {
    /// The peer has all statements up to this serial.
    acknowledged: u64,
    /// Until its last page is acknowledged: the answer to the peer's summary.
    backlog: Option<PageBacklog>,
    sent: Option<SentPage>,
}

#[derive(Clone, Copy, Debug)]
struct PageBacklog {
    /// Up to this serial, only the statements of differing buckets are sent.
    end: u64,
    /// One bit for each bucket.
    differing: u64,
}

#[derive(Clone, Copy, Debug)]
struct SentPage {
    last_serial: u64,
    expires: Time,
}

impl RosterLink {
    pub(super) fn new(now: Time, roster: &SignedRoster) -> Self {
        Self {
            greeted_digest: roster.digest(),
            greeted_serial: roster.serial(),
            greeting_ends: Some(now + GREETING_TIME),
            transfer: None,
            pages: Bucket::new(PAGES_PER_S, PAGES_BURST),
            messages: Bucket::new(4 * PAGES_PER_S, 8 * PAGES_BURST),
            roll_known: 0,
        }
    }

    /// Counts a message. Returns whether it is within the rate limit.
    pub(super) fn on_message(&mut self, now: Time) -> bool {
        self.messages.take(now)
    }

    /// Returns the reply, unless the rosters are equal.
    pub(super) fn on_digest(&mut self, digest: u64, roster: &SignedRoster) -> Option<Body> {
        if digest != self.greeted_digest {
            return Some(summary(roster, false));
        }

        self.transfer.get_or_insert(PageTransfer {
            acknowledged: self.greeted_serial,
            backlog: None,
            sent: None,
        });
        None
    }

    pub(super) fn on_summary(&mut self, buckets: &[u64], roster: &SignedRoster) {
        let pairs = buckets.iter().zip(roster.summary()).enumerate();
        let differing = pairs.map(|(index, (theirs, ours))| u64::from(theirs != ours) << index);
        let backlog = PageBacklog {
            end: roster.serial(),
            differing: differing.sum(),
        };

        // The acknowledgement of an earlier page must not count for this backlog.
        let sent = self.transfer.and_then(|transfer| transfer.sent);
        self.transfer = Some(PageTransfer {
            acknowledged: 0,
            backlog: Some(backlog),
            sent: sent.map(|page| SentPage {
                last_serial: 0,
                ..page
            }),
        });
    }

    /// Returns whether the next page should follow at once, because it belongs to the backlog.
    pub(super) fn on_ack(&mut self) -> bool {
        let Some(transfer) = &mut self.transfer else {
            return false;
        };

        if let Some(page) = transfer.sent.take() {
            transfer.acknowledged = page.last_serial;
            transfer
                .backlog
                .take_if(|backlog| backlog.end <= page.last_serial);
        }
        transfer.backlog.is_some()
    }

    /// Returns the next statements that `peer` may lack, unless it has yet to acknowledge a page.
    pub(super) fn next_page(
        &mut self,
        now: Time,
        peer: NodeId,
        roster: &SignedRoster,
    ) -> Option<Body> {
        if !self.has_news(roster.serial()) || !self.pages.take(now) {
            return None;
        }
        let transfer = self.transfer.as_mut()?;

        let mut lacking = roster.after(transfer.acknowledged).filter(|entry| {
            let bit = 1 << bucket_of(entry.statement.node);
            let backlog = transfer
                .backlog
                .filter(|backlog| entry.serial <= backlog.end);
            // A peer that has lost its roster lacks even what it once sent.
            backlog.map_or(entry.from != Some(peer), |backlog| {
                backlog.differing & bit != 0
            })
        });
        let entries: Vec<_> = lacking.by_ref().take(PAGE_MAX).collect();
        let last_serial = lacking
            .next()
            .map_or(roster.serial(), |next| next.serial - 1);

        let is_last = transfer
            .backlog
            .is_some_and(|backlog| backlog.end <= last_serial);
        if entries.is_empty() && !is_last {
            transfer.acknowledged = last_serial;
            return None;
        }

        let expires = now + ACK_TIME;
        transfer.sent = Some(SentPage {
            last_serial,
            expires,
        });
        let statements = entries
            .iter()
            .map(|entry| entry.statement.clone())
            .collect();
        Some(Body::Page {
            statements,
            is_last,
        })
    }

    /// Returns `true` once, when the time for the greetings is over.
    pub(super) fn end_greeting(&mut self, now: Time) -> bool {
        self.greeting_ends.take_if(|end| *end <= now).is_some()
    }

    pub(super) fn expire_page(&mut self, now: Time) {
        if let Some(transfer) = &mut self.transfer {
            transfer.sent.take_if(|page| page.expires <= now);
        }
    }

    pub(super) const fn greeting(&self) -> Body {
        Body::Digest(self.greeted_digest)
    }

    /// Returns a message that starts the comparison again, unless it has taken place.
    pub(super) fn repeated_greeting(&self, roster: &SignedRoster) -> Option<Body> {
        self.transfer.is_none().then(|| summary(roster, true))
    }

    pub(super) const fn has_compared(&self) -> bool {
        self.transfer.is_some()
    }

    /// Whether a page may be due for a roster with this `serial`.
    pub(super) fn has_news(&self, serial: u64) -> bool {
        let is_idle = self
            .transfer
            .is_some_and(|transfer| transfer.sent.is_none());
        is_idle && !self.has_sent(serial)
    }

    /// Whether the peer has acknowledged a roster with this `serial`.
    pub(super) fn has_sent(&self, serial: u64) -> bool {
        self.transfer
            .is_some_and(|transfer| transfer.backlog.is_none() && transfer.acknowledged >= serial)
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let page = self.transfer.and_then(|transfer| transfer.sent);
        self.greeting_ends
            .into_iter()
            .chain(page.map(|page| page.expires))
            .min()
    }
}

pub(super) fn summary(roster: &SignedRoster, wants_reply: bool) -> Body {
    Body::Summary {
        buckets: roster.summary().to_vec(),
        wants_reply,
    }
}
