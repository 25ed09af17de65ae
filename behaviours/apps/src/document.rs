//! The serialized form of a spec. The TOML tables and the signed CBOR maps have the same keys.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use opus_core::{
    Limits,
    codec::{self, Malformed},
};
use opus_model::{
    availability::Consistency,
    utility::{Curve, Shape},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use self::tables::{AccessTable, DeliveryTable};
use crate::{
    content::Content,
    error::{SpecError, narrow},
    grant::SignedGrant,
    pasted,
    spec::{AppKind, Component, DEADLINE_MS_DEFAULT, LATENCY_MS_DEFAULT, Region, Sla, Spec},
};

mod keys;
mod spelling;
mod tables;

/// Maximum size of an encoded spec, in bytes. A spec must fit into one message between sites.
pub const SPEC_BYTES_MAX: usize = 8 << 10;
/// Bounds on an encoded spec.
const LIMITS: Limits = Limits {
    bytes: SPEC_BYTES_MAX,
    depth: 8,
    items: 1_024,
    text_keys: true,
};

/// A spec as its owner wrote it, in which audiences may still have the names of machines.
#[derive(Debug)]
pub struct SpecFile(Document);

impl SpecFile {
    /// Errors: as for [`Spec::from_toml`], but only those of the syntax, the keys and the types.
    pub fn parse(text: &str) -> Result<Self, SpecError> {
        let written: toml::Table = text.parse().map_err(|error| syntax_error(text, &error))?;
        let table = spelling::normalize(&written);
        keys::check(&table)?;

        // Only errors from the text itself show the line.
        let document: Result<Document, toml::de::Error> = if table == written {
            toml::from_str(text)
        } else {
            table.try_into()
        };
        let document = document.map_err(|error| SpecError::Toml(error.to_string()))?;
        Ok(Self(document))
    }

    /// Returns the text of each audience, so that the caller can replace names by peer ids.
    pub fn audiences_mut(&mut self) -> impl Iterator<Item = &mut String> {
        self.0.access.iter_mut().flat_map(AccessTable::texts_mut)
    }

    /// Returns whether the owner has chosen for or against signed frames.
    pub fn sets_signed(&self) -> bool {
        let delivery = self.0.delivery.as_ref();
        delivery.is_some_and(|table| table.signed.is_some())
    }

    /// Validates the values.
    pub fn into_spec(mut self) -> Result<Spec, SpecError> {
        if let Some(access) = &mut self.0.access {
            access.add_default_serve();
        }
        self.0.try_into()
    }
}

impl Spec {
    /// Parses the TOML form. Accepts other spellings that have only one possible meaning.
    ///
    /// Errors: [`SpecError`], which names the field, and suggests a replacement for an unknown key.
    pub fn from_toml(text: &str) -> Result<Self, SpecError> {
        SpecFile::parse(text)?.into_spec()
    }

    /// Decodes the CBOR map that a signature covers. Unknown keys are ignored.
    ///
    /// Errors: [`SpecError`].
    pub fn from_cbor(bytes: &[u8]) -> Result<Self, SpecError> {
        let document: Document = codec::decode(bytes, LIMITS)?;
        document.try_into()
    }

    /// Encodes the spec as a CBOR map with the keys and order of the TOML form.
    ///
    /// Defaults are written out, lengths are definite, and whole numbers are encoded as integers.
    ///
    /// Errors: [`SpecError`] when a value is out of range, NaN included.
    pub fn to_cbor(&self) -> Result<Vec<u8>, SpecError> {
        self.check()?;
        let bytes = codec::encode(&Document::from(self.clone()));
        if bytes.len() > SPEC_BYTES_MAX {
            return Err(SpecError::Malformed(Malformed::TooLarge {
                bytes: bytes.len(),
                limit: SPEC_BYTES_MAX,
            }));
        }
        Ok(bytes)
    }
}

/// The parser shows the line, in which a pasted character looks right or cannot be seen.
fn syntax_error(text: &str, error: &toml::de::Error) -> SpecError {
    let start = error.span().map_or(0, |span| span.start);
    let index = text
        .bytes()
        .take(start)
        .filter(|&byte| byte == b'\n')
        .count();
    let line = text.trim_start_matches('\u{feff}').lines().nth(index);

    let remedy = line.and_then(pasted::remedy).unwrap_or_default();
    SpecError::Toml(format!("{error}{remedy}"))
}

impl Serialize for Spec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Document::from(self.clone()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Spec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Document::deserialize(deserializer)?
            .try_into()
            .map_err(de::Error::custom)
    }
}

/// An unvalidated spec. Omitted keys are `None`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Document {
    name: Option<String>,
    kind: Option<String>,
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retired: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    components: Option<Vec<ComponentRow>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    regions: Option<Vec<RegionRow>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sla: Option<SlaTable>,
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delivery: Option<DeliveryTable>,
    #[serde(skip_serializing_if = "Option::is_none")]
    access: Option<AccessTable>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<Box<Content>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<Box<crate::StateTable>>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    ports: BTreeSet<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ComponentRow {
    start: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct RegionRow {
    name: String,
    rate: Num,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct CeilingTable {
    #[serde(skip_serializing_if = "Option::is_none")]
    slots: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    price: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    budget: Option<Num>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct SlaTable {
    #[serde(skip_serializing_if = "Option::is_none")]
    curve: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    points: Option<Vec<(Num, Num)>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    a: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    alpha: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    k: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    s0: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cap: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scale: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    latency_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reliability: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deadline_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    floor: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ceiling: Option<CeilingTable>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tier: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    consistency: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    knob: Option<Num>,
    #[serde(skip_serializing_if = "Option::is_none")]
    drain_ms: Option<u64>,
}

impl TryFrom<Document> for Spec {
    type Error = SpecError;

    fn try_from(document: Document) -> Result<Self, SpecError> {
        let missing = |field| SpecError::field(field, "is missing");
        let kind = document.kind.ok_or_else(|| missing("kind"))?;
        let components = match document.components {
            None => vec![Component::Relay],
            Some(rows) => rows.iter().map(parse_component).collect::<Result<_, _>>()?,
        };
        let regions = document.regions.unwrap_or_default().into_iter();
        let mut spec = Self {
            name: document.name.ok_or_else(|| missing("name"))?,
            kind: parse_kind(&kind)?,
            version: document.version.ok_or_else(|| missing("version"))?,
            retired: document.retired.unwrap_or_default(),
            components,
            regions: regions
                .map(|row| Region {
                    name: row.name,
                    rate: row.rate.0,
                })
                .collect(),
            sla: parse_sla(document.sla.unwrap_or_default())?,
            grant: document
                .grant
                .as_deref()
                .map(SignedGrant::parse)
                .transpose()?,
            delivery: None,
            content: document.content,
            state: document.state,
            ports: document.ports,
            revoked: document
                .access
                .as_ref()
                .map_or_default(AccessTable::revoked),
            access: document.access.map(|it| it.parse()).transpose()?,
        };
        if let Some(table) = document.delivery {
            spec.delivery = Some(table.parse(spec.class())?);
        }
        spec.check()?;
        Ok(spec)
    }
}

impl From<Spec> for Document {
    fn from(spec: Spec) -> Self {
        let regions: Vec<RegionRow> = spec
            .regions
            .into_iter()
            .map(|region| RegionRow {
                name: region.name,
                rate: Num(region.rate),
            })
            .collect();
        Self {
            name: Some(spec.name),
            kind: Some(spec.kind.name().to_owned()),
            version: Some(spec.version),
            retired: spec.retired.then_some(true),
            components: Some(spec.components.iter().map(write_component).collect()),
            regions: (!regions.is_empty()).then_some(regions),
            sla: Some(write_sla(spec.sla)),
            grant: spec.grant.as_ref().map(SignedGrant::text),
            delivery: spec.delivery.map(DeliveryTable::from),
            access: (spec.access).map(|access| AccessTable::new(&access, spec.revoked)),
            content: spec.content,
            state: spec.state,
            ports: spec.ports,
        }
    }
}

fn parse_kind(text: &str) -> Result<AppKind, SpecError> {
    let problem = "must be multicast, multi-sender, unicast or service";
    AppKind::ALL
        .into_iter()
        .find(|kind| kind.name() == text)
        .ok_or_else(|| SpecError::field("kind", problem))
}

fn parse_component(row: &ComponentRow) -> Result<Component, SpecError> {
    let digest = || {
        let text = row.digest.as_deref().unwrap_or_default();
        HEXLOWER
            .decode(text.as_bytes())
            .ok()
            .and_then(|bytes| <[u8; 32]>::try_from(bytes).ok())
            .ok_or_else(|| {
                let problem = "must be the BLAKE3 digest of the program, 64 digits of 0-9 and a-f";
                SpecError::field("components.digest", problem)
            })
    };
    match row.start.as_str() {
        "relay" if row.digest.is_some() => Err(SpecError::field(
            "components.digest",
            "does not go with relay",
        )),
        "relay" => Ok(Component::Relay),
        "native" => Ok(Component::Native(digest()?)),
        "wasm" => Ok(Component::Wasm(digest()?)),
        _ => Err(SpecError::field(
            "components.start",
            "must be relay, native or wasm",
        )),
    }
}

fn write_component(component: &Component) -> ComponentRow {
    let (start, digest) = match component {
        Component::Relay => ("relay", None),
        Component::Native(digest) => ("native", Some(digest)),
        Component::Wasm(digest) => ("wasm", Some(digest)),
    };
    ComponentRow {
        start: start.to_owned(),
        digest: digest.map(|digest| HEXLOWER.encode(digest)),
    }
}

fn parse_sla(mut table: SlaTable) -> Result<Sla, SpecError> {
    let curve = parse_curve(&mut table)?;
    let ceiling = table.ceiling.unwrap_or_default();
    let latency = narrow("sla.latency_ms", table.latency_ms)?;
    let deadline = narrow("sla.deadline_ms", table.deadline_ms)?;
    let defaults = Sla::default();
    Ok(Sla {
        curve,
        latency_ms: latency
            .unwrap_or_else(|| LATENCY_MS_DEFAULT.min(deadline.unwrap_or(LATENCY_MS_DEFAULT))),
        deadline_ms: deadline.unwrap_or_else(|| DEADLINE_MS_DEFAULT.max(latency.unwrap_or(0))),
        reliability: table.reliability.map_or(defaults.reliability, |num| num.0),
        floor: narrow("sla.floor", table.floor)?.unwrap_or(defaults.floor),
        ceiling_slots: narrow("sla.ceiling.slots", ceiling.slots)?,
        ceiling_price: ceiling.price.map(|num| num.0),
        budget: ceiling.budget.map(|num| num.0),
        tier: table.tier.map_or(Ok(defaults.tier), |tier| {
            u8::try_from(tier).map_err(|_| SpecError::field("sla.tier", "must be from 0 to 3"))
        })?,
        consistency: parse_consistency(table.consistency.as_deref())?,
        knob_milli: table.knob.map(|num| parse_knob(num.0)).transpose()?,
        drain_ms: narrow("sla.drain_ms", table.drain_ms)?.unwrap_or(defaults.drain_ms),
    })
}

fn write_sla(sla: Sla) -> SlaTable {
    let ceiling = CeilingTable {
        slots: sla.ceiling_slots.map(u64::from),
        price: sla.ceiling_price.map(Num),
        budget: sla.budget.map(Num),
    };
    let limited = ceiling.slots.is_some() || ceiling.price.is_some() || ceiling.budget.is_some();
    let mut table = SlaTable {
        latency_ms: Some(u64::from(sla.latency_ms)),
        reliability: Some(Num(sla.reliability)),
        deadline_ms: Some(u64::from(sla.deadline_ms)),
        floor: Some(u64::from(sla.floor)),
        ceiling: limited.then_some(ceiling),
        tier: Some(u64::from(sla.tier)),
        consistency: Some(sla.consistency.to_string()),
        knob: sla.knob_milli.map(|milli| Num(f64::from(milli) / 1_000.0)),
        drain_ms: Some(u64::from(sla.drain_ms)),
        ..SlaTable::default()
    };
    write_curve(&mut table, sla.curve);
    table
}

fn parse_curve(table: &mut SlaTable) -> Result<Curve, SpecError> {
    let missing = |field: &str| SpecError::field(field, "is missing for this curve");
    let name = table.curve.take();
    let shape = match name.as_deref() {
        None if table.points.is_some() => {
            return Err(SpecError::field("sla.points", "need curve = \"pwl\""));
        }
        None | Some("linear") => Shape::Linear,
        Some("pwl") => {
            let points = table.points.take().ok_or_else(|| missing("sla.points"))?;
            Shape::Pwl(points.into_iter().map(|(s, u)| (s.0, u.0)).collect())
        }
        Some("log") => Shape::Log(table.a.take().ok_or_else(|| missing("sla.a"))?.0),
        Some("power") => Shape::Power(table.alpha.take().ok_or_else(|| missing("sla.alpha"))?.0),
        Some("alpha-fair") => Shape::AlphaFair(
            table.alpha.take().ok_or_else(|| missing("sla.alpha"))?.0,
            table.s0.take().ok_or_else(|| missing("sla.s0"))?.0,
        ),
        Some("sat-exp") => Shape::SatExp(table.k.take().ok_or_else(|| missing("sla.k"))?.0),
        Some(_) => {
            let problem = "must be pwl, log, power, alpha-fair, sat-exp or linear";
            return Err(SpecError::field("sla.curve", problem));
        }
    };
    reject_unused_parameters(table)?;
    Ok(Curve {
        scale: table.scale.take().map_or(1.0, |num| num.0),
        cap: table.cap.take().map_or(shape.cap(), |num| num.0),
        shape,
    })
}

/// Rejects parameters that the named curve does not take.
fn reject_unused_parameters(table: &SlaTable) -> Result<(), SpecError> {
    let left = [
        ("sla.points", table.points.is_some()),
        ("sla.a", table.a.is_some()),
        ("sla.alpha", table.alpha.is_some()),
        ("sla.k", table.k.is_some()),
        ("sla.s0", table.s0.is_some()),
    ];
    match left.iter().find(|(_, given)| *given) {
        Some((field, _)) => Err(SpecError::field(*field, "does not belong to this curve")),
        None => Ok(()),
    }
}

fn write_curve(table: &mut SlaTable, curve: Curve) {
    table.curve = Some(curve.shape.name().to_owned());
    table.scale = Some(Num(curve.scale));
    // Only a piecewise linear curve can have an infinite cap, which is also its default.
    table.cap = curve.cap.is_finite().then_some(Num(curve.cap));
    match curve.shape {
        Shape::Pwl(points) => {
            table.points = Some(points.into_iter().map(|(s, u)| (Num(s), Num(u))).collect());
        }
        Shape::Log(a) => table.a = Some(Num(a)),
        Shape::Power(alpha) => table.alpha = Some(Num(alpha)),
        Shape::AlphaFair(alpha, s0) => {
            table.alpha = Some(Num(alpha));
            table.s0 = Some(Num(s0));
        }
        Shape::SatExp(k) => table.k = Some(Num(k)),
        Shape::Linear => {}
    }
}

fn parse_consistency(text: Option<&str>) -> Result<Consistency, SpecError> {
    let parsed = text.map_or(Ok(Consistency::None), str::parse);
    parsed.map_err(|error| SpecError::field("sla.consistency", error.to_string()))
}

fn parse_knob(knob: f64) -> Result<u32, SpecError> {
    if !(1.0..=16.0).contains(&knob) {
        return Err(SpecError::field("sla.knob", "must be from 1 to 16"));
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "checked to lie from 1 to 16"
    )]
    let milli = (knob * 1_000.0).round() as u32;
    Ok(milli)
}

/// A number that may be written as integer or float; whole numbers are encoded as integers.
#[derive(Clone, Copy, Debug)]
struct Num(f64);

/// 2^53, the largest magnitude up to which `f64` represents every integer exactly.
const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;

impl Serialize for Num {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let whole = self.0.trunc().total_cmp(&self.0).is_eq() && self.0.abs() <= WHOLE_MAX;
        if !whole || (self.0.is_sign_negative() && self.0.abs().total_cmp(&0.0).is_eq()) {
            return serializer.serialize_f64(self.0);
        }
        #[expect(clippy::cast_possible_truncation, reason = "whole and within 2^53")]
        serializer.serialize_i64(self.0 as i64)
    }
}

impl<'de> Deserialize<'de> for Num {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NumVisitor;
        impl de::Visitor<'_> for NumVisitor {
            type Value = Num;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a number")
            }

            fn visit_i64<E: de::Error>(self, value: i64) -> Result<Num, E> {
                Ok(Num(value as f64))
            }

            fn visit_u64<E: de::Error>(self, value: u64) -> Result<Num, E> {
                Ok(Num(value as f64))
            }

            fn visit_f64<E: de::Error>(self, value: f64) -> Result<Num, E> {
                Ok(Num(value))
            }
        }
        deserializer.deserialize_any(NumVisitor)
    }
}
