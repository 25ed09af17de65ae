//! `name.list`, `name.check`, `name.set` and `name.forget`: the node's table of short names.

use std::collections::BTreeSet;

use opus_apps::{AppRef, PeerName};
use opus_ipc::message::{
    Code, Empty, Fault, NameCheck, NameChecked, NameForget, NameLine, NameSet, Names,
};
use opus_runtime::Core;
use opus_site::DirectoryCommand;

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

pub(super) async fn list(ctx: &ServiceCtx) -> Result<Names, Fault> {
    Ok(ctx.handle.ask(meanings).await?)
}

pub(super) async fn check(ctx: &ServiceCtx, params: &NameCheck) -> Result<NameChecked, Fault> {
    let AppRef { name, owner, .. } = parse_app(&params.app)?;
    let owner = owner.ok_or_else(|| Fault::new(Code::BadRequest, "the name lacks its owner"))?;

    let read = move |core: &mut Core| {
        core.sync_roster();
        let (site, mut checked) = (core.site(), NameChecked::default());
        if site.roster().is_closed {
            let taken = site.check_claim(&name, &owner).err();
            checked.taken = taken.map(|why| format!("the name {name} {why}"));
            let record = site.roster().names.get(&name).copied().unwrap_or_default();
            checked.claimant = record.claimant.map(|node| PeerName(node).to_string());
            checked.changed = record.changed_s;
        }
        checked
    };
    Ok(ctx.handle.ask(read).await?)
}

/// Pins a name. The spec need not have arrived, so that a node can be prepared in advance.
pub(super) async fn set(ctx: &ServiceCtx, params: NameSet) -> Result<NameLine, Fault> {
    let (NameSet { name, app }, help) = (params, "opus-node app list");
    let mut app = parse_app(&app)?;
    if app.owner.is_none() && app.names_owner() {
        let full = move |core: &mut Core| core.site().app(&app).map(|row| row.app.app.clone());
        app = ctx.handle.ask(full).await?.map_err(refused)?;
    }
    if app.owner.is_none() {
        let msg = format!("{app} lacks its owner; a pin needs the full name, {app}.OWNER");
        return Err(Fault::new(Code::BadRequest, msg).help(help));
    }
    if app.name != name {
        let msg = format!("the short name of {app} is {}, not {name:?}", app.name);
        return Err(
            Fault::new(Code::BadRequest, msg).help(format!("opus-node name {} {app}", app.name))
        );
    }
    let pinned = ctx.handle.ask(move |core| {
        core.directory_command(DirectoryCommand::Pin(app));
        pins(core).into_iter().find(|line| line.name == name)
    });
    let line = pinned.await?.ok_or_else(|| {
        Fault::new(
            Code::Quota,
            "this node has pinned the maximum number of names",
        )
        .help("opus-node name NAME --forget")
    })?;
    store(ctx).await?;
    Ok(line)
}

pub(super) async fn forget(ctx: &ServiceCtx, params: NameForget) -> Result<Empty, Fault> {
    let NameForget { name } = params;
    let forgotten = ctx.handle.ask(move |core| {
        if pins(core).iter().all(|line| line.name != name) {
            let msg = format!("the name {name:?} is not pinned");
            return Err(Fault::new(Code::NotFound, msg).help("opus-node name"));
        }
        core.directory_command(DirectoryCommand::Forget(name));
        Ok(())
    });
    forgotten.await??;
    store(ctx).await?;
    Ok(Empty {})
}

/// Stores the pin that a request's use of `app` causes, before the request can take effect.
pub(super) async fn pin_on_use(ctx: &ServiceCtx, app: Option<&str>) {
    let short = app
        .and_then(|app| parse_app(app).ok())
        .filter(|app| !app.names_owner());
    if let Some((app, specs)) = short.zip(ctx.process.specs.as_ref())
        && ctx
            .handle
            .ask(move |core| core.use_name(&app))
            .await
            .is_ok()
    {
        // A full disk must not stop applications. `status` reports it.
        specs.flush_names(&ctx.handle).await;
    }
}

async fn store(ctx: &ServiceCtx) -> Result<(), Fault> {
    if let Some(specs) = &ctx.process.specs
        && let Some(problem) = specs.flush_names(&ctx.handle).await
    {
        let msg = format!("the change may not survive a restart: {}", problem.cause);
        return Err(Fault::new(Code::Internal, msg).help(problem.fix));
    }
    Ok(())
}

/// The pins, and in a closed network the present meaning of each known application's name.
fn meanings(core: &mut Core) -> Names {
    core.sync_roster();
    let site = core.site();
    let mut lines = Names {
        names: pins(core),
        claimed: Vec::new(),
    };
    if !site.roster().is_closed {
        return lines;
    }

    let names: BTreeSet<_> = site.apps().map(|row| &row.app.spec.name).collect();
    for short in names.into_iter().flat_map(|name| name.parse::<AppRef>()) {
        if let Ok(row) = site.app(&short)
            && site.check_visible(row.app).is_ok()
        {
            let line = NameLine {
                name: short.name,
                app: row.app.app.to_string(),
                retired: row.app.spec.retired,
            };
            if !lines.names.contains(&line) {
                lines.claimed.push(line);
            }
        }
    }
    lines
}

fn pins(core: &Core) -> Vec<NameLine> {
    let line = |app: AppRef| NameLine {
        retired: core.site().app(&app).is_ok_and(|row| row.app.spec.retired),
        app: app.to_string(),
        name: app.name,
    };
    let pins = core.site().local_directory().pins;
    pins.into_iter().map(line).collect()
}
