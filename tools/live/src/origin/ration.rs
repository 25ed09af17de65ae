//! The source's budget for repairs. Pure: time is an input.
//!
//! The source uploads at most twice the stream. The tree takes one copy and its headers, and the
//! rest is credit for HTTP. A segment goes out once; other relays get it from the first one.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::Duration,
};

use tokio::time::Instant;

use super::brake::Brake;
use crate::{segment::Digest, serve::admission::block_of, tunnel::is_route};

/// Permitted upload per byte of the stream. The rest to 2 is for the nodes' own messages.
const COPIES: f64 = 1.95;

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
const HANDOVER_TIME: Duration = Duration::from_millis(1_500);

/// The same while that relay answers. It is probably still downloading, over a full line.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(6);

/// After an old segment, further ones go only to the same relay for this time. After an outage all
/// relays ask, and their downloads together would crowd the stream out of the line.
const TURN_TIME: Duration = Duration::from_secs(4);

/// Time for which a relay that could not pass a segment on lets the others ask first. It would
/// otherwise win most races, because only the others lose time by asking it.
const YIELD_TIME: Duration = Duration::from_secs(120);

/// Remembered segments. Overflow: the oldest is forgotten, and may go out again.
const GRANTS_MAX: usize = 4_096;

/// A request for a segment.
#[derive(Clone, Debug)]
pub(super) struct Demand {
    pub(super) digest: Digest,
    pub(super) bytes: usize,
    /// When it went into the tree, and the time in which all tracks together have its size.
    pub(super) sent: Instant,
    pub(super) stream_time: Duration,
    pub(super) duration: Duration,
    /// Whether viewers wait for it. Older segments only fill the window of a relay that joins.
    pub(super) is_live: bool,
    /// Whether no other relay is known to have it.
    pub(super) is_only_copy: bool,
    /// Whether the relay can get it from the one that has asked first. Older relays do not say.
    pub(super) can_wait: Option<bool>,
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
    /// The source's line seems full.
    Braked,
    /// This relay was slow to pass a segment on, and lets the others ask first.
    Yields,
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
    brake: Brake,
    /// The relay that last failed to pass a segment on, and until when it yields.
    slow: Option<(String, Instant)>,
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
            brake: Brake::default(),
            slow: None,
        }
    }

    /// Accounts for new bytes of the stream, and for bytes that went into the tree.
    pub(super) fn record(&mut self, now: Instant, stream_bytes: usize, tree_bytes: usize) {
        let earned = COPIES * stream_bytes as f64;
        let cost = OVERHEAD * tree_bytes as f64;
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
        self.brake = Brake::default();
    }

    /// Decides whether a segment goes out, and charges it.
    pub(super) fn segment(&mut self, now: Instant, demand: Demand) -> Result<(), Referral> {
        self.spend_savings(RESPONSE_BYTES);
        self.brake.expire(now);
        let earlier = self
            .grants
            .iter()
            .rposition(|it| it.demand.digest == demand.digest);
        let grant = earlier.map(|index| &self.grants[index]);
        let cost = OVERHEAD * demand.bytes as f64;
        let needed = if demand.is_live { 1.0 } else { cost };
        let handover = handover_time(&demand, grant, self.brake.suspects_line(now));
        let turn = self
            .grants
            .iter()
            .rfind(|it| !it.demand.is_live)
            .filter(|it| {
                !demand.is_live
                    && now - it.at < TURN_TIME.min(handover)
                    && it.demand.relay != demand.relay
            });
        let is_recent = |it: &Handout| now - it.at < handover * (1 << (it.copies - 1).min(4));
        // A refusal would lose the segment, whose copy for the tree may never have left.
        let is_first = demand.is_only_copy && grant.is_none();
        // A copy that is stuck at a slow relay reaches no viewer, so it does not count.
        let stuck = grant.and_then(|it| it.stuck_at(&demand));
        let is_free = is_first || stuck.is_some();
        self.slow.take_if(|(_, until)| now >= *until);
        let yields = grant.is_none()
            && now - demand.sent < HANDOVER_TIME_MAX
            && (self.slow.as_ref()).is_some_and(|(it, _)| demand.relay.as_ref() == Some(it));
        // A relay that lacks what others have says nothing about this line.
        let is_braked = is_first && !self.brake.allows(now, demand.sent, demand.stream_time);

        let causes = [
            is_braked.then_some(RationCause::Braked),
            yields.then_some(RationCause::Yields),
            (self.credit < needed && !is_free).then_some(RationCause::NoCredit),
            (grant.is_some_and(is_recent) && !is_free).then_some(RationCause::Handover),
            turn.map(|_| RationCause::OtherTurn),
        ];
        if let Some(cause) = causes.into_iter().flatten().next() {
            let holder = grant
                .or(turn)
                .and_then(|handout| handout.demand.relay.clone());
            let relay = holder.filter(|holder| Some(holder) != demand.relay.as_ref());
            return Err(Referral { cause, relay });
        }

        if let Some(relay) = stuck {
            self.slow = Some((relay, now + YIELD_TIME));
        }
        self.brake.charge(now, demand.stream_time);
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

impl Handout {
    /// The relay with this first copy, if `other` has found it too slow while viewers wait.
    fn stuck_at(&self, other: &Demand) -> Option<String> {
        let is_complaint = other.is_live && other.can_wait == Some(false) && !other.is_hidden();
        let holder = self.demand.relay.clone().filter(|it| !is_route(it));
        holder.filter(|_| is_complaint && self.copies == 1 && self.demand.relay != other.relay)
    }
}

impl Demand {
    /// Whether viewers cannot reach the relay, and other relays only through a tunnel.
    fn is_hidden(&self) -> bool {
        self.relay.as_deref().is_some_and(is_route)
    }
}

/// The time that `demand` waits for the relay that got the `earlier` copy.
fn handover_time(demand: &Demand, earlier: Option<&Handout>, is_line_full: bool) -> Duration {
    let holder = earlier.map(|it| &it.demand);
    if demand.can_wait != Some(true) || holder.is_some_and(|it| it.relay == demand.relay) {
        HANDOVER_TIME
    } else if is_line_full || !demand.is_live || demand.is_hidden() {
        HANDOVER_TIME_MAX
    } else if holder.is_some_and(Demand::is_hidden) {
        // Viewers are waiting, and that relay may be behind the very line that has failed.
        Duration::ZERO
    } else {
        // A line with room for a second copy has delivered the first one by then.
        demand.duration.clamp(HANDOVER_TIME, HANDOVER_TIME_MAX)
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
            sent: Instant::now(),
            stream_time: Duration::ZERO,
            duration: Duration::from_secs(2),
            is_live,
            is_only_copy: false,
            can_wait: None,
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
            ration.segment(now + HANDOVER_TIME, demand(7, true, 2)),
            Ok(())
        );
        assert!(
            ration
                .segment(now + 2 * HANDOVER_TIME, demand(7, true, 3))
                .is_err()
        );
    }

    #[test]
    fn viewers_wait_briefly_for_a_slow_relay_and_never_for_a_hidden_one() {
        let now = Instant::now();
        let mut ration = Ration::new(now);
        ration.record(now, 10 * BYTES, 10 * BYTES);
        let mut is_granted = |s, number, relay: &str| {
            let demand = Demand {
                can_wait: Some(true),
                relay: Some(relay.to_owned()),
                ..demand(number, true, 0)
            };
            ration.segment(now + Duration::from_secs(s), demand).is_ok()
        };
        assert!(is_granted(0, 7, "opus-web:40000") && is_granted(0, 7, "http://a"));
        assert!(is_granted(0, 8, "http://a") && !is_granted(1, 8, "http://b"));
        assert!(!is_granted(2, 8, "opus-web:40000") && is_granted(2, 8, "http://b"));
    }

    #[test]
    fn slow_relay_neither_blocks_a_second_copy_nor_gets_the_next_first_one() {
        let mut ration = Ration::new(Instant::now());
        let mut is_granted = |number, relay, can_wait| {
            let mut demand = demand(number, true, relay);
            (demand.is_only_copy, demand.can_wait) = (true, Some(can_wait));
            ration.segment(Instant::now(), demand).is_ok()
        };
        assert!(is_granted(7, 1, true) && !is_granted(7, 2, true));
        assert!(is_granted(7, 2, false) && !is_granted(7, 3, false));
        assert!(!is_granted(8, 1, true) && is_granted(8, 2, true));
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
        assert!(ration.segment(now + HANDOVER_TIME, only(0)).is_err());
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
            uploaded += BYTES;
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
        ration.record(start, 9 * BYTES, 17 * BYTES);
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
