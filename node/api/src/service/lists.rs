//! The keys of `node.limit_set` that edit a list: `gateway.add` and `gateway.remove`, `ban.add` and
//! `ban.remove`. Clients that rewrite a whole list would undo each other's changes.

use opus_config::{Gate, GateUrl, keys};
use opus_ipc::message::{Code, Fault, LimitsSet, NodeLimitSet, Role};
use tokio::sync::Mutex;

use super::{config, ctx::ServiceCtx};

/// Orders concurrent edits of the list.
static EDITING: Mutex<()> = Mutex::const_new(());

/// Answers `node.limit_set`.
pub(super) async fn set(ctx: &ServiceCtx, params: NodeLimitSet) -> Result<LimitsSet, Fault> {
    match Vec::from_iter(&params.values)[..] {
        [(key, entry)] if key == "gateway.add" => add(ctx, entry).await,
        [(key, url)] if key == "gateway.remove" => remove(ctx, url).await,
        [(key, app)] if key == "ban.add" => ban(ctx, app, true).await,
        [(key, app)] if key == "ban.remove" => ban(ctx, app, false).await,
        _ => config::set_limits(ctx, params).await,
    }
}

/// Adds an entry, or replaces its options. Errors: it does not open; nothing has changed.
async fn add(ctx: &ServiceCtx, entry: &str) -> Result<LimitsSet, Fault> {
    let gate: Gate = entry.parse().map_err(invalid)?;
    let _editing = EDITING.lock().await;
    let before = added(ctx).await?;
    let mut after = before.clone();
    after.retain(|it| it.url != gate.url || it.app != gate.app);
    after.push(gate.clone());
    let set = store(ctx, &after).await?;
    let all = ctx.tunnels.gateways().borrow().clone();
    let Some(failed) = all.into_iter().find(|it| it.gate == gate && !it.is_open) else {
        return Ok(set);
    };
    store(ctx, &before).await?;
    let mut fault = invalid(failed.check.cause.unwrap_or_default());
    fault.help = failed.check.fix;
    Err(fault)
}

/// Errors: no entry with this URL was added.
async fn remove(ctx: &ServiceCtx, url: &str) -> Result<LimitsSet, Fault> {
    let url: GateUrl = url.parse().map_err(invalid)?;
    let _editing = EDITING.lock().await;
    let mut gates = added(ctx).await?;
    if gates.extract_if(.., |it| it.url == url).count() == 0 {
        let mut fault = Fault::new(Code::NotFound, format!("no gateway was added for {url}"));
        let help = "if `opus-node gateway` lists it, delete it from the configuration and reload";
        fault.help = Some(help.to_owned());
        return Err(fault);
    }
    store(ctx, &gates).await
}

async fn ban(ctx: &ServiceCtx, app: &str, is_banned: bool) -> Result<LimitsSet, Fault> {
    let key = keys::HOSTING_BANNED.name;
    let _editing = EDITING.lock().await;
    let settings = config::show(ctx, Role::Admin).await?;
    let listed = settings
        .get(key)
        .and_then(|setting| setting.value.as_array());

    let mut banned = listed.cloned().unwrap_or_default();
    banned.retain(|other| other != app);
    banned.extend(is_banned.then(|| app.into()));

    let values = [(key.to_owned(), serde_json::Value::from(banned).to_string())].into();
    config::set_limits(ctx, NodeLimitSet { values }).await
}

fn invalid(cause: String) -> Fault {
    Fault::new(Code::BadRequest, cause)
}

async fn added(ctx: &ServiceCtx) -> Result<Vec<Gate>, Fault> {
    config::with_settings(ctx, |it| it.current().frontends.gateway_added.clone()).await
}

/// Stores the list, and waits until the gateways follow it.
async fn store(ctx: &ServiceCtx, gates: &[Gate]) -> Result<LimitsSet, Fault> {
    let texts: Vec<_> = gates.iter().map(Gate::to_string).collect();
    let value = (!texts.is_empty()).then(|| texts.into());
    let set = config::apply(ctx, vec![(keys::GATEWAY_ADDED.key, value)]).await?;
    let wanted = config::with_settings(ctx, opus_config::settings::Settings::watch).await?;
    let mut states = ctx.tunnels.gateways().subscribe();
    let followed = states.wait_for(|all| {
        let gates = all.iter().map(|it| &it.gate);
        gates.eq(&wanted.borrow().frontends.gateway)
    });
    drop(followed.await);
    Ok(set)
}
