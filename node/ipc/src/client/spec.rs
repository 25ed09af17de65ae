//! The few properties of a spec on which the client's behaviour depends.

use super::{CallError, Client};
use crate::message::{AppShow, Value};

pub(super) async fn read(client: &Client, app: &str) -> Result<Value, CallError> {
    let app = app.to_owned();
    Ok(client.call(&AppShow { app }).await?.spec)
}

pub(super) fn is_retired(spec: &Value) -> bool {
    matches!(field(spec, "retired"), Some(Value::Bool(true)))
}

pub(super) fn is_complete(spec: &Value) -> bool {
    let is_certain = match field(spec, "sla").and_then(|sla| field(sla, "reliability")) {
        Some(Value::Float(reliability)) => *reliability >= 1.0,
        Some(Value::Integer(reliability)) => *reliability >= 1,
        _ => false,
    };
    is_certain && !is_kind(spec, "service")
}

pub(super) fn has_many_senders(spec: &Value) -> bool {
    let is_group = is_kind(spec, "multi-sender") || is_kind(spec, "service");
    is_group && (!is_complete(spec) || field(spec, "delivery").is_some())
}

fn is_kind(spec: &Value, kind: &str) -> bool {
    matches!(field(spec, "kind"), Some(Value::Text(text)) if text == kind)
}

fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    let Value::Map(entries) = map else {
        return None;
    };
    let is_named = |key: &Value| matches!(key, Value::Text(key) if key == name);
    let entry = entries.iter().find(|(key, _)| is_named(key));
    entry.map(|(_, value)| value)
}
