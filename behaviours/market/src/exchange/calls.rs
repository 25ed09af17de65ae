//! Requests: each is sent until it is answered, and carried out at most once.
//!
//! A request has a number that rises. Whoever asks sends it again until the answer is there, or
//! until its time is over. Each message tells below which number all of the sender's requests are
//! over (the *floor*). So whoever answers remembers few of them, and a copy that comes late is
//! known as such, however late it is.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{NodeId, Time};

use crate::{
    Cell, Pair,
    exchange::{
        Config,
        concede::Concession,
        sale::Sale,
        wire::{Body, Message, Trade},
    },
};

/// A request of another agent: who asks, and by which number.
pub(crate) type Key = (NodeId, u64);

/// Requests of this agent that are not over.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// The number of the next one.
    next: u64,
    /// At most `Config::calls_max`. Overflow: the request is not made.
    open: BTreeMap<u64, Call>,
}

/// A request under way.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) to: Cell,
    /// What is sent until it is answered.
    pub(crate) body: Body,
    pub(crate) stage: Stage,
    pub(crate) asker: Asker,
    pub(crate) since: Time,
    /// When it is given up.
    pub(crate) until: Time,
}

/// How far a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// No answer so far.
    Asked,
    /// A yes, and we have not decided.
    Voted,
    /// The trade stands, and only `Done` ends it.
    Committed,
}

/// Who of us waits for the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asker {
    /// A trade that we began; its number is that of the request.
    Deal,
    /// A cell that sells; the place of the holder in its list.
    Sale(Key, usize),
    /// A pair that is asked for slots, and would move.
    Concession(Key),
    /// Nobody: it must only arrive.
    Order,
    /// Nobody: if it does not arrive soon, the next one will.
    Hint,
}

impl Call {
    /// Slots that it asks for, if it is a bid without an answer.
    pub(crate) fn bids_for(&self) -> i32 {
        if let (Body::Bid(bid), Stage::Asked) = (&self.body, self.stage) {
            i32::try_from(bid.values.0.len()).unwrap_or(0)
        } else {
            0
        }
    }
}

impl Calls {
    /// Numbers rise over all terms of an agent, also if it began anew.
    pub(crate) fn begin(&mut self, first: u64) {
        self.next = self.next.max(first);
    }

    /// Orders find room where others do not: a book would be wrong until the next `Renew`.
    pub(crate) fn has_room(&self, config: &Config, asker: Asker) -> bool {
        let max = match asker {
            Asker::Order => 2 * config.calls_max,
            Asker::Deal | Asker::Sale(..) | Asker::Concession(_) | Asker::Hint => config.calls_max,
        };
        self.open.len() < max
    }

    /// The number that the next request will have.
    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    pub(crate) fn open(&mut self, call: Call) -> u64 {
        let serial = self.next;
        self.next += 1;
        self.open.insert(serial, call);
        serial
    }

    /// All requests below are over.
    pub(crate) fn floor(&self) -> u64 {
        self.open
            .first_key_value()
            .map_or(self.next, |(&serial, _)| serial)
    }

    pub(crate) fn get(&self, serial: u64) -> Option<&Call> {
        self.open.get(&serial)
    }

    pub(crate) fn get_mut(&mut self, serial: u64) -> Option<&mut Call> {
        self.open.get_mut(&serial)
    }

    pub(crate) fn close(&mut self, serial: u64) -> Option<Call> {
        self.open.remove(&serial)
    }

    /// Numbers of the requests to `cell`.
    pub(crate) fn to(&self, cell: Cell) -> Vec<u64> {
        let to = self.open.iter().filter(|(_, call)| call.to == cell);
        to.map(|(&serial, _)| serial).collect()
    }

    /// Cells that were asked for something.
    pub(crate) fn cells(&self) -> BTreeSet<Cell> {
        self.open.values().map(|call| call.to).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Call> {
        self.open.values()
    }

    pub(crate) fn all(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }
}

/// Requests of others that are under way here, or that might come again.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    /// At most `Config::tasks_max`, and of one peer `Config::tasks_of_peer_max`.
    by: BTreeMap<Key, Task>,
    /// Below which number the requests of a peer are over; of agents that we know.
    floors: BTreeMap<NodeId, u64>,
}

/// A request of another agent.
#[derive(Debug)]
pub(crate) enum Task {
    /// A cell sells.
    Sale(Box<Sale>),
    /// A pair is asked for slots.
    Concession(Box<Concession>),
    /// Carried out; this is the answer.
    Over(Body),
}

impl Tasks {
    /// Whether the request is news; a copy of one that is over is not.
    pub(crate) fn is_new(&self, key: Key) -> bool {
        self.floors.get(&key.0).is_none_or(|&floor| key.1 >= floor)
    }

    /// The peer says that all below `floor` is over. Gives what was still under way here.
    pub(crate) fn raise(&mut self, peer: NodeId, floor: u64) -> Vec<Key> {
        let known = self.floors.entry(peer).or_default();
        if floor <= *known {
            return Vec::new();
        }
        *known = floor;
        let below = self.by.range((peer, 0)..(peer, floor));
        let keys: Vec<_> = below.map(|(&key, _)| key).collect();
        let mut left = Vec::new();
        for key in keys {
            if matches!(self.by.get(&key), Some(Task::Over(_))) {
                self.by.remove(&key);
            } else {
                left.push(key);
            }
        }
        left
    }

    /// Whether another request of `peer` can be taken in.
    pub(crate) fn has_room(&self, config: &Config, peer: NodeId) -> bool {
        self.by.len() < config.tasks_max
            && self.by.range((peer, 0)..=(peer, u64::MAX)).count() < config.tasks_of_peer_max
    }

    pub(crate) fn get(&self, key: Key) -> Option<&Task> {
        self.by.get(&key)
    }

    pub(crate) fn insert(&mut self, key: Key, task: Task) {
        self.by.insert(key, task);
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<Task> {
        self.by.remove(&key)
    }

    pub(crate) fn sale(&mut self, key: Key) -> Option<&mut Sale> {
        match self.by.get_mut(&key)? {
            Task::Sale(sale) => Some(sale),
            Task::Concession(_) | Task::Over(_) => None,
        }
    }

    pub(crate) fn concession(&mut self, key: Key) -> Option<&mut Concession> {
        match self.by.get_mut(&key)? {
            Task::Concession(concession) => Some(concession),
            Task::Sale(_) | Task::Over(_) => None,
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key, &Task)> {
        self.by.iter().map(|(&key, task)| (key, task))
    }

    /// Forgets peers that are the agent of no cell any more, and what was done for them.
    pub(crate) fn forget(&mut self, known: impl Fn(NodeId) -> bool) {
        self.floors.retain(|&peer, _| known(peer));
        self.by
            .retain(|&(peer, _), task| known(peer) || !matches!(task, Task::Over(_)));
    }

    /// Nothing of what was under way is ours any more; floors stay.
    pub(crate) fn clear(&mut self) {
        self.by.clear();
    }
}

impl Task {
    /// Slots of `pair` that it may take away for good.
    pub(crate) fn drops(&self, pair: Pair) -> Option<u32> {
        match self {
            Self::Concession(of) => of.drops(pair),
            Self::Sale(_) | Self::Over(_) => None,
        }
    }
}

/// How long each step of a trade waits for the next: whoever asks waits longer than who is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Patience {
    /// The buyer for the cell: a round.
    Deal,
    /// The cell for its holders.
    Sale {
        /// How many more may be moved.
        hops: u8,
    },
    /// A holder for the cell that it would move to.
    Concession,
    /// What must arrive: until the cell counts as silent.
    Order,
}

impl Patience {
    pub(crate) fn lasts(self, config: &Config) -> Duration {
        let tenths = match self {
            Self::Deal => 10,
            Self::Sale { hops: 0 } => 4,
            Self::Sale { .. } => 8,
            Self::Concession => 6,
            Self::Order => 10 * config.silent_rounds,
        };
        config.round * tenths / 10
    }
}

/// A message of a request or of an answer.
pub(crate) const fn message(cell: Cell, serial: u64, floor: u64, body: Body) -> Message {
    Message {
        cell,
        serial,
        floor,
        body,
    }
}

/// The trade that begins with this request.
pub(crate) const fn trade(cell: Cell, serial: u64) -> Trade {
    Trade { cell, serial }
}
