//! Other spellings in a spec's TOML that have only one possible meaning.
//!
//! [`normalize`] rewrites them before the spec is validated: `"MULTICAST"`, `"multi_sender"`,
//! `"120"`, `120.0`, `"2 s"`, `"0,99"`, `"99 %"`, `"yes"`, `Latency-MS`, and arrays of names.
//! It leaves all other values as they are, so that errors quote what the owner wrote. Signed specs
//! have only one spelling.

use toml::{Table, Value};

use crate::pasted::{TokenGaps, join_words};

/// Values of `kind` and `curve` that contain a hyphen.
const HYPHENATED: [&str; 3] = ["multi-sender", "alpha-fair", "sat-exp"];
/// Units of time in milliseconds, and of size in bytes. "kB" and "MB" have two common meanings.
const TIME_UNITS: &[(&str, f64)] = &[("ms", 1.0), ("s", 1e3), ("min", 6e4), ("h", 3.6e6)];
const SIZE_UNITS: &[(&str, f64)] = &[
    ("kib", 1_024.0),
    ("mib", 1_048_576.0),
    ("gib", 1_073_741_824.0),
];
/// 2^53, the largest magnitude up to which `f64` represents every integer exactly.
const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;

/// Returns `table` with the usual spelling of each key and value.
pub(super) fn normalize(table: &Table) -> Table {
    let mut normal = Table::new();
    for (written, value) in table {
        let key = written.to_ascii_lowercase().replace('-', "_");
        // A second spelling of the same key stays, and is then reported as unknown.
        let is_taken = table.contains_key(&key) || normal.contains_key(&key);
        let key = if is_taken { written.clone() } else { key };
        let value = normalize_value(&key, value);
        normal.insert(key, value);
    }
    normal
}

fn normalize_value(key: &str, value: &Value) -> Value {
    if let Value::Table(table) = value {
        return Value::Table(normalize(table));
    }
    if let Value::Array(items) = value {
        let words: Option<Vec<_>> = items.iter().map(Value::as_str).collect();
        if let ("send" | "serve" | "receive" | "connect", Some(words)) = (key, words) {
            return Value::String(words.join(","));
        }
        return Value::Array(items.iter().map(|it| normalize_value(key, it)).collect());
    }
    let normal = match key {
        "kind" | "start" | "digest" | "curve" | "consistency" | "behind" => {
            value.as_str().map(|text| Value::String(keyword(text)))
        }
        "grant" => value
            .as_str()
            .map(|text| join_words(text, TokenGaps::Any).0.into()),
        "retired" | "signed" => boolean(value).map(Value::Boolean),
        "version" | "serial" | "floor" | "slots" | "tier" | "sender_copies" => {
            whole(value, &[], 1.0)
        }
        "latency_ms" | "deadline_ms" | "drain_ms" | "patience_ms" | "stall_ms" => {
            whole(value, TIME_UNITS, 1.0)
        }
        "keep_s" => whole(value, TIME_UNITS, 1e3),
        "keep_kib" => whole(value, SIZE_UNITS, 1_024.0),
        "reliability" => value.as_str().and_then(fraction).map(Value::Float),
        "rate" | "points" | "a" | "alpha" | "k" | "s0" | "cap" | "scale" | "price" | "budget"
        | "knob" => value.as_str().and_then(number).map(Value::Float),
        _ => None,
    };
    normal.unwrap_or_else(|| value.clone())
}

fn keyword(text: &str) -> String {
    let word = text.trim().to_ascii_lowercase();
    let letters = |text: &str| text.replace(['-', '_', ' '], "");
    let known = HYPHENATED.iter().find(|it| letters(it) == letters(&word));
    known.map_or_else(|| word.replace(": ", ":"), |&known| known.to_owned())
}

fn boolean(value: &Value) -> Option<bool> {
    let digits = || value.as_integer().map(|number| number.to_string());
    let text = value.as_str().map(keyword).or_else(digits)?;
    match text.as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Reads a whole number. Text may end in one of `units`, and `own_unit` is the size of the key's.
fn whole(value: &Value, units: &[(&str, f64)], own_unit: f64) -> Option<Value> {
    let amount = if let Some(text) = value.as_str() {
        let text = text.trim().to_ascii_lowercase();
        if let Ok(exact) = text.parse() {
            return Some(Value::Integer(exact));
        }
        let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
        let unit = match text.strip_prefix(digits)? {
            "" => own_unit,
            name => units.iter().find(|(known, _)| *known == name)?.1,
        };
        // "1.000" is a thousand in many countries.
        if digits == text && groups_thousands(digits, '.') {
            return None;
        }
        number(digits)? * unit / own_unit
    } else {
        value.as_float()?
    };
    // The margin covers the rounding in "1.1 s".
    let is_whole = (amount - amount.round()).abs() < 1e-6 && amount.abs() <= WHOLE_MAX;
    #[expect(clippy::cast_possible_truncation, reason = "whole and within 2^53")]
    is_whole.then(|| Value::Integer(amount.round() as i64))
}

/// Reads a number or a percentage.
fn fraction(text: &str) -> Option<f64> {
    match text.trim().strip_suffix('%') {
        // Shifting the decimal point gives exactly 0.999 for 99.9, and a division does not.
        Some(percent) => number(&format!("{}e-2", percent.trim().replace(',', "."))),
        None => number(text),
    }
}

/// Reads a finite number with a decimal point or comma.
fn number(text: &str) -> Option<f64> {
    let text = text.trim();
    if groups_thousands(text, ',') {
        return None;
    }
    let number: f64 = text.replace(',', ".").replace('_', "").parse().ok()?;
    number.is_finite().then_some(number)
}

/// Returns whether `separator` could separate thousands in `text`, as in "1,500".
fn groups_thousands(text: &str, separator: char) -> bool {
    let parts = text.split_once(separator);
    parts.is_some_and(|(before, after)| after.len() == 3 && !matches!(before, "" | "0"))
}
