//! `node.config`, `node.config_check`, `node.reload` and `node.limit_set`.

use opus_config::{
    keys,
    owner::{self, Change},
    preflight,
    settings::{LimitError, Settings},
};
use opus_ipc::message::{Check, Code, ConfigView, Fault, LimitsSet, NodeLimitSet, Reloaded, Role};

use super::ctx::ServiceCtx;

pub(super) async fn show(ctx: &ServiceCtx, role: Role) -> Result<ConfigView, Fault> {
    let mut settings = with_settings(ctx, |it| it.merged().settings()).await?;
    // Arguments of programs may hold secrets.
    settings.retain(|setting| role == Role::Admin || setting.key != keys::APPS_APPROVED.name);
    let working_dir = std::env::current_dir().unwrap_or_default();
    Ok(ConfigView {
        settings,
        working_dir: working_dir.display().to_string(),
    })
}

pub(super) async fn check(ctx: &ServiceCtx) -> Result<Vec<Check>, Fault> {
    with_settings(ctx, |settings| {
        let loaded = settings.read_sources();
        let mut checks = vec![preflight::sources(
            loaded.as_ref().map(|it| &it.warnings[..]),
        )];
        checks.extend(preflight::environment(&settings.current()));
        checks
    })
    .await
}

pub(super) async fn reload(ctx: &ServiceCtx) -> Result<Reloaded, Fault> {
    let reloaded = with_settings(ctx, Settings::reload).await?;
    reloaded.map_err(|error| Fault::new(Code::BadRequest, format!("nothing changed: {error}")))
}

pub(super) async fn set_limits(ctx: &ServiceCtx, params: NodeLimitSet) -> Result<LimitsSet, Fault> {
    let changes = params
        .values
        .iter()
        .map(|(key, text)| owner::change(key, text));
    let changes: Result<Vec<_>, String> = changes.collect();
    let changes = changes.map_err(|problem| Fault::new(Code::BadRequest, problem))?;
    apply(ctx, changes).await
}

/// Stores `changes` in `owner.toml`, and puts them in force.
pub(super) async fn apply(ctx: &ServiceCtx, changes: Vec<Change>) -> Result<LimitsSet, Fault> {
    let dir = ctx.process.state.clone().ok_or_else(unconfigured)?;
    let set = with_settings(ctx, move |settings| settings.set_limits(&dir, &changes));
    set.await?.map_err(|error| {
        let code = match error {
            LimitError::Config(_) => Code::BadRequest,
            LimitError::Store(_) => Code::Internal,
        };
        Fault::new(code, format!("nothing changed: {error}"))
    })
}

/// Runs `action`, which may wait for the disk, on a thread of its own.
pub(super) async fn with_settings<T: Send + 'static>(
    ctx: &ServiceCtx,
    action: impl FnOnce(&Settings) -> T + Send + 'static,
) -> Result<T, Fault> {
    let settings = ctx.process.settings.clone().ok_or_else(unconfigured)?;
    let done = tokio::task::spawn_blocking(move || action(&settings)).await;
    done.map_err(|error| Fault::new(Code::Internal, error.to_string()))
}

fn unconfigured() -> Fault {
    let msg = "this node runs inside another program, which owns its configuration";
    Fault::new(Code::Unsupported, msg)
}
