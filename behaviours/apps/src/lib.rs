//! Application specs, which an owner writes as TOML, signs and deploys through any node.
//!
//! [`Spec`] is the validated form. [`Spec::from_toml`] rejects unknown keys. [`Spec::from_cbor`]
//! reads the map that a signature covers and ignores unknown keys, so that an older node can carry
//! a newer spec. [`SignedApp`] is that map with its owner and signature. A node stores an [`App`]
//! once it has verified the signature. The spec's [`Access`] gives each role an [`Audience`]. A
//! node outside it needs the owner's [`Permit`].
//!
//! The crate has only functions over plain data, so the command line can sign specs offline.
//!
//! Source: `docs/reference/spec.md`.

#![forbid(unsafe_code)]

mod access;
mod appref;
mod audience;
mod content;
mod delivery;
mod document;
mod error;
mod grant;
mod label;
pub mod pasted;
mod peer;
mod permit;
mod roster_view;
mod signature;
mod signed;
mod spec;
mod state;
mod state_right;
mod succession;

pub use opus_model::availability::Consistency;

pub use self::{
    access::{Access, PermitRole, REVOKED_MAX},
    appref::{AppRef, AppRefError, overlay_of},
    audience::{AUDIENCE_MAX, Audience, AudienceError, Circle},
    content::{COPIES_MAX, Content, ContentKind, HostPermit, Release, Rollout},
    delivery::{Behind, Delivery},
    document::{SPEC_BYTES_MAX, SpecFile},
    error::SpecError,
    grant::{GrantClaim, SignedGrant},
    label::{RESERVED_NAMES, is_group_name, is_short_name},
    peer::PeerName,
    permit::{EXPIRY_TOLERANCE_S, Permit, PermitClaim, PermitError, Proof},
    roster_view::{NameRecord, NameTaken, RosterView},
    signature::owner_of,
    signed::{App, Precedence, SignedApp, SignedError},
    spec::{
        AppKind, Component, DEADLINE_MS_DEFAULT, KNOB_MILLI_DEFAULT, KNOB_MILLI_MULTI_SENDER,
        LATENCY_MS_DEFAULT, ROWS_MAX, Region, Sla, Spec,
    },
    state::{
        STATE_BYTES_DEFAULT, STATE_BYTES_MAX, STATE_FORMER_MAX, STATE_GENERATION_MAX,
        STATE_HOSTS_MAX, StateTable,
    },
    state_right::{StateRight, state_right, store_name},
};

#[cfg(test)]
mod tests;
