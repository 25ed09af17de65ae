//! The built-in dicast keys, through which each site publishes its status.
//!
//! The agent of the top cluster defines any key that the tree does not know yet. Every node sets
//! its own values and updates them when they change.
//!
//! - 0, `nodes`: exact number of nodes. Built into dicast.
//! - 1, `slots.offered`: overlays that a site may carry. Exact sum.
//! - 2, `slots.used`: overlays that it carries. Sum, to within 8.
//! - 3, `load`: fraction of its slots in use. Mean, to within 0.01.
//! - 4, `delivered`: fraction of the frames due to its programs that arrived in time. Mean over the
//!   nodes with such programs, to within 0.01.
//! - 5, `market.slots`: slots that a node offers in the market. Exact sum.
//! - 6, `market.free`: market slots that are not leased. Sum, to within 8.
//! - 7, `market.price`: price of a slot per second. Mean, to within 0.01.
//!
//! Nodes that offer no market slots have no values for the last three keys.
//!
//! In `slots.offered` and `slots.used`, a slot is the capacity for one overlay. `delivered` covers
//! the frames since the previous update, and is withdrawn after a minute without due frames.

use std::time::Duration;

use opus_dicast::{
    Command, Dicast,
    aggregate::{Function, KeyId, KeySpec, Sample},
};

/// A built-in key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Its number in the tree.
    pub id: KeyId,
    /// Its name over IPC.
    pub name: &'static str,
    /// Its definition.
    pub spec: KeySpec,
}

/// Upper end of the range of the slot keys.
const SLOTS_MAX: f64 = 4_096.0;
/// Upper end of the range of the price key. Higher prices are clamped.
pub const PRICE_MAX: f64 = 100.0;
/// Interval between two updates of the published values.
pub const PUBLISH_INTERVAL: Duration = Duration::from_secs(5);
/// Updates without a due frame after which `delivered` is withdrawn.
const QUIET_MAX: u32 = 12;
/// Request id of all commands. Refusals need no handling.
const COMMAND: u64 = 0;

const fn key(id: u16, name: &'static str, function: Function, max: f64, eps: f32) -> Key {
    Key {
        id: KeyId(id),
        name,
        spec: KeySpec::new(function, (0.0, max), eps),
    }
}

/// Overlays that the sites may carry.
pub const SLOTS_OFFERED: Key = key(1, "slots.offered", Function::Sum, SLOTS_MAX, 0.0);
/// Overlays that they carry.
pub const SLOTS_USED: Key = key(2, "slots.used", Function::Sum, SLOTS_MAX, 8.0);
/// Fraction of their slots in use.
pub const LOAD: Key = key(3, "load", Function::Mean, 1.0, 0.01);
/// Fraction of the frames due to local programs that arrived in time.
pub const DELIVERED: Key = key(4, "delivered", Function::Mean, 1.0, 0.01);
/// Slots offered in the market.
pub const MARKET_SLOTS: Key = key(5, "market.slots", Function::Sum, SLOTS_MAX, 0.0);
/// Market slots that are not leased.
pub const MARKET_FREE: Key = key(6, "market.free", Function::Sum, SLOTS_MAX, 8.0);
/// Price of a slot per second.
pub const MARKET_PRICE: Key = key(7, "market.price", Function::Mean, PRICE_MAX, 0.01);
/// The number of nodes, which is built into dicast.
pub const NODES: Key = Key {
    id: KeyId::MEMBERS,
    name: "nodes",
    spec: KeySpec::MEMBERS,
};

/// All built-in keys, ordered by number.
pub const KEYS: [Key; 8] = [
    NODES,
    SLOTS_OFFERED,
    SLOTS_USED,
    LOAD,
    DELIVERED,
    MARKET_SLOTS,
    MARKET_FREE,
    MARKET_PRICE,
];

/// Finds a built-in key by name.
pub fn by_name(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.name == name)
}

/// Returns the name of a built-in key.
pub fn name_of(id: KeyId) -> Option<&'static str> {
    let found = KEYS.iter().find(|key| key.id == id);
    found.map(|key| key.name)
}

/// The status of a site.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Summary {
    /// Overlays that it may carry.
    pub slots_offered: u64,
    /// Overlays that it carries.
    pub slots_used: u64,
    /// Frames that were due to local programs since the node started.
    pub due: u64,
    /// Frames among `due` that arrived in time.
    pub on_time: u64,
    /// Its market status, if it offers slots.
    pub market: Option<Trade>,
}

/// The market status of a site.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Trade {
    /// Slots that it offers.
    pub slots: u32,
    /// Slots that are not leased.
    pub free: u32,
    /// Price of a slot per second.
    pub price: f64,
}

/// Publishes a site's status in dicast, sending only the values that changed.
#[derive(Clone, Debug, Default)]
pub struct Publisher {
    last: Summary,
    /// The values set in dicast, in the order of [`KEYS`].
    set: [Option<f64>; KEYS.len()],
    delivered: Option<f64>,
    quiet: u32,
}

impl Publisher {
    /// Returns the dicast commands that publish `summary`. Call it every [`PUBLISH_INTERVAL`].
    pub fn update(&mut self, summary: Summary, dicast: &Dicast) -> Vec<Command> {
        let mut commands = Vec::new();
        if is_root_agent(dicast) {
            commands.extend(unknown(dicast));
        }
        self.note_frames(summary);
        let slots = summary.slots_offered.max(1) as f64;
        let values = [
            None,
            Some(summary.slots_offered as f64),
            Some(summary.slots_used as f64),
            Some(summary.slots_used as f64 / slots),
            self.delivered,
            summary.market.map(|trade| f64::from(trade.slots)),
            summary.market.map(|trade| f64::from(trade.free)),
            summary.market.map(|trade| trade.price),
        ];
        for ((key, value), set) in KEYS.iter().zip(values).zip(&mut self.set) {
            if *set == value {
                continue;
            }
            *set = value;
            commands.push(value.map_or(
                Command::Unset {
                    id: COMMAND,
                    key: key.id,
                },
                |value| Command::Set {
                    id: COMMAND,
                    key: key.id,
                    sample: Sample::Number(value),
                },
            ));
        }
        commands
    }

    /// Updates the fraction of frames in time since the previous update.
    ///
    /// The counts can fall when the relay forgets a flow. Such an interval yields no sample.
    fn note_frames(&mut self, summary: Summary) {
        let before = std::mem::replace(&mut self.last, summary);
        let due = summary.due.saturating_sub(before.due);
        if due == 0 {
            self.quiet += 1;
            if self.quiet >= QUIET_MAX {
                self.delivered = None;
            }
            return;
        }
        self.quiet = 0;
        let on_time = summary.on_time.saturating_sub(before.on_time).min(due);
        self.delivered = Some(on_time as f64 / due as f64);
    }
}

/// Returns whether this node is the agent of the top cluster.
fn is_root_agent(dicast: &Dicast) -> bool {
    let highest = dicast.agent_views().last();
    highest.is_some_and(|view| dicast.parent_view(view.level).is_none())
}

/// Returns the commands that define the built-in keys which the tree does not know.
fn unknown(dicast: &Dicast) -> impl Iterator<Item = Command> {
    let keys = KEYS.iter().filter(|key| dicast.spec(key.id).is_none());
    keys.map(|key| Command::Spec {
        id: COMMAND,
        key: key.id,
        spec: key.spec,
    })
}

#[cfg(test)]
mod tests {
    use opus_core::{Contact, Input, Machine, NodeId, Seed, Time};
    use opus_dicast::{Scope, aggregate::Value};

    use super::*;

    fn alone() -> Dicast {
        let me = Contact::bare(NodeId::from_index(1));
        let rng = Seed::new(1).rng();
        let mut dicast = Dicast::new(opus_dicast::Config::default(), me, 1, rng);
        let seeds = Vec::new();
        let start = Command::Start { id: 1, seeds };
        dicast.handle(Time::ZERO, Input::Command(start));
        dicast
    }

    fn publish(publisher: &mut Publisher, summary: Summary, dicast: &mut Dicast) -> usize {
        let commands = publisher.update(summary, dicast);
        let count = commands.len();
        for command in commands {
            dicast.handle(Time::from_secs(1), Input::Command(command));
        }
        count
    }

    fn own(dicast: &Dicast, key: &Key) -> Option<f64> {
        let answer = dicast.view(Time::from_secs(1), key.id, Scope::Own)?;
        match answer.value {
            Value::Number(number) => Some(number),
            other @ (Value::Top(_) | Value::Quantiles(_)) => panic!("{other:?} is not a number"),
        }
    }

    #[test]
    fn built_in_keys_are_valid_and_unique() {
        for (number, key) in KEYS.iter().enumerate() {
            assert!(key.spec.checked().is_ok(), "{}", key.name);
            assert_eq!(usize::from(key.id.0), number);
            assert_eq!(by_name(key.name).map(|found| found.id), Some(key.id));
            assert_eq!(name_of(key.id), Some(key.name));
        }
    }

    #[test]
    fn publishes_only_changed_values() {
        let (mut publisher, mut dicast) = (Publisher::default(), alone());
        let mut summary = Summary {
            slots_offered: 64,
            slots_used: 16,
            ..Summary::default()
        };
        let first = publish(&mut publisher, summary, &mut dicast);
        assert_eq!(first, 7 + 3, "seven specs, three values");
        assert_eq!(own(&dicast, &SLOTS_OFFERED), Some(64.0));
        assert_eq!(own(&dicast, &LOAD), Some(0.25));
        assert_eq!(own(&dicast, &DELIVERED), None);
        assert_eq!(publish(&mut publisher, summary, &mut dicast), 0);
        summary.slots_used = 32;
        summary.market = Some(Trade {
            slots: 4,
            free: 1,
            price: 0.5,
        });
        assert_eq!(publish(&mut publisher, summary, &mut dicast), 2 + 3);
        assert_eq!(own(&dicast, &MARKET_PRICE), Some(0.5));
        assert_eq!(own(&dicast, &SLOTS_USED), Some(32.0));
        assert_eq!(own(&dicast, &LOAD), Some(0.5));
    }

    #[test]
    fn delivered_covers_last_interval_and_expires_when_idle() {
        let (mut publisher, mut dicast) = (Publisher::default(), alone());
        let mut summary = Summary {
            due: 100,
            on_time: 100,
            ..Summary::default()
        };
        publish(&mut publisher, summary, &mut dicast);
        assert_eq!(own(&dicast, &DELIVERED), Some(1.0));
        (summary.due, summary.on_time) = (200, 175);
        publish(&mut publisher, summary, &mut dicast);
        assert_eq!(own(&dicast, &DELIVERED), Some(0.75));
        for _ in 1..QUIET_MAX {
            assert_eq!(publish(&mut publisher, summary, &mut dicast), 0);
        }
        publish(&mut publisher, summary, &mut dicast);
        assert_eq!(own(&dicast, &DELIVERED), None);
    }
}
