//! `name`: lists, pins and forgets the short names of applications.

use std::io::{self, Write};

use clap::Args;
use opus_apps::AppRef;
use opus_ipc::message::{Empty, NameLine, Names};

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::{Output, table},
};

/// Options of `name`.
#[derive(Args, Clone, Debug)]
pub(super) struct NameArgs {
    /// Short name, such as web [default: list all pins]
    name: Option<String>,
    /// Pin the name to this application, given as name.owner
    app: Option<String>,
    /// Remove the name's pin
    #[arg(long, requires = "name", conflicts_with = "app")]
    forget: bool,
}

pub(super) async fn name(
    global: &Global,
    args: &NameArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    match (args.name.clone(), args.app.clone()) {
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
            let names = client.names().await?;
            let mut pins = Names { names };
            if let Some(name) = only {
                pins.names
                    .retain(|line| AppRef::refers_to(&name, &line.app));
                if pins.names.is_empty() {
                    let message = format!("the name {name:?} is not pinned");
                    let name = name.split('.').next().unwrap_or_default();
                    let help = format!("opus-node name {name} {name}.OWNER");
                    return Err(Failure::failed(message).help(help));
                }
            }
            output.result(&pins, |to| show(to, &pins.names))?;
        }
    }
    Ok(Exit::Done)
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
