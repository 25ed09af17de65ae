//! Aggregation keys that local programs define: their names, definitions and values.
//!
//! dicast identifies keys by number and stores no names. The number of a program's key is therefore
//! a hash of its name, so any node can query the key by name. A hash collision is detected only if
//! the definitions differ, or if one node has used both names. Otherwise the two names refer to the
//! same key.
//!
//! A definition lasts as long as the key has values, and a value lasts as long as the connection
//! that set it. The network-wide table holds 63 keys, so each node may use only a few. The table
//! drops a key after ten minutes without a value. A node has one value per key, and only the
//! connection that holds the value may change it.
//!
//! Requests are validated before they reach dicast. Each method returns a [`KeyChange`], whose
//! command the driver passes to dicast. If [`KeyChange::is_applied`] confirms that dicast accepted
//! it, the driver records it with [`Programs::apply`].

use std::collections::BTreeMap;

use opus_core::{NodeId, Time};
use opus_dicast::{
    Command, Dicast, Scope,
    aggregate::{
        AggregateAnswer, Function, KeyError, KeyId, KeySpec, Record, Sample, Summary, Tolerance,
    },
};

use crate::summary;

/// Lowest number of a program's key. Lower numbers are reserved for built-in keys.
pub const NUMBER_MIN: u16 = 1_024;
/// Maximum length of a key name, in bytes.
pub const NAME_MAX: usize = 64;
/// Domain separator of name hashes.
const DOMAIN: &[u8] = b"opus/key/1\0";

/// Returns the number of the key called `name`. Errors: [`NameError`].
pub fn number_of(name: &str) -> Result<KeyId, NameError> {
    if summary::by_name(name).is_some() {
        return Err(NameError::BuiltIn(name.to_owned()));
    }
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    let begins = name.starts_with(|c: char| c.is_ascii_lowercase());
    if !begins || name.len() > NAME_MAX || !name.chars().all(is_allowed) {
        let shown = name.chars().take(NAME_MAX).collect();
        return Err(NameError::Invalid(shown));
    }
    Ok(KeyId(hashed(name)))
}

fn hashed(name: &str) -> u16 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(DOMAIN).update(name.as_bytes());
    let mut word = [0; 8];
    hasher.finalize_xof().fill(&mut word);
    let numbers = u64::from(u16::MAX - NUMBER_MIN) + 1;
    let offset = u16::try_from(u64::from_le_bytes(word) % numbers).expect("below 2^16");
    NUMBER_MIN + offset
}

/// The reason why a key name is invalid. State is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name has invalid characters, is too long, or does not start with a letter.
    #[error(
        "invalid key name {0:?}: start with a-z, continue with a-z 0-9 . _ -, and use at most 64 \
         bytes"
    )]
    Invalid(String),
    /// A built-in key has this name.
    #[error("{0} is a built-in key; choose another name, such as my-app.{0}")]
    BuiltIn(String),
}

/// Parses a function name as written by [`function_name`]. A `-` may replace a space.
pub fn parse_function(word: &str) -> Option<Function> {
    let word = word.replace('-', " ");
    Some(match word.as_str() {
        "count" => Function::Count,
        "sum" => Function::Sum,
        "mean" => Function::Mean,
        "weighted mean" => Function::WeightedMean,
        "variance" => Function::Variance,
        "min" => Function::Min,
        "max" => Function::Max,
        "quantiles" => Function::Quantiles,
        "distinct" => Function::Distinct,
        other => Function::TopK(other.strip_prefix("top ")?.parse().ok()?),
    })
}

/// Returns the name of a function.
pub fn function_name(function: Function) -> String {
    match function {
        Function::Count => "count".to_owned(),
        Function::Sum => "sum".to_owned(),
        Function::Mean => "mean".to_owned(),
        Function::WeightedMean => "weighted mean".to_owned(),
        Function::Variance => "variance".to_owned(),
        Function::Min => "min".to_owned(),
        Function::Max => "max".to_owned(),
        Function::TopK(length) => format!("top {length}"),
        Function::Quantiles => "quantiles".to_owned(),
        Function::Distinct => "distinct".to_owned(),
    }
}

/// Describes a key by its function, range and tolerance.
fn describe(spec: &KeySpec) -> String {
    let (lo, hi) = spec.range;
    let within = match spec.tolerance {
        Tolerance::Total(eps) if eps > 0.0 => format!(", to within {eps}"),
        Tolerance::Total(_) => String::new(),
        Tolerance::PerLevel(_) => ", to within a part at each level".to_owned(),
    };
    format!(
        "the {} of {lo} to {hi}{within}",
        function_name(spec.function)
    )
}

/// The reason why a program's request was refused. State is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The definition is invalid.
    #[error("invalid key definition: {0}")]
    Spec(#[from] KeyError),
    /// Programs cannot use the function `distinct`, whose values are sets of items.
    #[error("a program cannot define a key of the function distinct: its values are sets of items")]
    Distinct,
    /// A key with another name has the same number.
    #[error(
        "another key has this number: {name} is {number}, as {other} is here; take another name"
    )]
    Number {
        /// The requested name.
        name: String,
        /// The shared number.
        number: u16,
        /// The name of the existing key.
        other: String,
    },
    /// The key already has a different definition.
    #[error(
        "another key has this number: {name} is {number}, which is {known} in this network; \
         define it alike, or take another name"
    )]
    Differs {
        /// The requested name.
        name: String,
        /// Its number.
        number: u16,
        /// The existing definition.
        known: String,
    },
    /// The definition cannot change while a local program holds a value.
    #[error("a local program holds a value of {0}; withdraw the value before redefining the key")]
    InUse(String),
    /// The node has reached its limit of program keys.
    #[error(
        "this node has reached its limit of {0} program keys; a key expires ten minutes after its \
         last value"
    )]
    Full(usize),
    /// This node knows no definition of the key.
    #[error("no key {0:?} is known here; define it first, or wait until its definition arrives")]
    Undefined(String),
    /// The value does not fit the key's definition.
    #[error("{value} is not a valid value of {name}, which is {known}")]
    Value {
        /// The key's name.
        name: String,
        /// The rejected value.
        value: String,
        /// The key's definition.
        known: String,
    },
    /// Another connection holds this node's value of the key.
    #[error(
        "the value of {name} is held by another connection, of {app:?}; a node has one value per \
         key"
    )]
    Held {
        /// The key's name.
        name: String,
        /// The program that holds the value.
        app: String,
    },
    /// The connection has no value to withdraw.
    #[error("this connection has no value of {0}")]
    NoValue(String),
}

/// The connection of a local program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// Connection id, which is never reused.
    pub conn: u64,
    /// The name that the program gave itself.
    pub app: String,
}

/// A key that a local program has defined or holds a value of.
#[derive(Clone, Debug)]
struct DefinedKey {
    name: String,
    /// The definition, if this node made it since it started.
    defined: Option<KeySpec>,
    /// The program that holds the value, and the definition under which it was set.
    holder: Option<(Program, KeySpec)>,
}

impl DefinedKey {
    fn holder(&self) -> Option<&Program> {
        self.holder.as_ref().map(|(program, _)| program)
    }
}

/// A validated change that dicast has yet to apply.
#[derive(Clone, Debug, PartialEq)]
pub struct KeyChange {
    key: KeyId,
    name: String,
    operation: Operation,
}

#[derive(Clone, Debug, PartialEq)]
enum Operation {
    Define(KeySpec),
    Set(Program, Sample, KeySpec),
    Unset,
}

impl KeyChange {
    /// Returns the key that the change applies to.
    pub fn key(&self) -> KeyId {
        self.key
    }

    /// Returns the dicast command for this change, with request id `id`.
    pub fn command(&self, id: u64) -> Command {
        let key = self.key;
        match &self.operation {
            Operation::Define(spec) => Command::Spec {
                id,
                key,
                spec: *spec,
            },
            Operation::Set(_, sample, _) => Command::Set {
                id,
                key,
                sample: sample.clone(),
            },
            Operation::Unset => Command::Unset { id, key },
        }
    }

    /// Returns whether dicast has applied the change. dicast emits an event only for refusals.
    pub fn is_applied(&self, now: Time, me: NodeId, dicast: &Dicast) -> bool {
        let own = || dicast.view(now, self.key, Scope::Own);
        match &self.operation {
            Operation::Define(spec) => dicast.spec(self.key) == Some(spec),
            Operation::Set(_, sample, spec) => {
                let expected = summary_of(sample, me, spec);
                own() == expected.and_then(|it| AggregateAnswer::of(&Record::of_one(it), 0.0, spec))
            }
            Operation::Unset => own().is_none(),
        }
    }
}

fn summary_of(sample: &Sample, me: NodeId, spec: &KeySpec) -> Option<Summary> {
    Summary::of(sample, short_id(me), spec)
}

/// Returns the id that dicast uses for a node in top-k lists.
fn short_id(me: NodeId) -> u64 {
    let first: [u8; 8] = me.0[..8].try_into().expect("a node id has 32 bytes");
    u64::from_be_bytes(first)
}

/// Returns whether a sample is valid for the key without clamping.
fn fits(sample: &Sample, me: NodeId, spec: &KeySpec) -> bool {
    let within = match sample {
        Sample::Number(x) => (spec.range.0..=spec.range.1).contains(x),
        Sample::Weighted(x, weight) => {
            (spec.range.0..=spec.range.1).contains(x) && (0.0..=1.0).contains(weight)
        }
        Sample::Items(_) => true,
    };
    // A count ignores the value, so any value is in range.
    let within = within || spec.function == Function::Count;
    within && summary_of(sample, me, spec).is_some()
}

fn shown(sample: &Sample) -> String {
    match sample {
        Sample::Number(x) => x.to_string(),
        Sample::Weighted(x, weight) => format!("{x} of weight {weight}"),
        Sample::Items(_) => "a set of items".to_owned(),
    }
}

/// The keys that local programs have defined or set.
#[derive(Clone, Debug)]
pub struct Programs {
    me: NodeId,
    keys_max: usize,
    /// Overflow: [`Refusal::Full`].
    keys: BTreeMap<KeyId, DefinedKey>,
}

impl Programs {
    /// Creates the table of node `me`, which holds at most `keys_max` keys.
    pub fn new(me: NodeId, keys_max: usize) -> Self {
        Self {
            me,
            keys_max,
            keys: BTreeMap::new(),
        }
    }

    /// Returns the name of a key that a local program has defined or set.
    pub fn name_of(&self, key: KeyId) -> Option<&str> {
        self.keys.get(&key).map(|entry| entry.name.as_str())
    }

    /// Returns the number of a key, unless a local key with another name has the same number.
    ///
    /// Errors: [`Refusal::Name`], [`Refusal::Number`].
    pub fn key_of(&self, name: &str) -> Result<KeyId, Refusal> {
        let key = number_of(name)?;
        match self.name_of(key) {
            Some(other) if other != name => Err(Refusal::Number {
                name: name.to_owned(),
                number: key.0,
                other: other.to_owned(),
            }),
            Some(_) | None => Ok(key),
        }
    }

    /// Validates a definition of the key `name`. The change is `None` if the definition is already
    /// in force.
    ///
    /// This node may change its own definition while no local program holds a value. Errors:
    /// [`Refusal`].
    pub fn define(
        &mut self,
        name: &str,
        spec: KeySpec,
        dicast: &Dicast,
    ) -> Result<(KeyId, Option<KeyChange>), Refusal> {
        let key = self.key_of(name)?;
        let spec = spec.checked()?;
        if spec.function == Function::Distinct {
            return Err(Refusal::Distinct);
        }
        let entry = self.keys.get(&key);
        match dicast.spec(key) {
            Some(known) if *known == spec => {
                self.yield_to(key, spec);
                return Ok((key, None));
            }
            Some(known) if entry.and_then(|entry| entry.defined) != Some(*known) => {
                return Err(Refusal::Differs {
                    name: name.to_owned(),
                    number: key.0,
                    known: describe(known),
                });
            }
            Some(_) if entry.is_some_and(|entry| entry.holder.is_some()) => {
                return Err(Refusal::InUse(name.to_owned()));
            }
            Some(_) => {}
            None => self.check_room(key)?,
        }
        let operation = Operation::Define(spec);
        let name = name.to_owned();
        Ok((
            key,
            Some(KeyChange {
                key,
                name,
                operation,
            }),
        ))
    }

    /// Validates a new value of the key `name`. A plain number has weight 1 if the key takes
    /// weights. Errors: [`Refusal`].
    pub fn set(
        &self,
        program: &Program,
        name: &str,
        sample: Sample,
        dicast: &Dicast,
    ) -> Result<KeyChange, Refusal> {
        let key = self.key_of(name)?;
        let Some(spec) = dicast.spec(key) else {
            return Err(Refusal::Undefined(name.to_owned()));
        };
        let entry = self.keys.get(&key);
        let defined = entry.and_then(|entry| entry.defined);
        if defined.is_some_and(|defined| defined != *spec) {
            // A concurrent definition from another node has replaced the local one.
            return Err(Refusal::Differs {
                name: name.to_owned(),
                number: key.0,
                known: describe(spec),
            });
        }
        let holder = entry.and_then(DefinedKey::holder);
        if let Some(holder) = holder.filter(|holder| holder.conn != program.conn) {
            return Err(Refusal::Held {
                name: name.to_owned(),
                app: holder.app.clone(),
            });
        }
        if !fits(&sample, self.me, spec) {
            return Err(Refusal::Value {
                name: name.to_owned(),
                value: shown(&sample),
                known: describe(spec),
            });
        }
        self.check_room(key)?;
        Ok(KeyChange {
            key,
            name: name.to_owned(),
            operation: Operation::Set(program.clone(), sample, *spec),
        })
    }

    /// Validates the withdrawal of a connection's value. Errors: [`Refusal`].
    pub fn unset(&self, conn: u64, name: &str) -> Result<KeyChange, Refusal> {
        let key = self.key_of(name)?;
        let holder = self.keys.get(&key).and_then(DefinedKey::holder);
        if holder.is_none_or(|holder| holder.conn != conn) {
            return Err(Refusal::NoValue(name.to_owned()));
        }
        Ok(KeyChange {
            key,
            name: name.to_owned(),
            operation: Operation::Unset,
        })
    }

    /// Records a change that dicast has applied.
    pub fn apply(&mut self, change: KeyChange) {
        let entry = self.keys.entry(change.key).or_insert_with(|| DefinedKey {
            name: change.name,
            defined: None,
            holder: None,
        });
        match change.operation {
            Operation::Define(spec) => entry.defined = Some(spec),
            Operation::Set(program, _, spec) => entry.holder = Some((program, spec)),
            Operation::Unset => entry.holder = None,
        }
        self.forget_unused();
        assert!(self.keys.len() <= self.keys_max, "changes are checked");
    }

    /// Withdraws the values of a closed connection. Returns the keys that dicast must unset.
    pub fn end(&mut self, conn: u64) -> Vec<KeyId> {
        let mut ended = Vec::new();
        for (key, entry) in &mut self.keys {
            if entry.holder().is_some_and(|it| it.conn == conn) {
                entry.holder = None;
                ended.push(*key);
            }
        }
        self.forget_unused();
        ended
    }

    /// Drops expired definitions, and withdraws the values of keys whose function or range changed.
    /// Returns the keys that dicast must unset, with their names.
    ///
    /// A definition changes when another node redefines its key or wins a concurrent definition.
    /// The value of an expired key is kept, because the definition may return.
    pub fn reconcile(&mut self, dicast: &Dicast) -> Vec<(KeyId, String)> {
        let mut withdrawn = Vec::new();
        for (key, entry) in &mut self.keys {
            match (dicast.spec(*key), &mut entry.holder) {
                (None, None) => entry.defined = None,
                (None, Some(_)) | (Some(_), None) => {}
                (Some(known), Some((_, of))) => {
                    if (known.function, known.range) == (of.function, of.range) {
                        *of = *known;
                    } else {
                        entry.holder = None;
                        withdrawn.push((*key, entry.name.clone()));
                    }
                }
            }
        }
        self.forget_unused();
        withdrawn
    }

    /// Forgets our own definition if it differs from the one in force.
    fn yield_to(&mut self, key: KeyId, spec: KeySpec) {
        if let Some(entry) = self.keys.get_mut(&key)
            && entry.defined != Some(spec)
        {
            entry.defined = None;
            self.forget_unused();
        }
    }

    fn forget_unused(&mut self) {
        let used = |entry: &DefinedKey| entry.defined.is_some() || entry.holder.is_some();
        self.keys.retain(|_, entry| used(entry));
    }

    fn check_room(&self, key: KeyId) -> Result<(), Refusal> {
        let room = self.keys.len() < self.keys_max || self.keys.contains_key(&key);
        room.then_some(()).ok_or(Refusal::Full(self.keys_max))
    }
}

#[cfg(test)]
mod tests;
