//! The `doctor` check for private services.

use opus_apps::AppRef;
use opus_ipc::message::Check;
use opus_runtime::{
    Stopped,
    permits::{PermitScope, PermitStore},
};
use opus_site::Site;

use crate::service::{checks::bad, ctx::ServiceCtx};

/// Fails if a gateway is outside the audience, or if a private replica has a public spec.
pub(super) async fn check(ctx: &ServiceCtx) -> Result<Option<Check>, Stopped> {
    let settings = ctx.process.settings.as_ref();
    let gates = settings.map(|it| it.watch().borrow().frontends.gateway.clone());
    let store = ctx.process.permits.clone();
    let check = ctx.handle.ask(move |core| {
        let mut gates = gates.iter().flatten();
        let refused = gates.find_map(|gate| refused_gateway(core.site(), &store, &gate.app));
        refused.or_else(|| public_spec(core.site()))
    });
    check.await
}

fn refused_gateway(site: &Site, store: &PermitStore, app: &AppRef) -> Option<Check> {
    let service = site.overlay_of(app).ok()?;
    let permits = store.of_service(service, PermitScope::All);
    let refusal = site.check_client(service, &permits).err()?;
    let cause = format!("the gateway for {app} refuses its clients: {refusal}");
    let fix = "ask the service's owner to admit this machine, or remove the entry";
    Some(bad("permits", cause, fix.to_owned()))
}

fn public_spec(site: &Site) -> Option<Check> {
    let row = site.attachments().into_iter().find(|it| {
        site.spec(it.overlay).is_some_and(|spec| !spec.is_private()) && site.is_private(it.overlay)
    })?;
    let cause = format!(
        "{} is private at this node, but its spec admits every node",
        row.app
    );
    let fix = "run share --private with the owner's key and repeat any app revoke, or restart \
               this share without --private";
    Some(bad("permits", cause, fix.to_owned()))
}
