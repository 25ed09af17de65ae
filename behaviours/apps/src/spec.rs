//! The validated spec of an application.

use std::{collections::BTreeSet, time::Duration};

use opus_core::NodeId;
use opus_model::{
    Class,
    availability::Consistency,
    grant::{Cut, Grant},
    money::micro,
    service::Service,
    terms::{Terms, Worth},
    utility::Curve,
};

use crate::{
    access::{Access, PermitRole},
    content::Content,
    delivery::Delivery,
    error::{SpecError, check_range},
    grant::SignedGrant,
    label::check_label,
    state::StateTable,
};

mod admission;
mod curve;

/// Maximum number of regions, of components, and of curve points in one spec.
pub const ROWS_MAX: usize = 64;
/// Default knob of a tree, in thousandths. At 1.5 the tree costs about 9 % more than the minimum
/// spanning tree, with a mean RDP of 1.14 (Opus 3.1).
pub const KNOB_MILLI_DEFAULT: u32 = 1_500;
/// Default deadline of timed frames, in milliseconds.
pub const DEADLINE_MS_DEFAULT: u32 = 1_000;
/// Default latency bound, in milliseconds.
pub const LATENCY_MS_DEFAULT: u32 = 250;

/// Default knob of a spanner, in thousandths. At 2 a spanner costs about 1.3 times as much as the
/// minimum spanning tree, and at 1.5 about 2.5 times.
pub const KNOB_MILLI_MULTI_SENDER: u32 = 2_000;

const MS_MAX: u32 = 600_000;
const DRAIN_MS_MAX: u32 = 3_600_000;
const SLOTS_MAX: u32 = 1_000_000;

/// A validated application spec.
#[derive(Clone, Debug, PartialEq)]
pub struct Spec {
    /// 1 to 32 of a-z, 0-9 and `-`.
    pub name: String,
    /// Communication pattern.
    pub kind: AppKind,
    /// Version, starting at 1. An update must have a higher version.
    pub version: u64,
    /// Whether the owner has retired the application. Its attachments end, and the spec remains as
    /// a tombstone.
    pub retired: bool,
    /// Programs that a slot of this application starts. Not empty.
    pub components: Vec<Component>,
    /// Expected demand, used only in dry runs. Nodes measure the real demand.
    pub regions: Vec<Region>,
    /// Service level and utility.
    pub sla: Sla,
    /// Limits granted by the network's authority.
    pub grant: Option<SignedGrant>,
    /// Treatment of slow, late and returning receivers. With `None`, the nodes' own settings apply.
    pub delivery: Option<Delivery>,
    /// The audience of each role. With `None`, each is `any`.
    pub access: Option<Access>,
    /// The nodes that take no role, whatever their permits. The list is part of `[access]`.
    pub revoked: BTreeSet<NodeId>,
    /// The files of a hosted service. Its component is then the manifest's digest as a native
    /// program, which the signed form requires.
    pub content: Option<Box<Content>>,
    /// The replicated store. Released tools drop this table, so its absence changes no store.
    pub state: Option<Box<StateTable>>,
    /// The ports for which `share` has asked for an audience, such as `80` and `53/udp`.
    pub ports: BTreeSet<String>,
}

/// Communication pattern of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AppKind {
    /// One source, many sinks.
    Multicast,
    /// Every member sends to every other.
    MultiSender,
    /// One source, one sink.
    Unicast,
    /// Replicas answer requests.
    Service,
}

/// A program that a slot of the application starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    /// The node's built-in frame forwarding.
    Relay,
    /// A native program that the operator has approved, identified by its BLAKE3 digest.
    Native([u8; 32]),
    /// A WebAssembly module, identified by its BLAKE3 digest.
    Wasm([u8; 32]),
}

/// Expected demand of one region.
#[derive(Clone, Debug, PartialEq)]
pub struct Region {
    /// 1 to 32 of a-z, 0-9 and `-`.
    pub name: String,
    /// Requests or frames per second.
    pub rate: f64,
}

/// The service level of an application and its utility.
#[derive(Clone, Debug, PartialEq)]
pub struct Sla {
    /// Value per second as a function of the fraction served in time.
    pub curve: Curve,
    /// Latency bound in milliseconds. Slower responses count as late.
    pub latency_ms: u32,
    /// Fraction of frames that each joined sink must receive, 0 to 1. A value of 1 selects the
    /// complete class.
    pub reliability: f64,
    /// Age in milliseconds at which frames of the timed class are dropped.
    pub deadline_ms: u32,
    /// Slots that are allocated before the market runs.
    pub floor: u32,
    /// Maximum number of slots.
    pub ceiling_slots: Option<u32>,
    /// Maximum price of a slot.
    pub ceiling_price: Option<f64>,
    /// Maximum cost of all slots together, per second.
    pub budget: Option<f64>,
    /// Priority, from 0 (must stay up) to 3 (best effort).
    pub tier: u8,
    /// Consistency requirement, which limits the number of replicas of a service.
    pub consistency: Consistency,
    /// LAST alpha or spanner k in thousandths, 1,000 to 16,000. With `None` the root chooses it.
    pub knob_milli: Option<u32>,
    /// Notice period before a lease ends, in milliseconds.
    pub drain_ms: u32,
}

impl Spec {
    /// Returns whether several sources may send at once. Without `[delivery]`, the complete class
    /// has a single source, whatever the kind.
    pub fn has_many_senders(&self) -> bool {
        let many = matches!(self.kind, AppKind::MultiSender | AppKind::Service);
        many && (matches!(self.class(), Class::Timed { .. }) || self.delivery.is_some())
    }

    /// Returns whether several sources send with complete delivery.
    pub fn is_reliable_group(&self) -> bool {
        self.has_many_senders() && self.class() == Class::Complete
    }

    /// Returns the maximum number of neighbours that a sending node feeds, if the owner set one.
    pub fn sender_copies(&self) -> Option<u8> {
        self.delivery?.sender_copies
    }

    /// Returns whether frames carry their sender's signature.
    pub fn is_signed(&self) -> bool {
        self.delivery.is_some_and(|it| it.signed)
    }

    /// Returns the role of the members that send, and therefore of the root.
    pub fn sending_role(&self) -> PermitRole {
        if self.kind == AppKind::Service {
            PermitRole::Serve
        } else {
            PermitRole::Send
        }
    }

    /// Adds the default `[delivery]` to a spec of the complete class that has none. For a timed
    /// application, the defaults would change nothing.
    pub fn add_default_delivery(&mut self) {
        if self.class() == Class::Complete {
            self.delivery
                .get_or_insert(Delivery::default_for(Class::Complete));
        }
    }

    /// Returns whether this could be a spec with a store, after an update has dropped `[state]`.
    pub fn may_hide_store(&self) -> bool {
        self.requires(PermitRole::Serve) && self.state.is_none() && !self.retired
    }

    /// Checks that `next` keeps the tables of this version. A table that is dropped by mistake
    /// would open the application to every node.
    ///
    /// A retired version needs no tables, and a timed one needs no default `[delivery]`.
    ///
    /// Errors: [`SpecError`], which names the table.
    pub fn check_successor(&self, next: &Self) -> Result<(), SpecError> {
        let default = Delivery::default_for(self.class());
        let is_default = self
            .delivery
            .is_some_and(|table| default.is_same_but_for_stall(&table));
        let needs_delivery = !is_default || next.class() == Class::Complete;
        let table = if self.retired || next.retired {
            return Ok(());
        } else if self.access.is_some() && next.access.is_none() {
            "[access]"
        } else if self.delivery.is_some() && next.delivery.is_none() && needs_delivery {
            "[delivery]"
        } else if self.content.is_some() && next.content.is_none() {
            let problem = "is missing; update with `opus-node deploy`, or retire the service first";
            return Err(SpecError::field("[content]", problem));
        } else if self.state.is_some() && next.state.is_none() && next.has_no_holder() {
            // Otherwise the table may go, because the hosts remember it.
            let problem = "is missing, and so are the hosts; deploy with a current opus-node";
            return Err(SpecError::field("[state]", problem));
        } else if self.is_signed() != next.is_signed() {
            let problem = "cannot change after the first version; deploy under another name";
            return Err(SpecError::field("delivery.signed", problem));
        } else {
            return self.check_omissions(next);
        };
        let problem = format!(
            "is missing, but version {} has this table; write {table} with the keys that you want",
            self.version
        );
        Err(SpecError::field(table, problem))
    }

    /// Returns the spec's utility and terms within the limits of `grant`, and the values that the
    /// grant reduced.
    pub fn granted(&self, grant: &Grant) -> (Worth, Terms, Vec<Cut>) {
        let sla = &self.sla;
        let mut worth = Worth {
            curve: sla.curve.clone(),
            service: Service::Linear,
        };
        let mut terms = Terms {
            floor: sla.floor.into(),
            tier: sla.tier,
            ceiling: sla.ceiling_slots.map(u64::from),
            price_max: sla.ceiling_price.map(micro),
        };
        let cuts = grant.limit(&mut worth, &mut terms);
        (worth, terms, cuts)
    }

    /// Creates a spec with default values for all other fields.
    ///
    /// Errors: [`SpecError`] for a name or version out of range.
    pub fn new(name: &str, kind: AppKind, version: u64) -> Result<Self, SpecError> {
        let spec = Self {
            name: name.to_owned(),
            kind,
            version,
            retired: false,
            components: vec![Component::Relay],
            regions: Vec::new(),
            sla: Sla::default(),
            grant: None,
            delivery: None,
            access: None,
            revoked: BTreeSet::new(),
            content: None,
            state: None,
            ports: BTreeSet::new(),
        };
        spec.check()?;
        Ok(spec)
    }

    /// Returns the delivery class of this application's flows.
    ///
    /// Traffic between the replicas of a service is always timed.
    pub fn class(&self) -> Class {
        if self.sla.reliability >= 1.0 && self.kind != AppKind::Service {
            return Class::Complete;
        }
        Class::Timed {
            deadline: Duration::from_millis(u64::from(self.sla.deadline_ms)),
        }
    }

    /// Returns the knob in thousandths: the spec's own, or else the default for its kind.
    pub fn knob_milli(&self) -> u32 {
        let default = match self.kind {
            AppKind::MultiSender | AppKind::Service => KNOB_MILLI_MULTI_SENDER,
            AppKind::Multicast | AppKind::Unicast => KNOB_MILLI_DEFAULT,
        };
        self.sla.knob_milli.unwrap_or(default)
    }

    /// Validates every field. Errors: [`SpecError`], which names the field.
    pub fn check(&self) -> Result<(), SpecError> {
        check_label("name", &self.name)?;
        if self.version == 0 {
            return Err(SpecError::field("version", "must be at least 1"));
        }
        self.check_components()?;
        self.check_regions()?;
        self.delivery.as_ref().map_or(Ok(()), Delivery::check)?;
        self.state.as_deref().map_or(Ok(()), StateTable::check)?;
        self.sla.check()?;
        self.check_access()?;
        self.check_sender_copies()
    }

    fn has_no_holder(&self) -> bool {
        let content = self.content.as_ref();
        self.requires(PermitRole::Serve) && content.is_some_and(|content| content.hosts.is_empty())
    }

    fn check_sender_copies(&self) -> Result<(), SpecError> {
        let problem = if self.sender_copies().is_none() {
            return Ok(());
        } else if matches!(self.kind, AppKind::Unicast | AppKind::Service) {
            "needs kind = \"multicast\" or \"multi-sender\"; change the kind or remove the key"
        } else if self.class() == Class::Complete {
            "needs timed frames; set sla.reliability below 1 or remove the key"
        } else {
            return Ok(());
        };
        Err(SpecError::field("delivery.sender_copies", problem))
    }

    fn check_components(&self) -> Result<(), SpecError> {
        if self.components.is_empty() {
            return Err(SpecError::field("components", "must name at least one"));
        }
        if self.content.is_some() && self.kind != AppKind::Service {
            return Err(SpecError::field("content", "needs kind = \"service\""));
        }
        self.content.as_deref().map_or(Ok(()), Content::check)?;
        check_rows("components", self.components.len())
    }

    fn check_regions(&self) -> Result<(), SpecError> {
        check_rows("regions", self.regions.len())?;
        for (index, region) in self.regions.iter().enumerate() {
            let field = format!("regions[{index}]");
            check_label(&format!("{field}.name"), &region.name)?;
            if !region.rate.is_finite() || region.rate < 0.0 {
                let problem = "must be a finite number of at least 0";
                return Err(SpecError::field(format!("{field}.rate"), problem));
            }
            if self.regions[..index]
                .iter()
                .any(|other| other.name == region.name)
            {
                return Err(SpecError::field(
                    format!("{field}.name"),
                    "names a region twice",
                ));
            }
        }
        Ok(())
    }
}

impl Sla {
    fn check(&self) -> Result<(), SpecError> {
        curve::check(&self.curve, ROWS_MAX)?;
        check_range("sla.latency_ms", self.latency_ms, 1, MS_MAX)?;
        check_range("sla.deadline_ms", self.deadline_ms, 1, MS_MAX)?;
        if self.deadline_ms < self.latency_ms {
            return Err(SpecError::field(
                "sla.deadline_ms",
                "must not be below latency_ms",
            ));
        }
        if !(0.0..=1.0).contains(&self.reliability) {
            return Err(SpecError::field("sla.reliability", "must be from 0 to 1"));
        }
        check_range("sla.floor", self.floor, 0, SLOTS_MAX)?;
        if let Some(slots) = self.ceiling_slots {
            check_range("sla.ceiling.slots", slots, 1, SLOTS_MAX)?;
        }
        let limits = [
            ("sla.ceiling.price", self.ceiling_price),
            ("sla.ceiling.budget", self.budget),
        ];
        for (field, limit) in limits {
            if limit.is_some_and(|limit| !limit.is_finite() || limit < 0.0) {
                let problem = "must be a finite number of at least 0";
                return Err(SpecError::field(field, problem));
            }
        }
        check_range("sla.tier", u32::from(self.tier), 0, 3)?;
        if let Some(knob) = self.knob_milli
            && !(1_000..=16_000).contains(&knob)
        {
            return Err(SpecError::field("sla.knob", "must be from 1 to 16"));
        }
        check_range("sla.drain_ms", self.drain_ms, 0, DRAIN_MS_MAX)
    }
}

impl Default for Sla {
    fn default() -> Self {
        Self {
            curve: Curve::linear(),
            latency_ms: LATENCY_MS_DEFAULT,
            reliability: 0.99,
            deadline_ms: DEADLINE_MS_DEFAULT,
            floor: 0,
            ceiling_slots: None,
            ceiling_price: None,
            budget: None,
            tier: 2,
            consistency: Consistency::None,
            knob_milli: None,
            drain_ms: 10_000,
        }
    }
}

impl AppKind {
    /// All kinds, in the order of `docs/reference/ipc.md`.
    pub const ALL: [Self; 4] = [
        Self::Multicast,
        Self::MultiSender,
        Self::Unicast,
        Self::Service,
    ];

    /// Returns the name used in specs and over IPC.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Multicast => "multicast",
            Self::MultiSender => "multi-sender",
            Self::Unicast => "unicast",
            Self::Service => "service",
        }
    }
}

fn check_rows(field: &str, count: usize) -> Result<(), SpecError> {
    if count > ROWS_MAX {
        return Err(SpecError::field(
            field,
            format!("may have at most {ROWS_MAX} entries"),
        ));
    }
    Ok(())
}
