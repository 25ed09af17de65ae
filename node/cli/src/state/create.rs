//! `state create`: gives an application a store without deploying a component, or changes one.

use opus_apps::{AppKind, AppRef, ContentKind, PermitRole, Spec};
use opus_ipc::client::Client;
use serde_json::json;

use super::{
    args::NewStoreArgs,
    change::{StoreChange, recover_table},
    plan::StoreWishes,
    show::show_table,
};
use crate::{
    args::Global,
    audience::find_grantees,
    connect::{connect, spec_of},
    deploy::Spread,
    exit::{Exit, Failure},
    output::{Output, warn},
    owner::{OwnedApp, Owner, succeed_retired},
    versions::catch_up,
};

pub(super) async fn create(
    global: &Global,
    args: &NewStoreArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let hosts = find_grantees(&client, &args.host).await?;
    let wishes = StoreWishes::new(&hosts, args.options)?;
    let owner = Owner::for_name(args.key.as_deref(), &args.name)?.separate(args.separate);
    let name = owner.app(&args.name)?;

    let mut known = known_service(&client, &name).await?;
    match &mut known {
        Some(known) => recover_table(&client, &owner, known).await?,
        None => owner.check_new_name(&client, &name).await?,
    }

    let change = StoreChange::new(&client, &owner, known.as_ref(), wishes)?;
    let spec = describe_next(&change, &name, known.as_ref())?;
    change.prepare(&spec).await?;
    let app = put_in_force(&change, spec).await?;
    conclude(&app, output)
}

/// The network's spec of `name`. Errors: it is of another kind than service.
pub(super) async fn known_service(client: &Client, name: &AppRef) -> Result<Option<Spec>, Failure> {
    catch_up(client, &name.to_string()).await?;
    let known = spec_of(client, &name.to_string()).await;

    match &known {
        Some(spec) if spec.kind != AppKind::Service && !spec.retired => {
            let kind = spec.kind.name();
            let message = format!("{name} has kind {kind}, but only a service has a store");
            Err(Failure::failed(message).help("choose another name"))
        }
        Some(_) | None => Ok(known),
    }
}

/// The version after `known`, with the store. Errors: it is a static site.
pub(super) fn describe_next(
    change: &StoreChange,
    name: &AppRef,
    known: Option<&Spec>,
) -> Result<Spec, Failure> {
    let Some(live) = known.filter(|spec| !spec.retired) else {
        let spec = Spec::new(&name.name, AppKind::Service, 1);
        let mut spec = spec.map_err(|error| Failure::usage(error.to_string()))?;
        change.describe(&mut spec);
        if let Some(retired) = known {
            succeed_retired(&mut spec, retired);
        }
        return Ok(spec);
    };

    let kind = live.content.as_ref().map(|content| content.current.kind);
    if kind == Some(ContentKind::Site) && live.state.is_none() {
        let message = format!("{name} is a static site, which cannot use a store");
        return Err(Failure::usage(message).help("choose another name"));
    }
    if kind.is_none() && !live.requires(PermitRole::Serve) {
        warn("with a store, each replica of this service needs a permit to serve");
    }

    let mut spec = live.clone();
    spec.version = spec.version.saturating_add(1);
    change.describe(&mut spec);
    Ok(spec)
}

/// Deploys the prepared `spec`, and waits for the store and for the holders of its component.
pub(super) async fn put_in_force(
    change: &StoreChange<'_>,
    spec: Spec,
) -> Result<OwnedApp, Failure> {
    let StoreChange { client, owner, .. } = *change;
    let mut app = owner.deploy_unless_deployed(client, spec).await?;
    owner
        .amend(client, &mut app, |spec| change.describe(spec))
        .await?;
    let table = change.table_in_force(&app)?;

    if let Some(release) = app.spec.content.as_ref().map(|content| content.current) {
        let spread = Spread {
            client,
            owner,
            release,
        };
        let lines = spread.wait(&mut app).await?;
        // The deploying node is listed too, but need not run the component.
        let is_host = |node: &str| table.hosts.iter().any(|host| host.to_string() == node);
        for line in lines
            .iter()
            .filter(|line| !line.ready && is_host(&line.node))
        {
            let problem = line.problem.as_deref().unwrap_or("it has no copy yet");
            warn(&format!(
                "{} cannot run the component: {problem}",
                line.node
            ));
        }

        if !lines.iter().any(|line| line.ready) {
            let message = format!("no host of {} has its component", app.app);
            let help = "deploy the component again, with --state";
            // The former hosts may have its only copies.
            if table.former.iter().any(|node| *node != table.node) {
                let message = format!("{message}, so the former ones stay");
                return Err(Failure::failed(message).help(help));
            }
            warn(&format!("{message}; {help}"));
        }
    }

    change.complete(&mut app).await?;
    Ok(app)
}

pub(super) fn conclude(app: &OwnedApp, output: &mut Output) -> Result<Exit, Failure> {
    let OwnedApp { app, spec } = app;
    let document = json!({"app": app, "version": spec.version, "state": spec.state});
    output.done(&document, |to| {
        writeln!(to, "{app}  version {}", spec.version)?;
        let table = spec.state.as_deref();
        table.map_or(Ok(()), |table| show_table(to, table))
    })
}
