//! The audience of a share. A new name or a new port has no default.

use std::collections::BTreeSet;

use opus_apps::{Audience, Spec};
use opus_ipc::client::Client;

use super::{
    args::ShareArgs,
    port::{ServerPort, ServerRange},
};
use crate::{
    audience::Population,
    exit::{Exit, Failure},
};

/// The variable that stands for `--to` where one is needed.
const VARIABLE: &str = "OPUS_SHARE_TO";

/// Returns the audience of a new service. Errors: the user has chosen none.
pub(super) async fn of_new(
    client: &Client,
    population: &Population,
    args: &ShareArgs,
) -> Result<Audience, Failure> {
    if let Some(asked) = args.audience.resolve(client).await? {
        return Ok(asked);
    }
    if args.private {
        return Ok(Audience::OWNER);
    }

    let choices = if population.view.is_closed {
        "--to MACHINE,GROUP  these machines and groups\n  \
         --to members        all machines of the network, except guests\n  \
         --to anyone         guests too"
    } else {
        "--to PEER,PEER      these nodes\n  \
         --to anyone         every node; in this open network, also strangers nearby"
    };
    of_variable(client, population).await?.ok_or_else(|| {
        Failure::usage(format!(
            "say who may connect:\n  {choices}\n  --private           only you, until \
             `opus-node app access` adds others"
        ))
    })
}

/// Checks that the ports of `args` may join the existing service `app`, and get its audience.
pub(super) async fn check_existing(
    client: &Client,
    population: &Population,
    args: &ShareArgs,
    app: &str,
    spec: &Spec,
) -> Result<(), Failure> {
    if let Some(asked) = args.audience.resolve(client).await? {
        return population.require_same(app, spec, &asked);
    }
    let known = known_ports(client, app, spec).await;
    let new = args.ports().map(name_of).find(|port| !known.contains(port));
    // A spec from a file lists no ports, and its owner has written the audience there.
    if known.is_empty() && !args.private {
        return Ok(());
    }
    let Some(port) = new else {
        return Ok(());
    };

    if args.private && spec.is_private() {
        return population.require_same(app, spec, &Audience::OWNER);
    } else if args.private {
        return Ok(());
    }
    if let Some(asked) = of_variable(client, population).await? {
        return population.require_same(app, spec, &asked);
    }
    let users = spec.users().resolved(population.view.is_closed);
    let message = format!("port {port} is new for {app}, whose audience is {users}");
    Err(Failure::new(Exit::Usage, message).help(format!(
        "add --to {users} if all these may connect to it, or choose another --name"
    )))
}

/// The ports that the spec lists. It may lack those of this node's kept shares.
async fn known_ports(client: &Client, app: &str, spec: &Spec) -> BTreeSet<String> {
    let mut ports = spec.ports.clone();
    let kept = client.shares().await.unwrap_or_default().shares;
    for line in kept
        .iter()
        .filter(|line| line.kind == "share" && line.app == app)
    {
        let ranges = line
            .ports
            .iter()
            .flat_map(|text| text.parse::<ServerRange>());
        ports.extend(ranges.flat_map(|range| range.0).map(|port| name_of(&port)));
    }
    ports
}

/// The form of a port in [`Spec::ports`].
pub(super) fn name_of(port: &ServerPort) -> String {
    format!("{}{}", port.map.client, port.map.suffix())
}

async fn of_variable(
    client: &Client,
    population: &Population,
) -> Result<Option<Audience>, Failure> {
    let text = std::env::var(VARIABLE).unwrap_or_default();
    if text.trim().is_empty() {
        return Ok(None);
    }
    let audience = population.grantees(client, &text).await;
    audience.map(Some).map_err(|mut failure| {
        failure.message = format!("{VARIABLE}: {}", failure.message);
        failure
    })
}
