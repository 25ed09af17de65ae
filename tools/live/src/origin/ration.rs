//! The source's budget for repairs. Pure: time is an input.
//!
//! The source uploads at most twice the stream. Its node takes up to 1.15 copies, and the rest is
//! credit for HTTP. A segment goes out once; other relays get it from the first one.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::Duration,
};

use opus_core::Backoff;
use tokio::time::Instant;

use crate::{segment::Digest, serve::admission::block_of};

/// Permitted upload per byte of the stream. The rest to 2 is for the nodes' own messages.
const COPIES: f64 = 1.95;

/// Copies that the node sends at most, with parity and repeats.
const NODE_COPIES: f64 = 1.15;

/// Bytes on the wire per byte sent, with the headers of the transport.
const OVERHEAD: f64 = 1.04;

/// Cost of a response's headers, bytes.
const RESPONSE_BYTES: f64 = 400.0;

/// Credit that an idle source saves, as a duration of the stream. A single relay that returns needs
/// one window.
const SAVINGS_MAX_S: f64 = 300.0;

/// Lists have a rate limit too, so that relays that poll cannot use up the credit for segments.
const LIST_BYTES_PER_S: f64 = 16_000.0;
const LIST_BURST_BYTES: f64 = 256_000.0;

/// The part of that rate and burst that one address block may use.
const LIST_SHARE_MAX: f64 = 0.75;

/// Debt up to which lists go out, bytes. They are small, and a takeover depends on them.
const LIST_DEBT_MAX: f64 = 64_000.0;

/// Time for a relay to pass a segment on. If requests still arrive, it may be unreachable, and the
/// segment goes out again. The time doubles with each copy.
const HANDOVER_TIME: Backoff = Backoff::from_secs(3, 48);

/// After an old segment, further ones go only to the same relay for this time. After an outage all
/// relays ask, and their downloads together would crowd the stream out of the line.
const TURN_TIME: Duration = Duration::from_secs(4);

/// Remembered segments. Overflow: the oldest is forgotten, and may go out again.
const GRANTS_MAX: usize = 4_096;

/// A request for a segment.
#[derive(Clone, Debug)]
pub(super) struct Demand {
    pub(super) digest: Digest,
    pub(super) bytes: usize,
    /// Whether the nodes still carry it.
    pub(super) is_live: bool,
    /// Whether playlists may wait for it. Other segments only fill a window or a recording.
    pub(super) is_awaited: bool,
    /// Whether no other relay is known to have it.
    pub(super) is_only_copy: bool,
    /// The base URL of the relay, if it is credible.
    pub(super) relay: Option<String>,
}

/// A refused request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Referral {
    pub(super) cause: RationCause,
    /// Another relay that got the segment.
    pub(super) relay: Option<String>,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RationCause {
    /// The budget is used up.
    NoCredit,
    /// Another relay still has time to pass the segment on.
    Handover,
    /// Another relay is fetching old segments.
    OtherTurn,
}

#[derive(Debug)]
pub(super) struct Ration {
    /// Bytes. A live segment may overdraw it, or the first one could never be repaired.
    credit: f64,
    /// The earnings of about the last [`SAVINGS_MAX_S`], as of this time. They limit the credit.
    recent: (f64, Instant),
    /// Bytes of lists that may go out, as of this time.
    lists: (f64, Instant),
    /// When each address block has paid off its lists. The rate of lists bounds the entries.
    lists_paid_at: BTreeMap<IpAddr, Instant>,
    grants: VecDeque<Handout>,
}

#[derive(Debug)]
struct Handout {
    demand: Demand,
    at: Instant,
    copies: u32,
}

impl Ration {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            credit: 0.0,
            recent: (0.0, now),
            lists: (LIST_BURST_BYTES, now),
            lists_paid_at: BTreeMap::new(),
            grants: VecDeque::new(),
        }
    }

    /// Accounts for new bytes of the stream, and for bytes that the node distributes.
    pub(super) fn record(&mut self, now: Instant, stream_bytes: usize, frame_bytes: usize) {
        let earned = COPIES * stream_bytes as f64;
        let cost = NODE_COPIES * OVERHEAD * frame_bytes as f64;
        if stream_bytes == 0 {
            return self.spend_savings(cost);
        }
        let (recent, at) = self.recent;
        let recent = recent * (-(now - at).as_secs_f64() / SAVINGS_MAX_S).exp() + earned;
        self.recent = (recent, now);
        self.credit = (self.credit + earned - cost).min(recent);
    }

    /// Earns credit as if the stream had continued, so that repairs can finish after its end.
    pub(super) fn record_silence(&mut self, now: Instant, bits_per_s: u64) {
        let (limit, since) = self.recent;
        let earned = (now - since).as_secs_f64() * bits_per_s as f64 / 8.0;
        self.credit = (self.credit + earned).min(limit.max(self.credit));
        self.recent = (limit, now);
    }

    /// Decides whether a segment goes out, and charges it.
    pub(super) fn segment(&mut self, now: Instant, demand: Demand) -> Result<(), Referral> {
        self.spend_savings(RESPONSE_BYTES);
        let earlier = self
            .grants
            .iter()
            .rposition(|it| it.demand.digest == demand.digest);
        let grant = earlier.map(|index| &self.grants[index]);
        let cost = OVERHEAD * demand.bytes as f64;
        let needed = if demand.is_live { 1.0 } else { cost };
        let last_old = self
            .grants
            .iter()
            .rfind(|handout| !handout.demand.is_awaited);
        let turn = last_old.filter(|handout| {
            let is_other = handout.demand.relay != demand.relay;
            !demand.is_awaited && is_other && now - handout.at < TURN_TIME
        });
        let is_recent =
            |handout: &Handout| now - handout.at < HANDOVER_TIME.nth(handout.copies - 1);
        // A refusal would lose the segment, which the nodes have dropped.
        let is_free = demand.is_only_copy && !demand.is_live && grant.is_none();

        let causes = [
            (self.credit < needed && !is_free).then_some(RationCause::NoCredit),
            grant
                .is_some_and(is_recent)
                .then_some(RationCause::Handover),
            turn.map(|_| RationCause::OtherTurn),
        ];
        if let Some(cause) = causes.into_iter().flatten().next() {
            let holder = grant
                .or(turn)
                .and_then(|handout| handout.demand.relay.clone());
            let relay = holder.filter(|holder| Some(holder) != demand.relay.as_ref());
            return Err(Referral { cause, relay });
        }

        if is_free {
            self.spend_savings(cost);
        } else {
            self.credit -= cost;
        }
        self.remember(now, demand, earlier);
        Ok(())
    }

    /// Records a copy that goes out, in place of the segment's `earlier` record.
    fn remember(&mut self, now: Instant, demand: Demand, earlier: Option<usize>) {
        let earlier = earlier.and_then(|index| self.grants.remove(index));
        let copies = earlier.map_or(1, |it| it.copies.saturating_add(1));
        if self.grants.len() >= GRANTS_MAX {
            self.grants.pop_front();
        }
        self.grants.push_back(Handout {
            demand,
            at: now,
            copies,
        });
    }

    /// Decides whether a list or an initialization segment goes to `ip`, and charges it.
    pub(super) fn list_for(&mut self, now: Instant, ip: IpAddr, bytes: usize) -> bool {
        // All tunnels come from there.
        if ip.to_canonical().is_loopback() {
            return self.list(now, bytes);
        }

        self.lists_paid_at.retain(|_, paid_at| *paid_at > now);
        let block = block_of(ip);
        let paid_at = self.lists_paid_at.get(&block).copied().unwrap_or(now);
        let has_share = (paid_at - now).as_secs_f64() < LIST_BURST_BYTES / LIST_BYTES_PER_S;
        if !has_share || !self.list(now, bytes) {
            return false;
        }

        let cost = RESPONSE_BYTES + OVERHEAD * bytes as f64;
        let time = Duration::from_secs_f64(cost / (LIST_SHARE_MAX * LIST_BYTES_PER_S));
        self.lists_paid_at.insert(block, paid_at + time);
        true
    }

    /// The part of [`Self::list_for`] that all callers share.
    fn list(&mut self, now: Instant, bytes: usize) -> bool {
        let (left, at) = self.lists;
        let left = (left + LIST_BYTES_PER_S * (now - at).as_secs_f64()).min(LIST_BURST_BYTES);
        let is_granted = left > 0.0 && self.credit > -LIST_DEBT_MAX;
        let cost = if is_granted {
            RESPONSE_BYTES + OVERHEAD * bytes as f64
        } else {
            0.0
        };
        self.lists = (left - cost, now);
        self.credit -= cost;
        is_granted
    }

    /// Charges bytes that cannot be refused. They cause no debt, which would grow without bound
    /// while the encoder is down.
    fn spend_savings(&mut self, cost: f64) {
        self.credit -= cost.min(self.credit.max(0.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 500_000;

    fn demand(number: u64, is_live: bool, relay: u64) -> Demand {
        Demand {
            digest: Digest::of(&number.to_be_bytes()),
            bytes: BYTES,
            is_live,
            is_awaited: is_live,
            is_only_copy: false,
            relay: Some(format!("http://relay{relay}")),
        }
    }

    #[test]
    fn refers_to_the_first_relay_until_that_seems_unreachable() {
        let now = Instant::now();
        let mut ration = Ration::new(now);
        ration.record(now, 10 * BYTES, 10 * BYTES);
        assert_eq!(ration.segment(now, demand(7, true, 1)), Ok(()));
        let referral = Referral {
            cause: RationCause::Handover,
            relay: Some("http://relay1".to_owned()),
        };
        assert_eq!(ration.segment(now, demand(7, true, 2)), Err(referral));
        assert_eq!(
            ration.segment(now + HANDOVER_TIME.min, demand(7, true, 2)),
            Ok(())
        );
        assert!(
            ration
                .segment(now + 2 * HANDOVER_TIME.min, demand(7, true, 3))
                .is_err()
        );
    }

    #[test]
    fn live_edge_needs_credit_even_as_the_only_copy() {
        let mut now = Instant::now();
        let (mut ration, mut copies) = (Ration::new(now), 0);
        for number in 0..100 {
            now += Duration::from_secs(2);
            ration.record(now, BYTES, BYTES);
            let mut demand = demand(number, true, 1);
            demand.is_only_copy = true;

            copies += u32::from(ration.segment(now, demand).is_ok());
        }

        assert!((70..=75).contains(&copies), "{copies}");
    }

    #[test]
    fn only_a_live_segment_overdraws_the_credit() {
        let now = Instant::now();
        let mut ration = Ration::new(now);
        ration.record(now, BYTES, BYTES);
        assert!(ration.segment(now, demand(0, false, 1)).is_err());
        assert_eq!(ration.segment(now, demand(1, true, 1)), Ok(()));
        assert!(ration.segment(now, demand(2, true, 1)).is_err());
    }

    #[test]
    fn lone_relay_gets_each_old_segment_once_without_credit() {
        let now = Instant::now();
        let mut ration = Ration::new(now);
        let only = |number| Demand {
            is_only_copy: true,
            ..demand(number, false, 1)
        };
        assert!((0..150).all(|number| ration.segment(now, only(number)).is_ok()));
        assert!(ration.segment(now + HANDOVER_TIME.min, only(0)).is_err());
        assert!(ration.list(now, 1_000));
    }

    #[test]
    fn old_segments_need_credit_and_go_to_one_relay_at_a_time() {
        let now = Instant::now();
        let mut ration = Ration::new(now);
        let refusal = ration.segment(now, demand(1, false, 1)).unwrap_err();
        assert_eq!(refusal.cause, RationCause::NoCredit);

        ration.record(now, 10 * BYTES, 10 * BYTES);
        ration.segment(now, demand(1, false, 1)).unwrap();
        let refusal = ration.segment(now, demand(2, false, 2)).unwrap_err();
        assert_eq!(refusal.cause, RationCause::OtherTurn);
    }

    #[test]
    fn greedy_address_leaves_lists_for_others() {
        let mut now = Instant::now();
        let mut ration = Ration::new(now);
        let (greedy, other) = ([192, 0, 2, 1].into(), [198, 51, 100, 1].into());
        for _ in 0..100 {
            now += Duration::from_secs(2);
            ration.record(now, 500_000, 500_000);

            assert!((0..1_000).any(|_| !ration.list_for(now, greedy, 2_000)));
            assert!(ration.list_for(now, other, 2_000));
        }
    }

    #[test]
    fn crowd_of_relays_gets_at_most_a_second_copy() {
        let mut now = Instant::now();
        let (mut ration, mut uploaded) = (Ration::new(now), 0);
        for newest in 0..100 {
            now += Duration::from_secs(2);
            ration.record(now, BYTES, BYTES);
            uploaded += BYTES * 115 / 100;
            for relay in 0..50 {
                uploaded += 20_000 * usize::from(ration.list(now, 20_000));
                let number = newest * relay / 49;
                let granted = ration.segment(now, demand(number, number + 3 > newest, relay));
                uploaded += BYTES * usize::from(granted.is_ok());
            }
        }
        assert!(
            (170 * BYTES..=200 * BYTES * 100 / 104).contains(&uploaded),
            "{uploaded}"
        );
    }

    #[test]
    fn backlog_goes_to_one_relay_also_after_the_end() {
        let start = Instant::now();
        let mut ration = Ration::new(start);
        ration.record(start, 9 * BYTES, 14 * BYTES);
        assert!(ration.segment(start, demand(0, false, 1)).is_err());
        let now = start + Duration::from_secs(9);
        ration.record_silence(now, 8 * BYTES as u64);
        let granted = [(0, 1), (1, 2), (1, 1)]
            .map(|(number, relay)| ration.segment(now, demand(number, false, relay)).is_ok());
        assert_eq!(granted, [true, false, true]);
    }

    #[test]
    fn long_pause_of_the_encoder_leaves_no_debt() {
        let mut now = Instant::now();
        let mut ration = Ration::new(now);
        for _ in 0..10_000 {
            now += Duration::from_secs(4);
            ration.record(now, 0, 2_000);
        }
        ration.record(now, BYTES, BYTES);
        assert_eq!(ration.segment(now, demand(0, true, 1)), Ok(()));
    }
}
