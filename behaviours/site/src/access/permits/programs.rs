//! Verdicts on local programs.

use opus_apps::{App, PeerName, Permit, PermitError, PermitRole, Spec};
use opus_core::{NodeId, OverlayId};

use super::{Holder, Permits, app, members::CLIENT_ROLES};
use crate::{
    apps::Directory,
    command::{AttachOptions, Refusal},
    wire::Role,
};

impl Permits {
    /// Checks the permits of a local program, and keeps the valid ones.
    ///
    /// Only these count, because other permits of this node may belong to another user.
    ///
    /// Errors: [`Refusal::Denied`], which describes the first permit. State is unchanged.
    pub(crate) fn admit(
        &mut self,
        directory: &Directory,
        att: u32,
        overlay: OverlayId,
        role: Role,
        options: &AttachOptions,
    ) -> Result<(), Refusal> {
        let Some(app) = app(directory, overlay) else {
            return Ok(());
        };
        let verified = self.verify_own(app, &options.permits);
        let claims = verified.iter().flatten().map(|it| *it.claim()).collect();
        let holder = Holder {
            overlay,
            role,
            claims,
            private: options.private.then(|| app.spec.revoked.clone()),
        };
        if let Some(missing) = holder.missing_role(&app.spec, self.now_s()) {
            let denial = denial(app, self.me, missing.name(), verified.first());
            return Err(Refusal::Denied(denial));
        }
        self.holders.insert(att, holder);
        for permit in verified.iter().flatten() {
            self.keep(permit);
        }
        if options.private {
            self.changed(overlay);
        }
        Ok(())
    }

    /// Checks the encoded `permits` of a local client. Errors: as for [`Self::admit`].
    pub(crate) fn check_client(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        permits: &[Vec<u8>],
    ) -> Result<(), Refusal> {
        let Some(app) = app(directory, overlay).filter(|_| self.is_private(directory, overlay))
        else {
            return Ok(());
        };
        let verified = self.verify_own(app, permits);
        if verified
            .iter()
            .flatten()
            .any(|it| CLIENT_ROLES.contains(&it.claim().role))
        {
            return Ok(());
        }
        Err(Refusal::Denied(denial(
            app,
            self.me,
            "connect",
            verified.first(),
        )))
    }

    fn verify_own(&self, app: &App, permits: &[Vec<u8>]) -> Vec<Result<Permit, PermitError>> {
        let verify = |bytes: &Vec<u8>| {
            let permit = Permit::decode(bytes)?;
            self.verify(app, &permit, self.me, permit.claim().role)?;
            Ok(permit)
        };
        permits.iter().map(verify).collect()
    }

    /// Forgets a local program.
    pub(crate) fn release(&mut self, att: u32) {
        self.holders.remove(&att);
    }

    /// Returns the attachments whose permits are no longer valid, each with the reason.
    pub(crate) fn lapsed(&self, directory: &Directory, overlay: OverlayId) -> Vec<(u32, String)> {
        let Some(app) = app(directory, overlay) else {
            return Vec::new();
        };
        let holders = self.holders.iter().filter(|(_, it)| it.overlay == overlay);
        holders
            .filter_map(|(&att, holder)| Some((att, holder.lapse(app, self.now_s())?)))
            .collect()
    }
}

impl Holder {
    /// Returns a role that the program needs, and for which it has no valid permit.
    fn missing_role(&self, spec: &Spec, now_s: u64) -> Option<PermitRole> {
        let sending = spec.sending_role();
        let needed = [
            (self.role != Role::Sink).then_some(sending),
            (self.role != Role::Source && sending == PermitRole::Send)
                .then_some(PermitRole::Receive),
        ];
        let is_granted = |role| {
            let mut claims = self.claims.iter();
            claims.any(|it| it.role.includes(role) && it.check_current(spec, now_s).is_ok())
        };
        let mut needed = needed.into_iter().flatten();
        needed.find(|&role| spec.requires(role) && !is_granted(role))
    }

    /// Returns the reason why the program must end, if there is one.
    fn lapse(&self, app: &App, now_s: u64) -> Option<String> {
        let role = self.missing_role(&app.spec, now_s)?;
        let claim = self.claims.iter().find(|it| it.role.includes(role));
        let error = claim.and_then(|it| it.check_current(&app.spec, now_s).err());
        Some(match error {
            Some(error) => error.to_string(),
            None => format!("the application now requires a permit to {role}"),
        })
    }
}

/// Explains why a program may not take `role`. `first` is the result of verifying its first permit.
fn denial(
    app: &App,
    node: NodeId,
    role: &str,
    first: Option<&Result<Permit, PermitError>>,
) -> String {
    let cause = match first {
        None => String::new(),
        Some(Ok(permit)) => format!(", and {}", PermitError::OtherRole(permit.claim().role)),
        Some(Err(error)) => format!(", and {error}"),
    };
    let name = &app.app;
    if app.spec.revoked.contains(&node) {
        return format!(
            "{name}: {}; ask the owner to remove it from access.revoked",
            PermitError::NodeRevoked
        );
    }
    let node = PeerName(node);
    format!(
        "{name} requires its owner's permit to {role}{cause}; the owner prints one with: \
         opus-node app permit {name} --node {node} --role {role} --key FILE"
    )
}
