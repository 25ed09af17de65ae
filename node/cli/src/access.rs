//! `app access`: lists and changes the audiences of an application.

use std::path::PathBuf;

use opus_apps::{AppKind, Audience, Circle, PeerName, PermitRole, Spec};
use opus_ipc::client::Client;
use serde_json::json;

use super::{
    args::Global,
    audience::Population,
    connect::{connect, spec_in, view_of},
    deploy::renew_holders,
    exit::{Exit, Failure},
    output::{Output, columns, note},
    owner::{OwnedApp, Owner, key_or_default},
    show::revoked_names,
    versions::{catch_up, unreadable},
};

/// Options of `app access`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct AccessChangeArgs {
    /// Application, as name or name.owner
    app: String,
    /// Admit machines, groups, members or anyone, with commas between. This ends a revocation
    #[arg(long, value_name = "WHO")]
    add: Vec<String>,
    /// Take them out of the audience, which cuts their connections
    #[arg(long, value_name = "WHO")]
    remove: Vec<String>,
    /// The audience to change [default: connect for a service, and else receive]
    #[arg(long, ignore_case = true, value_parser = ["send", "serve", "receive", "connect"])]
    role: Option<String>,
    /// Key file of the owner [default: the one that share and deploy create]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

/// A change of one audience.
struct AudienceChange<'a> {
    population: &'a Population,
    /// `None`: the clients or the receivers.
    role: Option<PermitRole>,
    added: Option<Audience>,
    removed: Option<Audience>,
}

pub(super) async fn access(
    global: &Global,
    args: &AccessChangeArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let population = Population::read(&client).await?;
    let view = view_of(&client, &args.app).await?;
    let OwnedApp { app, spec } = if args.add.is_empty() && args.remove.is_empty() {
        OwnedApp {
            spec: spec_in(&view).map_err(unreadable)?,
            app: view.app,
        }
    } else {
        change(&client, &population, &view.app, args).await?
    };

    let (sending, is_closed) = (spec.sending_role(), population.view.is_closed);
    let audiences = [
        (users_key(&spec), spec.users()),
        (sending.name(), spec.audience(sending)),
    ];
    let mut document =
        json!({"app": app, "version": spec.version, "revoked": revoked_names(&spec)});
    let mut rows = Vec::new();
    for (key, audience) in audiences {
        let text = audience.resolved(is_closed).to_string();
        document[key] = Audience::words(&text).collect();
        rows.push(vec![format!("  {key}"), text]);
    }
    if !spec.revoked.is_empty() {
        rows.push(vec!["  revoked".to_owned(), revoked_names(&spec).join(",")]);
    }
    output.done(&document, |to| {
        writeln!(to, "{app}  version {}", spec.version)?;
        columns(to, &rows)
    })
}

async fn change(
    client: &Client,
    population: &Population,
    app: &str,
    args: &AccessChangeArgs,
) -> Result<OwnedApp, Failure> {
    let owner = Owner::of_app(&key_or_default(args.key.as_deref())?, app)?;
    catch_up(client, app).await?;
    let mut found = owner.find(client, app).await?;

    let mut change = AudienceChange {
        population,
        role: role_of(args.role.as_deref(), &found)?,
        added: None,
        removed: None,
    };
    if !args.add.is_empty() {
        change.added = Some(population.grantees(client, &args.add.join(",")).await?);
    }
    if !args.remove.is_empty() {
        change.removed = Some(population.audience(client, &args.remove.join(",")).await?);
    }
    change.check(&found)?;

    let apply = |spec: &mut Spec| {
        change.apply(spec);
        renew_holders(client, &owner, spec);
    };
    owner.amend(client, &mut found, apply).await?;
    Ok(found)
}

/// Errors: the application has no such role, or its nodes are not chosen by an audience.
fn role_of(given: Option<&str>, app: &OwnedApp) -> Result<Option<PermitRole>, Failure> {
    let OwnedApp { app, spec } = app;
    let (sending, users) = (spec.sending_role(), users_key(spec));
    match given.map(str::to_ascii_lowercase) {
        _ if spec.retired => Err(Failure::failed(format!("{app} is retired"))),
        None => Ok(None),
        Some(role) if role == users => Ok(None),
        Some(role) if role != sending.name() => Err(Failure::usage(format!(
            "{app} has kind {}, whose roles are {users} and {sending}",
            spec.kind.name()
        ))),
        Some(_) if spec.content.is_some() => {
            let message = format!("only the hosts of its content serve {app}");
            Err(Failure::usage(message).help("name them with opus-node deploy --host"))
        }
        Some(_) => Ok(Some(sending)),
    }
}

fn users_key(spec: &Spec) -> &'static str {
    if spec.kind == AppKind::Service {
        "connect"
    } else {
        "receive"
    }
}

impl AudienceChange<'_> {
    /// Errors: a removal would leave its subject in the audience, or the result is invalid.
    fn check(&self, app: &OwnedApp) -> Result<(), Failure> {
        let OwnedApp { app, spec } = app;
        let mut next = spec.clone();
        self.apply(&mut next);
        let checked = next.check().and_then(|()| next.check_component_access());
        checked.map_err(|error| Failure::failed(error.to_string()).unchanged())?;
        let Some(removed) = &self.removed else {
            return Ok(());
        };

        let (before, after) = (self.audience(spec), self.audience(&next));
        let groups = removed.groups.iter().map(|group| {
            let is_listed = before.groups.contains(group);
            (group.clone(), is_listed, !after.is_narrow())
        });
        let machines = removed.machines.iter().map(|&node| {
            let view = &self.population.view;
            let stays = match self.role {
                Some(role) => next.admits(node, role, view),
                None if next.kind == AppKind::Service => next.admits_client(node, view),
                None => next.admits(node, PermitRole::Receive, view),
            };
            (
                PeerName(node).to_string(),
                before.machines.contains(&node),
                stays,
            )
        });
        for (name, is_listed, stays) in groups.chain(machines) {
            let message = if stays {
                format!("{name} keeps its access to {app}, by the audience {after} or another role")
            } else {
                format!("the audience {before} of {app} does not list {name}")
            };
            if !is_listed {
                return Err(Failure::failed(message).unchanged().help(format!(
                    "remove what includes it, or bar one machine and its permits: \
                     opus-node app revoke {app} --node PEER"
                )));
            } else if stays {
                note(&message);
            }
        }

        let circle = removed.resolved(self.population.view.is_closed).circle;
        if *removed == Audience::OWNER {
            Err(Failure::usage("the owner is in every audience"))
        } else if circle == Circle::Members && after.circle == Circle::Anyone {
            Err(Failure::failed("anyone includes the members")
                .unchanged()
                .help("--remove anyone"))
        } else {
            Ok(())
        }
    }

    fn apply(&self, spec: &mut Spec) {
        let is_closed = self.population.view.is_closed;
        let mut audience = self.audience(spec);
        if let Some(removed) = &self.removed {
            audience
                .groups
                .retain(|group| !removed.groups.contains(group));
            audience
                .machines
                .retain(|node| !removed.machines.contains(node));
            if removed.resolved(is_closed).circle >= audience.circle {
                audience.circle = Circle::Owner;
            }
        }
        if let Some(added) = &self.added {
            audience.add(added);
            spec.revoked.retain(|node| !added.machines.contains(node));
        }

        match self.role {
            _ if audience == self.audience(spec) => {}
            Some(role) => *spec.access.get_or_insert_default().of_mut(role) = audience,
            None => spec.set_users(audience),
        }
    }

    fn audience(&self, spec: &Spec) -> Audience {
        let audience = self.role.map_or(spec.users(), |role| spec.audience(role));
        audience.resolved(self.population.view.is_closed)
    }
}
