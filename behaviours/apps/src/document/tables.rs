//! The serialized form of the tables `[delivery]` and `[access]`.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::NodeId;
use opus_model::Class;
use serde::{Deserialize, Serialize};

use crate::{
    access::Access,
    audience::{Audience, AudienceError, Circle},
    delivery::{Behind, Delivery},
    error::{SpecError, narrow},
    peer::PeerName,
};

/// An unvalidated `[delivery]`. Omitted keys are `None`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DeliveryTable {
    behind: Option<String>,
    patience_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stall_ms: Option<u64>,
    keep_kib: Option<u64>,
    keep_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sender_copies: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) signed: Option<bool>,
}

/// An unvalidated `[access]`. Omitted keys are `None`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AccessTable {
    #[serde(skip_serializing_if = "Option::is_none")]
    send: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    serve: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    receive: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connect: Option<String>,
    serial: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    revoked: Vec<PeerName>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_default: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    filed: BTreeMap<String, String>,
}

impl DeliveryTable {
    /// Fills in the defaults of `class`.
    pub(super) fn parse(&self, class: Class) -> Result<Delivery, SpecError> {
        let defaults = Delivery::default_for(class);
        let behind = match self.behind.as_deref() {
            None => defaults.behind,
            Some("wait") => Behind::Wait,
            Some("skip") => Behind::Skip,
            Some(_) => return Err(SpecError::field("delivery.behind", "must be wait or skip")),
        };
        let patience_ms = narrow("delivery.patience_ms", self.patience_ms)?;
        let mut stall_ms = narrow("delivery.stall_ms", self.stall_ms)?;
        // A stated patience covers both waits, and every signed table states it.
        if patience_ms.is_none() && behind == Behind::Wait {
            stall_ms = stall_ms.or(defaults.stall_ms);
        }
        Ok(Delivery {
            behind,
            patience_ms: patience_ms.unwrap_or(defaults.patience_ms),
            stall_ms,
            keep_kib: narrow("delivery.keep_kib", self.keep_kib)?.unwrap_or(defaults.keep_kib),
            keep_s: narrow("delivery.keep_s", self.keep_s)?.unwrap_or(defaults.keep_s),
            // The range check rejects a saturated value.
            sender_copies: self
                .sender_copies
                .map(|it| u8::try_from(it).unwrap_or(u8::MAX)),
            signed: self.signed.unwrap_or_default(),
        })
    }
}

impl From<Delivery> for DeliveryTable {
    fn from(delivery: Delivery) -> Self {
        Self {
            behind: Some(delivery.behind.name().to_owned()),
            patience_ms: Some(delivery.patience_ms.into()),
            stall_ms: delivery.stall_ms.map(u64::from),
            keep_kib: Some(delivery.keep_kib.into()),
            keep_s: Some(delivery.keep_s.into()),
            sender_copies: delivery.sender_copies.map(u64::from),
            signed: delivery.signed.then_some(true),
        }
    }
}

impl AccessTable {
    pub(super) fn parse(&self) -> Result<Access, SpecError> {
        Ok(Access {
            send: parse_audience("access.send", self.send.as_deref())?,
            serve: parse_audience("access.serve", self.serve.as_deref())?,
            receive: parse_audience("access.receive", self.receive.as_deref())?,
            connect: parse_audience("access.connect", self.connect.as_deref())?,
            serial: self.serial.unwrap_or(Access::default().serial),
            has_default: self.has_default,
            filed: (self.filed.iter())
                .map(|(key, text)| Ok((key.clone(), parse_audience("access.filed", Some(text))?)))
                .collect::<Result<_, SpecError>>()?,
        })
    }

    /// A narrow `connect` is valid only with a narrow `serve`, so that default cannot come later.
    pub(super) fn add_default_serve(&mut self) {
        if self.serve.is_none() && self.parse().is_ok_and(|access| access.connect.is_narrow()) {
            (self.serve, self.has_default) = (Some(Audience::OWNER.to_string()), true);
        }
    }

    pub(super) fn texts_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let texts = [
            &mut self.send,
            &mut self.serve,
            &mut self.receive,
            &mut self.connect,
        ];
        texts.into_iter().flatten()
    }

    pub(super) fn revoked(&self) -> BTreeSet<NodeId> {
        self.revoked.iter().map(|it| it.0).collect()
    }

    pub(super) fn new(access: &Access, revoked: BTreeSet<NodeId>) -> Self {
        let [send, serve, receive, connect] = access.keys().map(|(_, audience)| {
            (audience.circle != Circle::Omitted).then(|| audience.to_string())
        });
        Self {
            send,
            serve,
            receive,
            connect,
            serial: Some(access.serial),
            has_default: access.has_default,
            filed: (access.filed.iter())
                .map(|(key, audience)| (key.clone(), audience.to_string()))
                .collect(),
            revoked: revoked.into_iter().map(PeerName).collect(),
        }
    }
}

fn parse_audience(field: &str, text: Option<&str>) -> Result<Audience, SpecError> {
    let parsed = text.map_or(Ok(Audience::OMITTED), str::parse);
    parsed.map_err(|error: AudienceError| SpecError::field(field, error.to_string()))
}
