//! `name`: lists, pins and forgets the short names of applications. With the network's key, it
//! moves and frees them for all machines, and retires applications whose keys are lost.

use std::{
    io::{self, Write},
    path::PathBuf,
};

use clap::Args;
use opus_apps::{AppRef, overlay_of};
use opus_config::wall_clock::since_1970;
use opus_ipc::{
    client::Client,
    message::{Empty, NameCheck, NameLine, NameList, Names, machines::NetworkAmend},
};
use opus_member::NetworkKey;
use serde_json::json;

use super::{
    args::Global,
    connect::{connect, view_of},
    exit::{Exit, Failure},
    network_key::NetworkKeyArg,
    output::{Output, note, table},
};

/// Options of `name`.
#[derive(Args, Clone, Debug)]
pub(super) struct NameArgs {
    /// Short name, such as web [default: list all]
    name: Option<String>,
    /// Pin the name to this application, given as name.owner
    app: Option<String>,
    /// Remove the name's pin
    #[arg(long, requires = "name", conflicts_with = "app")]
    forget: bool,
    /// The network's key: move or free the name for all machines, instead of the pin of this one
    #[arg(long, value_name = "FILE", requires = "name")]
    key: Option<PathBuf>,
}

pub(super) async fn name(
    global: &Global,
    args: &NameArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    match (args.name.clone(), args.app.clone()) {
        (Some(name), app) if args.key.is_some() => {
            return assign(&client, args, &name, app, output).await;
        }
        (Some(name), Some(app)) => {
            let line = client.set_name(&name, &app).await?;
            output.result(&line, |to| writeln!(to, "{} means {}", line.name, line.app))?;
        }
        (Some(name), None) if args.forget => {
            let mut pins = client.names().await?.into_iter();
            let pin = pins.find(|pin| AppRef::refers_to(&name, &pin.app));
            let name = pin.map_or(name, |pin| pin.name);
            client.forget_name(&name).await?;
            output.result(&Empty {}, |to| writeln!(to, "{name} is no longer pinned"))?;
        }
        (only, _) => {
            let mut lines = client.names().await?;
            let mut document = client.call(&NameList {}).await?;
            if let Some(name) = only {
                lines.retain(|line| AppRef::refers_to(&name, &line.app));
                document = Names {
                    names: lines.clone(),
                    claimed: Vec::new(),
                };
                if lines.is_empty() {
                    let message = format!("the name {name:?} is not pinned");
                    let name = name.split('.').next().unwrap_or_default();
                    let help = format!("opus-node name {name} {name}.OWNER");
                    return Err(Failure::failed(message).help(help));
                }
            }
            output.result(&document, |to| show(to, &lines))?;
        }
    }
    Ok(Exit::Done)
}

/// Retires another owner's application for good, and frees its name.
pub(super) async fn retire(
    client: &Client,
    app: &str,
    key: &NetworkKey,
    dry_run: bool,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let app = view_of(client, app).await?.app;
    let (name, owner) = split(&app)?;

    let mut amend = NetworkAmend::default();
    amend.push(key.retirement(overlay_of(&name, &owner)).encode());
    // A namesake does not have the name.
    let checked = client.call(&NameCheck { app: app.clone() }).await?;
    if checked.taken.is_none() {
        amend.push(key.assign(&name, None, next_time(checked.changed)).encode());
    }
    if !dry_run {
        client.amend_network(&amend).await?;
    }

    let done = if dry_run { "would be" } else { "is" };
    output.done(&json!({"app": app, "retired": !dry_run}), |to| {
        writeln!(
            to,
            "{app} {done} retired for good; the hosts of a store delete it after 7 days"
        )
    })
}

/// Gives `name` to `app` at all machines, or frees it.
async fn assign(
    client: &Client,
    args: &NameArgs,
    name: &str,
    app: Option<String>,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let key = NetworkKeyArg {
        key: args.key.clone(),
    }
    .load(client)
    .await?;
    let owner = match &app {
        Some(app) => {
            let (short, owner) = split(&view_of(client, app).await?.app)?;
            if short != name {
                return Err(Failure::usage(format!(
                    "the short name of {app} is {short}, not {name:?}"
                )));
            }
            Some(owner)
        }
        None if args.forget && opus_apps::is_short_name(name) => None,
        None => {
            return Err(Failure::usage(
                "--key needs a short name, and NAME.OWNER or --forget",
            ));
        }
    };

    let full = AppRef::new(name, owner.unwrap_or_default()).to_string();
    let changed = client.call(&NameCheck { app: full.clone() }).await?.changed;
    let mut amend = NetworkAmend::default();
    amend.push(key.assign(name, owner, next_time(changed)).encode());
    client.amend_network(&amend).await?;

    note(
        "a machine that has pinned this name keeps its pin, until \
         `opus-node name NAME --forget` there",
    );
    let app = owner.map(|_| full);
    output.done(&json!({"name": name, "app": app}), |to| match &app {
        Some(app) => writeln!(to, "{name} means {app} at all machines"),
        None => writeln!(to, "{name} is free; the next deployment claims it"),
    })
}

fn split(full: &str) -> Result<(String, [u8; 32]), Failure> {
    let parsed = full.parse::<AppRef>().ok();
    let parts = parsed.and_then(|app| Some((app.name, app.owner?)));
    parts.ok_or_else(|| Failure::failed(format!("the node gave no full name: {full}")))
}

/// A time after all statements about a name, whatever their signers' clocks.
fn next_time(changed_s: u64) -> u64 {
    since_1970().as_secs().max(changed_s.saturating_add(1))
}

fn show(to: &mut dyn Write, pins: &[NameLine]) -> io::Result<()> {
    if pins.is_empty() {
        return writeln!(to, "no names are pinned");
    }
    let rows = pins.iter().map(|pin| {
        let retired = if pin.retired { " (retired)" } else { "" };
        vec![pin.name.clone(), format!("{}{retired}", pin.app)]
    });
    table(to, &["NAME", "APPLICATION"], rows)
}
