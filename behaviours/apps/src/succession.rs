//! What a spec from a file gets for the keys that it omits: safe defaults in a first version, and
//! the values in force in a later one.

use std::collections::BTreeSet;

use opus_core::NodeId;

use crate::{
    access::{Access, PermitRole},
    audience::{Audience, Circle},
    delivery::Delivery,
    error::SpecError,
    spec::{AppKind, Spec},
};

impl Spec {
    /// Completes a first version, so that only its owner serves, or sends as its single source.
    /// The roles of its components stay open, because the market chooses their nodes.
    ///
    /// `may_sign`: the owner has left the choice of signed frames open.
    pub fn add_first_defaults(&mut self, may_sign: bool) {
        let role = self.sending_role();
        let is_group = self.kind == AppKind::MultiSender && self.has_many_senders();
        if is_group
            || self.content.is_some()
            || self.component_roles().contains(&role)
            || self.audience(role).circle != Circle::Omitted
        {
            return self.write_out_access();
        }

        let access = self.access.get_or_insert(Access::OMITTED);
        (*access.of_mut(role), access.has_default) = (Audience::OWNER, true);
        if role == PermitRole::Send && may_sign {
            let default = Delivery::default_for(self.class());
            self.delivery.get_or_insert(default).signed = true;
        }
        self.write_out_access();
    }

    /// Returns whether this is `present` with the defaults of a first version, and so comes from
    /// the same file. Scripts sign and deploy theirs at each start.
    pub fn repeats(&self, present: &Self) -> bool {
        let mut completed = present.clone();
        let senders = completed
            .access
            .get_or_insert(Access::OMITTED)
            .of_mut(present.sending_role());
        if *senders == Audience::ANY {
            *senders = Audience::OMITTED;
        }

        completed.add_default_delivery();
        completed.add_first_defaults(self.is_signed());
        self.access().has_default
            && self.is_same_but_for_stall(&completed)
            && !self.is_same_but_for_stall(present)
    }

    /// Returns whether this is `present`, apart from a default `stall_ms` that `present` lacks.
    pub fn is_same_but_for_stall(&self, present: &Self) -> bool {
        let mut aligned = present.clone();
        if let (Some(own), Some(table)) = (self.delivery, &mut aligned.delivery)
            && own.is_same_but_for_stall(table)
        {
            *table = own;
        }
        aligned == *self
    }

    /// Gives the version after `present` its omitted audiences, and all that commands have set:
    /// revocations, the serial, signed frames, the store and the shared ports.
    pub fn carry_over(&mut self, present: &Self) {
        if let Some(old) = &present.access {
            let role = self.sending_role();
            let new = self.access.get_or_insert(Access::OMITTED);
            if new.has_default && old.of(role).is_narrow() {
                *new.of_mut(role) = Audience::OMITTED;
            }
            new.has_default |= old.has_default && new.of(role).circle == Circle::Omitted;
            let mut filed = old.filed.clone();
            for ((key, old), new) in old.keys().into_iter().zip(new.audiences_mut()) {
                let applies = key != "connect" || self.kind == AppKind::Service;
                if new.circle == Circle::Omitted && applies {
                    new.clone_from(old);
                } else if let Some(earlier) = filed.remove(key) {
                    let merged = edited(old, &earlier, new);
                    if merged != *new {
                        filed.insert(key.to_owned(), std::mem::replace(new, merged));
                    }
                }
            }
            new.filed = filed;

            // A higher serial voids all permits, so that only the audiences can admit a node.
            let voids_permits = new.serial > old.serial;
            new.serial = new.serial.max(old.serial);
            let audiences = [self.users().clone(), self.audience(role).clone()];
            let may_include = |node: &&NodeId| {
                let is_named = |audience: &Audience| audience.machines.contains(node);
                let can_grow = |to: &Audience| !to.is_narrow() || !to.groups.is_empty();
                !voids_permits || audiences.iter().any(|to| is_named(to) || can_grow(to))
            };
            self.revoked
                .extend(present.revoked.iter().filter(may_include));
        }
        self.write_out_access();

        if present.is_signed() {
            let default = Delivery::default_for(self.class());
            self.delivery.get_or_insert(default).signed = true;
        }
        self.ports.clone_from(&present.ports);
        if self.kind == AppKind::Service && self.state.is_none() && !present.retired {
            self.state.clone_from(&present.state);
        }
    }

    /// Remembers the audiences of `before` that a command has changed, so that the owner's next
    /// file does not undo the change. The specs of `share` and `deploy` have no file.
    pub fn remember_filed(&mut self, before: &Self) {
        let has_file = self.ports.is_empty() && self.content.is_none();
        let (true, Some(access)) = (has_file, &mut self.access) else {
            return;
        };

        let mut filed = std::mem::take(&mut access.filed);
        for ((key, old), (_, new)) in before.access().keys().into_iter().zip(access.keys()) {
            if old != new {
                filed.entry(key.to_owned()).or_insert_with(|| old.clone());
            }
        }
        access.filed = filed;
    }

    /// The lines of TOML with which `self` would restrict as much as `wanted`; empty if it does.
    pub fn lines_for(&self, wanted: &Self) -> String {
        let (own, other) = (self.access(), wanted.access());

        let mut lines = Vec::new();
        for ((key, own), (_, wanted)) in own.keys().into_iter().zip(other.keys()) {
            if own.resolved(true) != wanted.resolved(true) {
                lines.push(format!("{key} = \"{wanted}\""));
            }
        }
        if own.serial != other.serial {
            lines.push(format!("serial = {}", other.serial));
        }
        if self.revoked != wanted.revoked {
            let ids = wanted.revoked.iter().map(|&node| crate::PeerName(node));
            let ids: Vec<_> = ids.map(|id| format!("\"{id}\"")).collect();
            lines.push(format!("revoked = [{}]", ids.join(", ")));
        }
        if !lines.is_empty() {
            lines.insert(0, "[access]".to_owned());
        }

        if self.is_signed() != wanted.is_signed() {
            lines.push(format!("[delivery]\nsigned = {}", wanted.is_signed()));
        }
        lines.join("\n")
    }

    /// Errors: `next` omits a key that is narrow in this version.
    pub(crate) fn check_omissions(&self, next: &Self) -> Result<(), SpecError> {
        let (Some(old), Some(new)) = (&self.access, &next.access) else {
            return Ok(());
        };

        for ((key, old), (_, new)) in old.keys().into_iter().zip(new.keys()) {
            let unused: &[_] = match next.kind {
                AppKind::Service => &["send"],
                AppKind::Multicast | AppKind::MultiSender | AppKind::Unicast => {
                    &["serve", "connect"]
                }
            };
            if !unused.contains(&key) && old.is_narrow() && new.circle == Circle::Omitted {
                let problem = format!("is missing, which would open it; write {key} = \"{old}\"");
                return Err(SpecError::field(format!("access.{key}"), problem));
            }
        }
        Ok(())
    }

    /// Programs read these three keys in `app.show`.
    fn write_out_access(&mut self) {
        let Some(access) = &mut self.access else {
            return;
        };
        for role in PermitRole::ALL {
            let audience = access.of_mut(role);
            if audience.circle == Circle::Omitted {
                audience.circle = Circle::Any;
            }
        }
    }
}

/// Applies to the audience in force the owner's edits from the `earlier` file to the `new` one.
fn edited(in_force: &Audience, earlier: &Audience, new: &Audience) -> Audience {
    fn merge<T: Ord + Clone>([in_force, earlier, new]: [&BTreeSet<T>; 3]) -> BTreeSet<T> {
        &(in_force - &(earlier - new)) | &(new - earlier)
    }

    let all = [in_force, earlier, new];
    let is_same = new.resolved(true).circle == earlier.resolved(true).circle;
    Audience {
        circle: if is_same { in_force.circle } else { new.circle },
        groups: merge(all.map(|audience| &audience.groups)),
        machines: merge(all.map(|audience| &audience.machines)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(kind: &str, rest: &str) -> Spec {
        Spec::from_toml(&format!("name='a'\nkind='{kind}'\nversion=2\n{rest}")).unwrap()
    }

    fn first(kind: &str, rest: &str) -> (bool, bool) {
        let mut spec = spec(kind, rest);
        spec.add_first_defaults(true);
        (spec.requires(spec.sending_role()), spec.is_signed())
    }

    #[test]
    fn only_the_owner_sends_or_serves_by_default() {
        let component = format!("[[components]]\nstart='wasm'\ndigest='{}'", "0".repeat(64));
        assert_eq!(first("multicast", ""), (true, true));
        assert_eq!(first("unicast", "[access]\nreceive='owner'"), (true, true));
        assert_eq!(first("multicast", &component), (true, true));
        assert_eq!(first("service", ""), (true, false));

        assert_eq!(first("multicast", "[access]\nsend='any'"), (false, false));
        assert_eq!(first("multi-sender", ""), (false, false));
        assert_eq!(first("service", &component), (false, false));
    }

    #[test]
    fn update_keeps_audiences_revocations_and_signatures() {
        let rest = "[delivery]\nsigned=true\n[access]\nsend='owner'\nreceive='staff'\nserial=3";
        let mut present = spec("multicast", rest);
        present.revoked.insert(NodeId([1; 32]));
        let file = spec("multicast", "[access]\nsend='editors'");
        assert!(present.check_successor(&file).is_err());

        let mut next = file.clone();
        next.carry_over(&present);
        assert_eq!(present.check_successor(&next), Ok(()));
        assert_eq!(next.audience(PermitRole::Send).to_string(), "editors");
        assert_eq!((next.serial(), &next.revoked), (3, &present.revoked));

        // The printed lines have the same effect.
        let lines = file.lines_for(&next).replace("[access]", "");
        let mut edited = spec("multicast", &format!("[access]\nsend='editors'{lines}"));
        edited.write_out_access();
        assert_eq!(edited, next);
    }

    #[test]
    fn same_file_repeats_a_version_without_defaults() {
        let present = spec("service", "");
        let mut again = present.clone();
        again.add_first_defaults(true);
        assert!(again.repeats(&present));

        let mut edited = spec("service", "[access]\nserve='owner'");
        edited.add_first_defaults(true);
        assert!(!edited.repeats(&present));
    }

    #[test]
    fn higher_serial_ends_only_revocations_of_permits() {
        for (receive, is_kept) in [("owner", false), ("staff", true), ("any", true)] {
            let access = format!("[access]\nsend='owner'\nreceive='{receive}'");
            let mut present = spec("multicast", &access);
            present.revoked.insert(NodeId([1; 32]));

            let mut next = spec("multicast", "[access]\nserial=2");
            next.carry_over(&present);
            assert_eq!(next.revoked == present.revoked, is_kept, "{receive}");
        }
    }

    #[test]
    fn file_applies_only_its_own_edits_after_a_command() {
        let file = |users: &str| spec("multicast", &format!("[access]\nreceive='{users}'"));
        let mut present = file("audit,staff");
        present.remember_filed(&file("desks,staff"));

        for (written, expected) in [
            ("desks,staff", "audit,staff"),
            ("desks,labs", "audit,labs"),
            ("audit,labs", "audit,labs"),
            ("labs", "labs"),
        ] {
            let mut next = file(written);
            next.carry_over(&present);
            assert_eq!(next.users().to_string(), expected);
            present = Spec::from_cbor(&next.to_cbor().unwrap()).unwrap();
        }
        assert!(present.access().filed.is_empty());
    }

    #[test]
    fn narrow_service_needs_no_serve_key() {
        let mut file = spec("service", "[access]\nconnect='staff'");
        assert_eq!(*file.audience(PermitRole::Serve), Audience::OWNER);

        file.carry_over(&spec("service", "[access]\nserve='servers'"));
        assert_eq!(file.audience(PermitRole::Serve).to_string(), "servers");
    }
}
