//! Verdicts on local programs.

use opus_apps::{App, Permit, PermitError, PermitRole, RosterView};
use opus_core::{NodeId, OverlayId};

use super::{Holder, Permits, app, members::CLIENT_ROLES};
use crate::{
    apps::Directory,
    command::{AttachOptions, Refusal},
    wire::Role,
};

/// A replica of a hosted service gets the visitors of its owner's gateways.
const ONLY_HOLDERS: &str = "only the nodes that hold its deployed content serve it";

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
            holds_content: options.holder,
            private: options.private.then(|| app.spec.revoked.clone()),
        };
        let roster = directory.roster();
        if holder.poses_as_host(app) {
            return Err(Refusal::Denied(format!("{}: {ONLY_HOLDERS}", app.app)));
        } else if let Some(missing) = self.missing_role(&holder, app, roster) {
            let denial = denial(app, roster, self.me, missing.name(), verified.first());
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
        let Some(app) = app(directory, overlay) else {
            return Ok(());
        };
        if self.admits_client(directory, overlay, self.me) {
            return Ok(());
        }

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
            directory.roster(),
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

    /// Returns the attachments that have lost their right, each with the reason.
    pub(crate) fn lapsed(&self, directory: &Directory, overlay: OverlayId) -> Vec<(u32, String)> {
        let Some(app) = app(directory, overlay) else {
            return Vec::new();
        };
        let holders = self.holders.iter().filter(|(_, it)| it.overlay == overlay);
        holders
            .filter_map(|(&att, holder)| Some((att, self.lapse(holder, app, directory.roster())?)))
            .collect()
    }

    /// Returns a role that the program needs, and that neither an audience nor its permits give.
    fn missing_role(&self, holder: &Holder, app: &App, roster: &RosterView) -> Option<PermitRole> {
        let (spec, sending) = (&app.spec, app.spec.sending_role());
        let needed = [
            (holder.role != Role::Sink).then_some(sending),
            (holder.role != Role::Source && sending == PermitRole::Send)
                .then_some(PermitRole::Receive),
        ];
        let is_granted = |role| {
            (holder.claims.iter()).any(|claim| {
                claim.role.includes(role) && claim.check_current(spec, self.now_s()).is_ok()
            })
        };

        let mut needed = needed.into_iter().flatten();
        needed.find(|&role| !spec.admits(self.me, role, roster) && !is_granted(role))
    }

    /// Returns the reason why the program must end, if there is one.
    fn lapse(&self, holder: &Holder, app: &App, roster: &RosterView) -> Option<String> {
        if holder.poses_as_host(app) {
            return Some(ONLY_HOLDERS.to_owned());
        }

        let role = self.missing_role(holder, app, roster)?;
        let claim = holder.claims.iter().find(|claim| claim.role.includes(role));
        let error = claim.and_then(|claim| claim.check_current(&app.spec, self.now_s()).err());
        Some(match error {
            Some(error) => error.to_string(),
            None => denial(app, roster, self.me, role.name(), None),
        })
    }
}

impl Holder {
    fn poses_as_host(&self, app: &App) -> bool {
        app.spec.content.is_some() && self.role != Role::Sink && !self.holds_content
    }
}

/// Explains why a program at `node` may not take `role`, and names the command that admits it.
/// `first` is the result of verifying the program's first permit.
pub(crate) fn denial(
    app: &App,
    roster: &RosterView,
    node: NodeId,
    role: &str,
    first: Option<&Result<Permit, PermitError>>,
) -> String {
    let cause = match first {
        _ if app.spec.revoked.contains(&node) => format!(", and {}", PermitError::NodeRevoked),
        None => String::new(),
        Some(Ok(permit)) => format!(", and {}", PermitError::OtherRole(permit.claim().role)),
        Some(Err(error)) => format!(", and {error}"),
    };
    let option = match role {
        "send" | "serve" => format!(" --role {role}"),
        _ => String::new(),
    };

    let (name, machine) = (&app.app, roster.word_for(node));
    format!(
        "{name} does not let this machine {role} without a permit{cause}; its owner admits it \
         with: opus-node app access {name} --add {machine}{option}"
    )
}
