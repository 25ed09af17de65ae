//! The components that should run here. An application needs slots, and either an approved program
//! or an owner whose WebAssembly is trusted.

use opus_apps::{AppKind, Component};
use opus_config::{Apps, Program, RunPolicy};
use opus_core::OverlayId;
use opus_runtime::{Core, LeasePhase};

use super::DISK_PER_SLOT;

/// An application that has slots here and its own program.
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
}

/// The program and the resources that a component may currently use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) program: Program,
    /// The digest of the WebAssembly that it runs.
    pub(super) wasm: Option<[u8; 32]>,
    /// The lease with the most slots.
    pub(super) lease: u64,
    pub(super) slots: u32,
    /// Limit on its files, bytes.
    pub(super) disk_bytes: u64,
    /// Whether a service's port is on loopback.
    pub(super) loopback: bool,
}

impl Grant {
    /// Whether a running process can continue under `other`.
    pub(super) fn runs_the_same(&self, other: &Self) -> bool {
        self.program == other.program && self.wasm == other.wasm
    }
}

/// Reads the desired components from the node.
pub(super) fn read(core: &mut Core) -> Vec<DesiredComponent> {
    let apps = core.site().apps().filter(|row| !row.app.spec.retired);
    let desired = apps.filter_map(|row| {
        let spec = &row.app.spec;
        let components = spec.components.iter().copied();
        let components = components.filter(|component| *component != Component::Relay);
        let components: Vec<_> = components.collect();
        if components.is_empty() {
            return None;
        }
        let leases = core.leases_of(row.app.overlay);
        let held = leases
            .iter()
            .filter(|lease| lease.phase != LeasePhase::Ended);
        let slots = held.clone().map(|lease| lease.slots).sum();
        let largest = held.max_by_key(|lease| (lease.slots, lease.lease))?;
        Some(DesiredComponent {
            overlay: row.app.overlay,
            app: row.app.app.to_string(),
            owner: *row.app.signed.owner(),
            kind: spec.kind,
            components,
            lease: largest.lease,
            slots,
        })
    });
    desired.collect()
}

impl DesiredComponent {
    /// The grant for the first program that `apps` permits, if any. `host` runs WebAssembly.
    pub(super) fn grant(&self, apps: &Apps, host: Option<&Program>) -> Option<Grant> {
        if apps.run != RunPolicy::Approved {
            return None;
        }
        let of = |component: &Component| match component {
            Component::Relay => None,
            Component::Native(digest) => Some((apps.native(&self.owner, digest)?.clone(), None)),
            Component::Wasm(digest) => {
                let host = host.filter(|_| apps.wasm.includes(&self.owner))?;
                Some((host.clone(), Some(*digest)))
            }
        };
        let (program, wasm) = self.components.iter().find_map(of)?;
        Some(Grant {
            program,
            wasm,
            lease: self.lease,
            slots: self.slots,
            disk_bytes: DISK_PER_SLOT * u64::from(self.slots.max(1)),
            loopback: false,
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
            let grant = desired.grant(&apps, None)?;
            Some(grant.program.digest[0])
        };
        assert_eq!(runs(&[]), None);
        assert_eq!(runs(&[program(4, &[]), program(1, &[8])]), None);
        assert_eq!(runs(&[program(3, &[]), program(2, &[8, 9])]), Some(2));
    }

    #[test]
    fn webassembly_needs_a_trusted_owner_and_a_host() {
        let desired = desired(vec![Component::Wasm([5; 32])]);
        let host = program(6, &[]);
        let runs = |wasm, host| {
            let apps = Apps {
                run: RunPolicy::Approved,
                wasm,
                approved: vec![program(5, &[])],
                ..Apps::default()
            };
            let grant = desired.grant(&apps, host)?;
            Some((grant.program.digest[0], grant.wasm.unwrap()[0]))
        };
        assert_eq!(runs(Trusted::AnyOwner, Some(&host)), Some((6, 5)));
        assert_eq!(
            runs(Trusted::Owners(vec![[9; 32]]), Some(&host)),
            Some((6, 5))
        );
        assert_eq!(runs(Trusted::Owners(vec![[8; 32]]), Some(&host)), None);
        assert_eq!(runs(Trusted::NoOwner, Some(&host)), None);
        assert_eq!(runs(Trusted::AnyOwner, None), None);
    }
}
