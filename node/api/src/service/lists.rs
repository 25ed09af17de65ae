//! The keys of `node.limit_set` that edit a list: `gateway.add` and `gateway.remove`, `ban.add` and
//! `ban.remove`. Clients that rewrite a whole list would undo each other's changes.

use std::{sync::Arc, time::Duration};

use opus_config::{Gate, GateAccess, GateUrl, keys};
use opus_ipc::message::{Code, Fault, LimitsSet, NodeLimitSet, Role};
use opus_runtime::tunnel::only_port;
use opus_site::Refusal;
use tokio::sync::Mutex;

use super::{config, ctx::ServiceCtx};

/// How long `gateway.add` waits for the ports of a service. Later, its first replica decides.
const PORTS_WAIT: Duration = Duration::from_secs(2);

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

/// Adds an entry, or replaces its options. Errors: it is denied or does not open; nothing changes.
async fn add(ctx: &ServiceCtx, entry: &str) -> Result<LimitsSet, Fault> {
    let mut gate: Gate = entry.parse().map_err(invalid)?;
    let _editing = EDITING.lock().await;
    let before = added(ctx).await?;
    let mut after = before.clone();
    let is_same = |other: &mut Gate| other.url == gate.url && other.app == gate.app;
    let replaced = after.extract_if(.., is_same).last();
    complete(ctx, &mut gate, replaced.as_ref()).await?;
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

/// States the visitors and the port of a new entry. By default, they are those of the one that it
/// replaces, so that an omitted option opens nothing.
async fn complete(ctx: &ServiceCtx, gate: &mut Gate, replaced: Option<&Gate>) -> Result<(), Fault> {
    if gate.stated_access().is_none() {
        gate.set_access(replaced.map_or(GateAccess::WhileWide, Gate::access));
    }
    if let Some(port) = gate.port().or(replaced.and_then(Gate::port)) {
        gate.set_port(port);
    }

    let entry = match ctx.tunnels.admit_entry(gate).await {
        Ok(entry) => entry,
        Err(Refusal::Denied(cause)) => return Err(Fault::new(Code::Denied, cause)),
        // The entry waits for its spec.
        Err(_) => return Ok(()),
    };
    let mut port = entry.port;
    if port.is_none()
        && let Ok(service) = ctx
            .handle
            .ask(move |core| core.subscribe(&entry.app))
            .await?
    {
        service.wait(PORTS_WAIT).await;
        let replicas = Arc::clone(&service.watch().borrow().replicas);
        let ports = replicas.iter().flat_map(|replica| &replica.first_ports);
        let only = only_port(gate, &ports.copied().collect());
        port = only.map_err(|refusal| invalid(refusal.to_string()))?;
    }

    if let Some(port) = port {
        gate.set_port(port);
    }
    Ok(())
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
