//! `allow`: opens ports of this machine, or its LAN, to other machines.

use std::io::{self, Write};

use opus_ipc::{
    client::Client,
    message::reach::{ReachAllow, RuleLine},
};
use opus_reach::{PortSet, parse_lan};
use serde_json::json;

use super::{
    args::Global,
    audience::Population,
    connect::connect,
    exit::{Exit, Failure},
    output::{Output, table, warn},
};

/// Options of `allow`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct AllowArgs {
    /// Machines, groups, members or anyone, with commas between [default: list the rules]
    who: Option<String>,
    /// Ports: 22, 6000-6010, 53/udp or all. After a block or an address, such as 192.168.1.0/24,
    /// they are those of that LAN, and default to all
    #[arg(value_name = "PORT")]
    words: Vec<String>,
    /// Close these ports, or all, and cut their connections
    #[arg(long, requires = "who")]
    remove: bool,
}

impl AllowArgs {
    /// The request, still without its audience.
    fn request(&self) -> Result<ReachAllow, Failure> {
        let is_address = |word: &String| word.contains('.') || word.contains("::");
        let (lan, ports) = match &self.words[..] {
            [first, ports @ ..] if is_address(first) => (Some(first.clone()), ports),
            ports => (None, ports),
        };
        if ports.iter().any(is_address) {
            let message =
                "a rule is for this machine or for one LAN, which stands before its ports";
            return Err(Failure::usage(message).help("opus-node allow WHO 192.168.1.0/24 80 443"));
        }

        let ports = match (ports, &lan) {
            ([], _) if self.remove => None,
            ([], Some(_)) => Some("all".to_owned()),
            ([], None) => return Err(Failure::usage("name the ports to open, such as 22, or all")),
            _ => Some(ports.join(" ")),
        };
        let usage = |error: &dyn ToString| Failure::usage(error.to_string());
        (lan.as_deref().map(parse_lan).transpose()).map_err(|error| usage(&error))?;
        (ports.as_deref().map(str::parse::<PortSet>).transpose()).map_err(|error| usage(&error))?;

        Ok(ReachAllow {
            who: String::new(),
            lan,
            ports,
            remove: self.remove,
        })
    }
}

/// Applies the change, if any, and lists all rules.
pub(super) async fn allow(
    global: &Global,
    args: &AllowArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let view = if let Some(who) = &args.who {
        let request = args.request()?;
        change(&connect(global).await?, who, request).await?
    } else {
        connect(global).await?.reach().await?.rules
    };
    output.done(&json!({"rules": view}), |to| show_rules(to, &view))
}

async fn change(
    client: &Client,
    who: &str,
    mut request: ReachAllow,
) -> Result<Vec<RuleLine>, Failure> {
    let population = Population::read(client).await?;
    let audience = if request.remove {
        population.audience(client, who).await?
    } else {
        population.grantees(client, who).await?
    };
    request.who = audience.to_string();
    let rules = client.call(&request).await?.rules;

    for rule in rules
        .iter()
        .filter(|rule| request.remove && rule.lan == request.lan)
    {
        let others: opus_apps::Audience = rule.who.parse().unwrap_or(opus_apps::Audience::OWNER);
        let mut machines = audience
            .machines
            .iter()
            .filter(|_| others.machines.is_empty());
        if let Some(&node) = machines.find(|&&node| others.includes(node, &population.view)) {
            let (name, ports) = (opus_apps::PeerName(node), &rule.ports);
            warn(&format!(
                "{name} is in {others}, whose rule still allows: {ports}"
            ));
        }
    }
    Ok(rules)
}

fn show_rules(to: &mut dyn Write, rules: &[RuleLine]) -> io::Result<()> {
    if rules.is_empty() {
        return writeln!(to, "no port is open; to open one: opus-node allow WHO 22");
    }
    let rows = rules.iter().map(|rule| {
        let place = rule.lan.as_deref().unwrap_or("this machine");
        vec![rule.who.clone(), place.to_owned(), rule.ports.clone()]
    });
    table(to, &["WHO", "WHERE", "PORTS"], rows)
}
