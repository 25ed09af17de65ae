//! `name.list`, `name.set` and `name.forget`: the node's table of short names.

use opus_apps::AppRef;
use opus_ipc::message::{Code, Empty, Fault, NameForget, NameLine, NameSet, Names};
use opus_runtime::Core;
use opus_site::DirectoryCommand;

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

pub(super) async fn list(ctx: &ServiceCtx) -> Result<Names, Fault> {
    let names = ctx.handle.ask(|core| pins(core)).await?;
    Ok(Names { names })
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

fn pins(core: &Core) -> Vec<NameLine> {
    let line = |app: AppRef| NameLine {
        retired: core.site().app(&app).is_ok_and(|row| row.app.spec.retired),
        app: app.to_string(),
        name: app.name,
    };
    let pins = core.site().local_directory().pins;
    pins.into_iter().map(line).collect()
}
