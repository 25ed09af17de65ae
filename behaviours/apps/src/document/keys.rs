//! Detection of unknown keys in a spec's TOML.
//!
//! A misspelt `deadline_ms` would otherwise silently select the default. The error suggests the
//! closest known key.

use toml::{Table, Value};

use crate::error::SpecError;

const TOP: &[&str] = &[
    "name",
    "kind",
    "version",
    "retired",
    "components",
    "regions",
    "sla",
    "grant",
    "delivery",
    "access",
];
const DELIVERY: &[&str] = &[
    "behind",
    "patience_ms",
    "stall_ms",
    "keep_kib",
    "keep_s",
    "sender_copies",
    "signed",
];
const ACCESS: &[&str] = &["send", "serve", "receive", "connect", "serial", "revoked"];
const COMPONENT: &[&str] = &["start", "digest"];
const REGION: &[&str] = &["name", "rate"];
const CEILING: &[&str] = &["slots", "price", "budget"];
const SLA: &[&str] = &[
    "curve",
    "points",
    "a",
    "alpha",
    "k",
    "s0",
    "cap",
    "scale",
    "latency_ms",
    "reliability",
    "deadline_ms",
    "floor",
    "ceiling",
    "tier",
    "consistency",
    "knob",
    "drain_ms",
];

/// Rejects the first unknown key. Serde checks the types later.
pub(super) fn check(table: &Table) -> Result<(), SpecError> {
    check_table("", table, TOP)?;
    for (key, known) in [("components", COMPONENT), ("regions", REGION)] {
        let entries = table.get(key).and_then(Value::as_array);
        for entry in entries.into_iter().flatten().filter_map(Value::as_table) {
            check_table(&format!("{key}."), entry, known)?;
        }
    }
    for (key, known) in [("delivery", DELIVERY), ("access", ACCESS)] {
        if let Some(entry) = table.get(key).and_then(Value::as_table) {
            check_table(&format!("{key}."), entry, known)?;
        }
    }
    if let Some(sla) = table.get("sla").and_then(Value::as_table) {
        check_table("sla.", sla, SLA)?;
        if let Some(ceiling) = sla.get("ceiling").and_then(Value::as_table) {
            check_table("sla.ceiling.", ceiling, CEILING)?;
        }
    }
    Ok(())
}

fn check_table(prefix: &str, table: &Table, known: &[&str]) -> Result<(), SpecError> {
    let Some(key) = table.keys().find(|key| !known.contains(&key.as_str())) else {
        return Ok(());
    };
    // A line that is appended to a file lands in its last table.
    if TOP.contains(&key.as_str()) {
        let problem = "belongs at the top of the file, above the first table such as [sla]";
        return Err(SpecError::field(key, problem));
    }
    for (home, keys) in [("sla", SLA), ("delivery", DELIVERY), ("access", ACCESS)] {
        if keys.contains(&key.as_str()) {
            return Err(SpecError::field(
                key,
                format!("belongs below the line [{home}]"),
            ));
        }
    }
    let nearest = known
        .iter()
        .min_by_key(|name| strsim::levenshtein(key, name))
        .expect("every table has known keys");
    Err(SpecError::UnknownKey {
        key: format!("{prefix}{key}"),
        nearest: format!("{prefix}{nearest}"),
    })
}
