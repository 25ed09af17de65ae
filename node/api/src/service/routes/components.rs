//! The permits with which a component reaches the private services of its owner.
//!
//! Any volunteer can run a component with open hosts, and can make it say anything. Only one whose
//! spec names this node as a host may therefore use the permits that this node has stored.

use opus_apps::{AppRef, PermitRole, Spec};
use opus_core::NodeId;
use opus_ipc::message::Fault;

use crate::service::{ctx::ServiceCtx, faults::parse_app};

/// Whether the applications `caller` and `service` have the same owner.
pub(super) fn have_one_owner(caller: &str, service: &str) -> bool {
    let owner_of = |name: &str| name.parse::<AppRef>().ok()?.owner;
    caller == service || owner_of(caller).is_some_and(|owner| owner_of(service) == Some(owner))
}

/// Whether the component of the application `caller` may use stored permits for `service`.
pub(super) async fn may_use_permits(
    ctx: &ServiceCtx,
    caller: &str,
    service: &str,
) -> Result<bool, Fault> {
    if !have_one_owner(caller, service) {
        return Ok(false);
    }

    let (caller, me) = (parse_app(caller)?, ctx.handle.me());
    let is_named = ctx.handle.ask(move |core| {
        let row = core.site().app(&caller);
        row.is_ok_and(|row| names_host(&row.app.spec, me))
    });
    Ok(is_named.await?)
}

fn names_host(spec: &Spec, node: NodeId) -> bool {
    spec.requires(PermitRole::Serve) && spec.may_be_hosted_by(node)
}

#[cfg(test)]
mod tests {
    use opus_apps::{Access, AppKind, Content, ContentKind, HostPermit, PeerName, Release};

    use super::*;

    #[test]
    fn only_a_restricted_spec_names_its_hosts() {
        let [host, stranger] = [1, 2].map(NodeId::from_index);
        let release = Release {
            kind: ContentKind::Wasm,
            manifest: [0; 32],
            files: 1,
            bytes: 1,
        };
        let mut content = Content::new(release, 1, PeerName(host));
        content.hosts.push(HostPermit {
            node: host,
            serial: 1,
            permit: Vec::new(),
        });
        let mut spec = Spec::new("api", AppKind::Service, 1).unwrap();
        spec.content = Some(content.into());
        assert!(!names_host(&spec, host));

        spec.access = Some(Access::OWNER_ONLY);
        assert!(names_host(&spec, host));
        assert!(!names_host(&spec, stranger));

        spec.content = None;
        assert!(!names_host(&spec, host));
    }
}
