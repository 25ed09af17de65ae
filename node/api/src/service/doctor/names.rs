//! The `doctor` check for a name that this node has claimed and lost.

use opus_apps::AppRef;
use opus_ipc::message::Check;
use opus_runtime::admission::Gatekeeper;
use opus_site::Site;

use crate::service::checks::bad;

/// Fails while an application of this node runs under a name that an earlier claim has won.
pub(super) fn check(site: &Site, gatekeeper: Option<&Gatekeeper>) -> Option<Check> {
    let admission = gatekeeper?.read();
    admission.own_claims().find_map(|(name, owner)| {
        let (roster, app) = (site.roster(), AppRef::new(name, owner));
        let record = roster.names.get(name)?;
        let winner = roster.name_of(record.claimant.or(record.bearer)?);
        if record.owner == Some(owner) || site.app(&app).ok()?.app.spec.retired {
            return None;
        }

        let cause = format!(
            "the name {name} belongs to {winner}, which bears it or claimed it first; only the \
             full name reaches this machine's application"
        );
        let fix = format!("use another name, and then: opus-node app retire {app}");
        Some(bad("names", cause, fix))
    })
}
