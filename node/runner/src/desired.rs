//! The components that should run here. An application needs slots, and either an approved program
//! or an owner whose WebAssembly is trusted. Hosted applications need only be in the store's table.

use std::{collections::BTreeMap, path::PathBuf};

use opus_apps::{AppKind, Component};
use opus_config::{Apps, Program, RunPolicy};
use opus_core::OverlayId;
use opus_runtime::{Core, LeasePhase, hosting::Held};

/// The path of `opus-apphost`, or why it is unusable.
pub(super) type HostPath = Result<PathBuf, String>;

/// An application that has slots here and its own program, or is hosted here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DesiredComponent {
    pub(super) overlay: OverlayId,
    /// `name.owner`.
    pub(super) app: String,
    pub(super) owner: [u8; 32],
    pub(super) kind: AppKind,
    /// Its programs, the preferred one first.
    pub(super) components: Vec<Component>,
    pub(super) lease: u64,
    /// Leased slots, including draining ones.
    pub(super) slots: u32,
    pub(super) held: Option<Held>,
    pub(super) is_private: bool,
}

/// The origin of a component's program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProgramSource {
    Approved(Program),
    /// The WebAssembly of this digest, and its host.
    Wasm([u8; 32], PathBuf),
    Hosted(Held, HostPath),
}

/// The program and the resources that a component may currently use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) source: ProgramSource,
    /// The lease with the most slots.
    pub(super) lease: u64,
    pub(super) slots: u32,
    /// Limit on its files, bytes.
    pub(super) disk_bytes: u64,
    /// Whether a service's port is on loopback.
    pub(super) loopback: bool,
    /// Whether the service or its network admits only some nodes.
    pub(super) is_private: bool,
}

impl Grant {
    /// Whether a running process can continue under `other`.
    pub(super) fn runs_the_same(&self, other: &Self) -> bool {
        self.source == other.source || self.held().and(other.held()).is_some()
    }

    pub(super) const fn held(&self) -> Option<&Held> {
        let ProgramSource::Hosted(held, _) = &self.source else {
            return None;
        };
        Some(held)
    }

    pub(super) const fn wasm(&self) -> Option<[u8; 32]> {
        let ProgramSource::Wasm(digest, _) = self.source else {
            return None;
        };
        Some(digest)
    }
}

/// Reads the desired components from the node.
pub(super) fn read(core: &Core, mut hosted: BTreeMap<OverlayId, Held>) -> Vec<DesiredComponent> {
    let apps = core.site().apps().filter(|row| !row.app.spec.retired);
    let desired = apps.filter_map(|row| {
        let spec = &row.app.spec;
        let components = spec.components.iter().copied();
        let components = components.filter(|component| *component != Component::Relay);
        let components: Vec<_> = components.collect();
        let content = hosted.remove(&row.app.overlay);
        if components.is_empty() || spec.content.is_some() != content.is_some() {
            return None;
        }
        let leases = core.leases_of(row.app.overlay);
        let held = leases
            .iter()
            .filter(|lease| lease.phase != LeasePhase::Ended);
        let slots = held.clone().map(|lease| lease.slots).sum();
        let largest = held.max_by_key(|lease| (lease.slots, lease.lease));
        (largest.is_some() || content.is_some()).then(|| DesiredComponent {
            overlay: row.app.overlay,
            app: row.app.app.to_string(),
            owner: *row.app.signed.owner(),
            kind: spec.kind,
            components,
            lease: largest.map_or(0, |it| it.lease),
            slots,
            held: content,
            is_private: spec.is_private(),
        })
    });
    desired.collect()
}

impl DesiredComponent {
    /// The grant for the first program that `apps` permits, if any. `host` runs WebAssembly.
    pub(super) fn grant(&self, apps: &Apps, host: &HostPath) -> Option<Grant> {
        let of = |component: &Component| match component {
            Component::Relay => None,
            Component::Native(digest) => apps
                .native(&self.owner, digest)
                .cloned()
                .map(ProgramSource::Approved),
            Component::Wasm(digest) => {
                let source = ProgramSource::Wasm(*digest, host.clone().ok()?);
                apps.wasm.includes(&self.owner).then_some(source)
            }
        };
        let source = match self.held.clone() {
            Some(held) => ProgramSource::Hosted(held, host.clone()),
            None if apps.run != RunPolicy::Approved => return None,
            None => self.components.iter().find_map(of)?,
        };
        Some(Grant {
            source,
            lease: self.lease,
            slots: self.slots,
            disk_bytes: 0,
            loopback: self.is_private,
            is_private: self.is_private,
        })
    }
}

#[cfg(test)]
mod tests {
    use opus_config::Trusted;

    use super::*;

    fn program(digest: u8, owners: &[u8]) -> Program {
        Program {
            path: format!("/{digest}").into(),
            digest: [digest; 32],
            owners: owners.iter().map(|&owner| [owner; 32]).collect(),
            args: Vec::new(),
        }
    }

    fn desired(components: Vec<Component>) -> DesiredComponent {
        DesiredComponent {
            overlay: OverlayId(1),
            app: "kv".to_owned(),
            owner: [9; 32],
            kind: AppKind::Service,
            components,
            lease: 7,
            slots: 2,
            held: None,
            is_private: false,
        }
    }

    #[test]
    fn runs_the_first_program_approved_for_the_owner() {
        let desired = desired([1, 2, 3].map(|of| Component::Native([of; 32])).to_vec());
        let runs = |approved: &[Program]| {
            let apps = Apps {
                run: RunPolicy::Approved,
                approved: approved.to_vec(),
                ..Apps::default()
            };
            Some(desired.grant(&apps, &Err(String::new()))?.source)
        };
        assert_eq!(runs(&[]), None);
        assert_eq!(runs(&[program(4, &[]), program(1, &[8])]), None);
        let expected = ProgramSource::Approved(program(2, &[8, 9]));
        assert_eq!(
            runs(&[program(3, &[]), program(2, &[8, 9])]),
            Some(expected)
        );
    }

    #[test]
    fn webassembly_needs_a_trusted_owner_and_a_host() {
        let desired = desired(vec![Component::Wasm([5; 32])]);
        let host = Ok(PathBuf::from("/host"));
        let runs = |wasm, host| {
            let apps = Apps {
                run: RunPolicy::Approved,
                wasm,
                approved: vec![program(5, &[])],
                ..Apps::default()
            };
            Some(desired.grant(&apps, host)?.wasm().unwrap()[0])
        };
        assert_eq!(runs(Trusted::AnyOwner, &host), Some(5));
        assert_eq!(runs(Trusted::Owners(vec![[9; 32]]), &host), Some(5));
        assert_eq!(runs(Trusted::Owners(vec![[8; 32]]), &host), None);
        assert_eq!(runs(Trusted::NoOwner, &host), None);
        assert_eq!(runs(Trusted::AnyOwner, &Err(String::new())), None);
    }
}
