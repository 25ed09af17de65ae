//! Timers as state: a small table of named optional deadlines.

use std::fmt::Debug;

use crate::{
    flat::FlatMap,
    time::{Deadline, Time},
};

/// Named deadlines. `K` is the machine's own enum of timer names, or a pair of name and key.
///
/// Setting a timer replaces its deadline, and clearing it cancels it. The table holds at most
/// `capacity` timers. A machine's other limits bound its timers, so overflow is a bug and panics.
#[derive(Clone, Debug)]
pub struct Timers<K> {
    capacity: usize,
    at: FlatMap<K, Time>,
    queue: FlatMap<(Time, K), ()>,
    /// The first entry of `queue`. Drivers read it after every input, and this copy saves them a
    /// cache miss.
    first: Option<(Time, K)>,
}

impl<K: Ord + Copy + Debug> Timers<K> {
    /// An empty table of at most `capacity` timers.
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            at: FlatMap::new(),
            queue: FlatMap::new(),
            first: None,
        }
    }

    /// Sets or moves timer `key` to `at`.
    ///
    /// # Panics
    /// If the table is full. A peer must not be able to cause this.
    pub fn set(&mut self, key: K, at: Time) {
        if let Some(before) = self.at.insert(key, at) {
            self.queue.remove(&(before, key));
        }
        assert!(
            self.at.len() <= self.capacity,
            "timer table is full, cannot set {key:?}"
        );
        self.queue.insert((at, key), ());
        self.first = self.queue.keys().next().copied();
    }

    /// Sets timer `key` to `at` unless it is due earlier already.
    pub fn set_earliest(&mut self, key: K, at: Time) {
        if self.get(key).is_none_or(|due| at < due) {
            self.set(key, at);
        }
    }

    /// Cancels timer `key`.
    pub fn clear(&mut self, key: K) {
        if let Some(at) = self.at.remove(&key) {
            self.queue.remove(&(at, key));
            self.first = self.queue.keys().next().copied();
        }
    }

    /// The deadline of timer `key`, if it is set.
    pub fn get(&self, key: K) -> Option<Time> {
        self.at.get(&key).copied()
    }

    /// Takes the earliest timer that is due at `now`; ties go to the smaller key.
    pub fn pop_due(&mut self, now: Time) -> Option<K> {
        let (at, key) = self.first?;
        if at > now {
            return None;
        }
        self.clear(key);
        Some(key)
    }

    /// Postpones to `until` all timers that match `which` and are due earlier.
    pub fn postpone(&mut self, until: Time, which: impl Fn(K) -> bool) {
        let due = self.queue.keys().take_while(|(at, _)| *at < until);
        let due = due.map(|&(_, key)| key).filter(|&key| which(key));
        for key in due.collect::<Vec<_>>() {
            self.set(key, until);
        }
    }

    /// The timer with the earliest deadline.
    pub fn first(&self) -> Option<K> {
        self.first.map(|(_, key)| key)
    }

    /// Starts loading the table; see [`crate::cache`].
    pub fn prefetch(&self) {
        self.at.prefetch();
        self.queue.prefetch();
    }

    /// The earliest deadline. `name` maps its key to the reason.
    pub fn next(&self, name: impl Fn(K) -> &'static str) -> Option<Deadline> {
        self.first.map(|(at, key)| Deadline {
            at,
            reason: name(key),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    enum Name {
        Tick,
        Beat,
    }

    fn name(key: Name) -> &'static str {
        match key {
            Name::Tick => "tick",
            Name::Beat => "beat",
        }
    }

    proptest::proptest! {
        #[test]
        fn next_is_the_earliest_deadline(
            steps in proptest::collection::vec((0..3_u8, 0..6_u8, 0..20_u64), 0..60),
        ) {
            let mut timers = Timers::new(6);
            for (step, key, at) in steps {
                match step {
                    0 => timers.set(key, Time(at)),
                    1 => timers.clear(key),
                    _ => _ = timers.pop_due(Time(at)),
                }
                let earliest = (0..6).filter_map(|key| timers.get(key)).min();
                proptest::prop_assert_eq!(timers.next(|_| "").map(|next| next.at), earliest);
            }
        }
    }

    #[test]
    fn setting_again_moves_a_timer() {
        let mut timers = Timers::new(2);
        timers.set(Name::Tick, Time(10));
        timers.set(Name::Tick, Time(30));
        assert_eq!(timers.pop_due(Time(20)), None);
        assert_eq!(
            timers.next(name),
            Some(Deadline {
                at: Time(30),
                reason: "tick"
            })
        );
    }

    #[test]
    fn due_timers_come_in_order_and_once() {
        let mut timers = Timers::new(2);
        timers.set(Name::Tick, Time(20));
        timers.set(Name::Beat, Time(10));
        assert_eq!(timers.pop_due(Time(20)), Some(Name::Beat));
        assert_eq!(timers.pop_due(Time(20)), Some(Name::Tick));
        assert_eq!(timers.pop_due(Time(20)), None);
        assert_eq!(timers.next(name), None);
    }

    #[test]
    fn set_earliest_keeps_the_earlier_deadline() {
        let mut timers = Timers::new(2);
        timers.set_earliest(Name::Tick, Time(20));
        timers.set_earliest(Name::Tick, Time(40));
        assert_eq!(timers.get(Name::Tick), Some(Time(20)));
    }

    #[test]
    fn postpones_only_matching_earlier_timers() {
        let mut timers = Timers::new(2);
        timers.set(Name::Tick, Time(10));
        timers.set(Name::Beat, Time(10));
        timers.postpone(Time(20), |name| name == Name::Beat);
        assert_eq!(timers.get(Name::Tick), Some(Time(10)));
        assert_eq!(timers.get(Name::Beat), Some(Time(20)));
        timers.postpone(Time(15), |_| true);
        assert_eq!(timers.get(Name::Tick), Some(Time(15)));
        assert_eq!(timers.get(Name::Beat), Some(Time(20)));
    }

    #[test]
    #[should_panic(expected = "timer table is full")]
    fn full_table_panics() {
        let mut timers = Timers::new(1);
        timers.set(Name::Tick, Time(1));
        timers.set(Name::Beat, Time(1));
    }
}
