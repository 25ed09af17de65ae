//! Reads the spellings that the node accepts beside those that clients write.
//!
//! People type calls into `opus-node call`, where bytes are awkward. Whatever could have two
//! meanings is refused.

use bytes::Bytes;
use cbor4ii::core::Value;
use serde::{Deserialize, Deserializer, de::Error as _};

use super::StateOp;

const VERBS: [&str; 4] = ["set", "delete", "delete_prefix", "add"];

/// The names of an operation's value. All but the first are for `add` only.
const VALUE_NAMES: [&str; 4] = ["value", "delta", "by", "amount"];

const FORMS: &str = "an operation is {op: \"set\", key, value}, {op: \"delete\", key}, \
                     {op: \"delete_prefix\", key} or {op: \"add\", key, value}";

impl<'de> Deserialize<'de> for StateOp {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let parts = parts(Value::deserialize(from)?).ok_or_else(|| D::Error::custom(FORMS))?;
        operation(parts).map_err(D::Error::custom)
    }
}

/// Reads optional bytes, for which text means its UTF-8.
pub(super) fn bytes_or_text<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Bytes>, D::Error> {
    let value = Option::<Value>::deserialize(from)?;
    value.map(bytes).transpose().map_err(D::Error::custom)
}

/// An operation in any spelling, before its types are checked.
struct Parts {
    verb: String,
    key: Value,
    value: Option<Value>,
}

fn operation(Parts { verb, key, value }: Parts) -> Result<StateOp, &'static str> {
    let Value::Text(key) = key else {
        return Err("a key is text");
    };

    match (verb.as_str(), value) {
        ("set", Some(value)) => bytes(value).map(|value| StateOp::Set { key, value }),
        ("delete", None) => Ok(StateOp::Delete { key }),
        ("delete_prefix", None) => Ok(StateOp::DeletePrefix { key }),
        ("add", Some(value)) => amount(&value).map(|value| StateOp::Add { key, value }),
        _ => Err(FORMS),
    }
}

fn bytes(value: Value) -> Result<Bytes, &'static str> {
    if let Value::Bytes(bytes) = value {
        Ok(bytes.into())
    } else if let Value::Text(text) = value {
        Ok(text.into())
    } else {
        Err("a value or a permit is bytes or text")
    }
}

fn amount(value: &Value) -> Result<i64, &'static str> {
    if let Value::Integer(value) = value
        && let Ok(value) = i64::try_from(*value)
    {
        return Ok(value);
    }
    Err("add takes a signed integer of 64 bits")
}

fn parts(op: Value) -> Option<Parts> {
    if let Value::Map(entries) = op {
        return Fields(entries).parts();
    }

    // ["set", key, value]
    let Value::Array(items) = op else {
        return None;
    };
    let mut items = items.into_iter();
    let Value::Text(verb) = items.next()? else {
        return None;
    };
    positional(verb, items)
}

fn positional(verb: String, mut items: impl Iterator<Item = Value>) -> Option<Parts> {
    let (key, value) = (items.next()?, items.next());
    items.next().is_none().then_some(Parts { verb, key, value })
}

/// The entries of a map that have not been read.
struct Fields(Vec<(Value, Value)>);

impl Fields {
    fn parts(mut self) -> Option<Parts> {
        // {op: "set", key, value}
        if let Some(verb) = self.take("op") {
            let Value::Text(verb) = verb else {
                return None;
            };
            let key = self.take("key")?;
            return self.with_value(verb, key);
        }

        let mut verbs = VERBS
            .iter()
            .filter_map(|verb| Some((*verb, self.take(verb)?)));
        let (Some((verb, operand)), None) = (verbs.next(), verbs.next()) else {
            return None;
        };
        let verb = verb.to_owned();

        if let Some(key) = self.take("key") {
            // {key, set: value} or {key, delete: true}
            let is_flag = verb == "delete" && operand == Value::Bool(true);
            let value = (!is_flag).then_some(operand);
            Some(Parts { verb, key, value })
        } else if let Value::Array(items) = operand {
            // {set: [key, value]}
            positional(verb, items.into_iter())
        } else if let Value::Map(entries) = operand {
            // {set: {key, value}}
            let mut inner = Self(entries);
            let key = inner.take("key")?;
            inner.with_value(verb, key)
        } else {
            // {set: key, value}
            self.with_value(verb, operand)
        }
    }

    fn with_value(mut self, verb: String, key: Value) -> Option<Parts> {
        let names = if verb == "add" {
            &VALUE_NAMES[..]
        } else {
            &VALUE_NAMES[..1]
        };
        let mut values = names.iter().filter_map(|name| self.take(name));

        let value = values.next();
        values
            .next()
            .is_none()
            .then_some(Parts { verb, key, value })
    }

    /// Removes a field. Null means absent.
    fn take(&mut self, name: &str) -> Option<Value> {
        let is_named = |(key, _): &(Value, Value)| matches!(key, Value::Text(key) if key == name);
        let index = self.0.iter().position(is_named)?;

        Some(self.0.swap_remove(index).1).filter(|value| *value != Value::Null)
    }
}
