//! `dicast.*`: cluster membership and aggregates with error bounds.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use crate::body::{bodies, maybe_num, num, num_pair};

/// Highest level of a cluster.
const LEVELS_MAX: u8 = 6;
/// Maximum length of a key name, bytes.
const NAME_MAX: usize = 64;
/// Maximum length of a function name, bytes.
const FUNCTION_MAX: usize = 32;

/// `dicast.show`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DicastShow {}

/// `dicast.view`: queries one key over one part of the tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DicastView {
    /// The key. Defaults to the node count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyName>,
    /// The scope. Defaults to the whole tree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
    /// Cluster level, 1 to 6. Only valid with the scope `above`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u8>,
    /// Whether to include the values of individual neighbours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parts: Option<bool>,
}

/// `dicast.define`: defines a program key for the whole network.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DicastDefine {
    /// Its name.
    pub name: String,
    /// The aggregation function, such as `sum`, `mean` or `top 3`.
    pub function: String,
    /// Minimum and maximum value per node.
    #[serde(with = "num_pair")]
    pub range: (f64, f64),
    /// Error tolerance of the network-wide aggregate. Defaults to 0.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub eps: Option<f64>,
    /// Whether changes are sent at once instead of with the next heartbeat.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eager: Option<bool>,
    /// Whether values within a node's own cluster are exact. Defaults to true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exact: Option<bool>,
    /// Whether `eps` bounds three standard deviations of independent errors instead of the worst
    /// case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statistical: Option<bool>,
    /// Time after which even a change within `eps` is sent, ms. Defaults to 60,000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
}

/// Result of `dicast.define`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Defined {
    /// The key's number, derived from its name.
    pub key: u16,
    /// Its name.
    pub name: String,
    /// Whether the definition is new or changed.
    pub new: bool,
}

/// `dicast.set`: sets this node's value of a program key until the connection closes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DicastSet {
    /// The key's name.
    pub key: String,
    /// The value.
    #[serde(with = "num")]
    pub value: f64,
    /// Weight in a weighted mean, 0 to 1. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub weight: Option<f64>,
}

/// `dicast.unset`: withdraws the value that this connection set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DicastUnset {
    /// The key's name.
    pub key: String,
}

/// A key by its number or its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum KeyName {
    /// Its number.
    Number(u16),
    /// Its name.
    Name(String),
}

/// A part of the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// The queried node.
    Own,
    /// Its cluster of level 1.
    Cluster,
    /// Its ancestor cluster at a given level.
    Above,
    /// The whole tree.
    Root,
}

/// An aggregate with error bounds. The true value lies in `lo..=hi` for `count` nodes, each sampled
/// within the last `age_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// The value in the key's unit: the last entry of a list, or the median of a distribution.
    #[serde(with = "num")]
    pub v: f64,
    /// Lower bound.
    #[serde(with = "num")]
    pub lo: f64,
    /// Upper bound.
    #[serde(with = "num")]
    pub hi: f64,
    /// Whether the bounds are guaranteed. The bounds of a distinct count are probabilistic.
    pub hard: bool,
    /// Number of nodes covered.
    pub count: u64,
    /// Maximum number of known nodes that are not covered.
    pub missing: u64,
    /// Maximum number of nodes counted twice. The bounds hold either way.
    pub double: u64,
    /// Maximum age of the inputs, ms.
    pub age_ms: u64,
}

/// Result of `dicast.view`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct View {
    /// The key's number.
    pub key: u16,
    /// Its name, if known to this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The scope of the query.
    pub scope: Scope,
    /// The level, for the scope `above`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<u8>,
    /// The value and its bounds.
    pub answer: Answer,
    /// For a list, the largest values and their nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub top: Option<Vec<TopLine>>,
    /// For a distribution, selected quantiles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quantiles: Option<Vec<QuantileLine>>,
    /// The neighbours with known values, nearest level first, if requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parts: Option<Vec<PartLine>>,
}

/// The value of one neighbour: a member of the node's cluster, or a sibling of one of its clusters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartLine {
    /// 0 for a member, else the level of the cluster, to 5.
    pub level: u8,
    /// Its member index in the common cluster.
    pub seat: u64,
    /// The peer id, if it is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Its value and bounds.
    pub answer: Answer,
}

/// An entry in a list of largest values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TopLine {
    /// The first eight bytes of the node's id, in hexadecimal digits.
    pub node: String,
    /// Its value.
    #[serde(with = "num")]
    pub v: f64,
}

/// A quantile with its bounds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct QuantileLine {
    /// Fraction of nodes at or below the value, 0 to 1.
    #[serde(with = "num")]
    pub share: f64,
    /// The value.
    #[serde(with = "num")]
    pub v: f64,
    /// Lower bound.
    #[serde(with = "num")]
    pub lo: f64,
    /// Upper bound.
    #[serde(with = "num")]
    pub hi: f64,
}

/// Result of `dicast.show`: the tree as the node knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tree {
    /// The node's level-1 cluster. Absent until it has joined one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterLine>,
    /// The members of that cluster.
    pub members: Vec<SeatLine>,
    /// The clusters above, from the nearest to the root.
    pub path: Vec<ClusterLine>,
    /// The clusters for which this node is the agent.
    pub posts: Vec<ClusterLine>,
    /// The aggregated keys.
    pub keys: Vec<KeyLine>,
}

/// A cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLine {
    /// Its id, as 16 hexadecimal digits.
    pub id: String,
    /// Incremented when the agent changes.
    pub epoch: u32,
    /// Its level, starting at 1.
    pub level: u8,
    /// Peer id of its agent.
    pub agent: String,
    /// Peer ids of the deputies in succession order. Ancestor clusters list at most three.
    pub deputies: Vec<String>,
    /// Number of members, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seats: Option<u64>,
}

/// A member of the node's own cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeatLine {
    /// Its index.
    pub slot: u8,
    /// Peer id.
    pub peer: String,
    /// `agent`, `deputy` or `member`.
    pub role: String,
    /// Whether it is dialable and therefore eligible as an agent.
    pub fit: bool,
    /// Its site label as 32 hexadecimal digits, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
}

/// A key and its current values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyLine {
    /// Its number.
    pub key: u16,
    /// Its name, if known to this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Such as `sum` or `mean`.
    pub function: String,
    /// This node's value.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub own: Option<f64>,
    /// The aggregate of its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Answer>,
    /// The aggregate of the whole tree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root: Option<Answer>,
}

bodies!(
    DicastShow,
    DicastView => view,
    DicastDefine => define,
    DicastSet => set,
    DicastUnset => unset,
    Defined,
    View => viewed,
    Tree,
);

fn name(name: &str) -> Result<(), Malformed> {
    match name.len() {
        0 => Err(Malformed::Invalid("a key's name of no bytes")),
        1..=NAME_MAX => Ok(()),
        _ => Err(Malformed::Invalid("a key's name of more than 64 bytes")),
    }
}

fn define(params: &DicastDefine) -> Result<(), Malformed> {
    name(&params.name)?;
    if params.function.len() > FUNCTION_MAX {
        return Err(Malformed::Invalid("a function of more than 32 bytes"));
    }
    if params.eps.is_some_and(|eps| eps < 0.0) {
        return Err(Malformed::Invalid("eps is 0 or more"));
    }
    Ok(())
}

fn set(params: &DicastSet) -> Result<(), Malformed> {
    name(&params.key)?;
    let weight = params.weight.unwrap_or(1.0);
    let within = (0.0..=1.0).contains(&weight);
    within
        .then_some(())
        .ok_or(Malformed::Invalid("a weight is 0 to 1"))
}

fn unset(params: &DicastUnset) -> Result<(), Malformed> {
    name(&params.key)
}

fn view(params: &DicastView) -> Result<(), Malformed> {
    if let Some(KeyName::Name(text)) = &params.key {
        name(text)?;
    }
    match (params.scope, params.level) {
        (Some(Scope::Above), Some(1..=LEVELS_MAX)) => Ok(()),
        (Some(Scope::Above), _) => Err(Malformed::Invalid("scope above needs a level, 1 to 6")),
        (_, Some(_)) => Err(Malformed::Invalid("a level goes with scope above only")),
        (_, None) => Ok(()),
    }
}

fn viewed(view: &View) -> Result<(), Malformed> {
    for part in view.parts.iter().flatten() {
        if part.level >= LEVELS_MAX {
            return Err(Malformed::Invalid("a part's level is 0 to 5"));
        }
        if part.level > 0 && part.peer.is_some() {
            return Err(Malformed::Invalid("only a part of level 0 is one peer"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        body::{Body, Raw},
        json,
    };

    fn raw(value: &Value) -> Raw {
        json::to_raw(value).unwrap()
    }

    fn read<T: Body>(value: &Value) -> Result<T, Malformed> {
        raw(value).get()
    }

    #[test]
    fn definition_accepts_integers_and_enforces_limits() {
        let with = |key: &str, value: Value| {
            let mut params = json!({"name": "a.b", "function": "sum", "range": [0, 1.5]});
            params[key] = value;
            read::<DicastDefine>(&params)
        };
        let read = with("eps", json!(1)).unwrap();
        assert_eq!((read.range, read.eps), ((0.0, 1.5), Some(1.0)));
        for (key, value) in [
            ("name", json!("")),
            ("name", json!("a".repeat(65))),
            ("function", json!("a".repeat(33))),
            ("eps", json!(-0.5)),
            ("eps", json!("1")),
            ("range", json!([0])),
            ("range", json!([0, 1, 2])),
            ("range", json!(["0", 1])),
            ("exact", json!(1)),
            ("age_ms", json!(-1)),
        ] {
            assert!(with(key, value.clone()).is_err(), "{key}: {value}");
        }
    }

    #[test]
    fn set_requires_number_and_valid_weight() {
        let of = |value: Value| read::<DicastSet>(&value);
        let plain = of(json!({"key": "a", "value": 7})).unwrap();
        assert_eq!(
            (plain.value.to_bits(), plain.weight),
            (7_f64.to_bits(), None)
        );
        let weighted = of(json!({"key": "a", "value": -0.5, "weight": 1}));
        assert_eq!(weighted.unwrap().weight, Some(1.0));
        for refused in [
            json!({"key": "a"}),
            json!({"key": "", "value": 1}),
            json!({"key": 40, "value": 1}),
            json!({"key": "a", "value": "1"}),
            json!({"key": "a", "value": 1, "weight": 1.5}),
            json!({"key": "a", "value": 1, "weight": -1}),
        ] {
            assert!(of(refused.clone()).is_err(), "{refused}");
        }
        assert!(read::<DicastUnset>(&json!({"key": "a".repeat(65)})).is_err());
    }

    #[test]
    fn validates_part_level_and_peer() {
        let answer = json!({"v": 1, "lo": 1, "hi": 1, "hard": true, "count": 1, "missing": 0,
            "double": 0, "age_ms": 5});
        let view = |part: Value| {
            let parts = json!([part]);
            read::<View>(&json!({"key": 0, "scope": "root", "answer": answer, "parts": parts}))
        };
        let valid = view(json!({"level": 0, "seat": 63, "peer": "x", "answer": answer}));
        assert_eq!(valid.unwrap().parts.unwrap()[0].seat, 63);
        assert!(view(json!({"level": 5, "seat": 0, "answer": answer})).is_ok());
        assert!(view(json!({"level": 6, "seat": 0, "answer": answer})).is_err());
        assert!(view(json!({"level": 1, "seat": 0, "peer": "x", "answer": answer})).is_err());
        assert!(view(json!({"level": 0, "seat": 0})).is_err());
    }
}
