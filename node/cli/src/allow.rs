//! `allow`: opens ports of this machine, or its LAN, to other machines.

use std::io::{self, Write};

use opus_apps::{Audience, PeerName, RosterView};
use opus_ipc::{
    client::Client,
    message::reach::{ReachAllow, RuleLine},
};
use opus_reach::{PortSet, Rules, parse_lan};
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

    if request.remove {
        for warning in remaining_rights(&request, &audience, &rules, &population.view) {
            warn(&warning);
        }
    }
    Ok(rules)
}

/// Describes the rules of groups that still admit the machines of a removal, at its places.
fn remaining_rights(
    removal: &ReachAllow,
    audience: &Audience,
    rules: &[RuleLine],
    roster: &RosterView,
) -> Vec<String> {
    let place = |lan: Option<&str>| parse_lan(lan?).ok();
    let (lan, has_ports) = (place(removal.lan.as_deref()), removal.ports.is_some());

    let mut warnings = Vec::new();
    for rule in rules {
        let group: Audience = rule.who.parse().unwrap_or(Audience::OWNER);
        let is_covered = Rules::removal_covers(lan, has_ports, place(rule.lan.as_deref()));
        if !is_covered || !group.machines.is_empty() {
            continue;
        }

        let there = rule.lan.as_ref().map_or_default(|lan| format!("{lan} "));
        let machines = audience.machines.iter();
        for &node in machines.filter(|&&node| group.includes(node, roster)) {
            let (name, ports) = (PeerName(node), &rule.ports);
            warnings.push(format!(
                "{name} is in {group}, whose rule still allows: {there}{ports}"
            ));
        }
    }
    warnings
}

fn show_rules(to: &mut dyn Write, rules: &[RuleLine]) -> io::Result<()> {
    if rules.is_empty() {
        writeln!(
            to,
            "no rule opens a port; to add one: opus-node allow WHO 22"
        )?;
        return writeln!(to, "shares need no rule; to list them: opus-node shares");
    }
    let rows = rules.iter().map(|rule| {
        let place = rule.lan.as_deref().unwrap_or("this machine");
        vec![rule.who.clone(), place.to_owned(), rule.ports.clone()]
    });
    table(to, &["WHO", "WHERE", "PORTS"], rows)
}

#[cfg(test)]
mod tests {
    use opus_core::NodeId;

    use super::*;

    const LAPTOP: NodeId = NodeId([1; 32]);

    /// The rights of the laptop that `allow laptop WORDS --remove` reports.
    fn remaining(words: &[&str]) -> Vec<String> {
        let roster = RosterView {
            groups: [("staff".to_owned(), [LAPTOP].into())].into(),
            ..RosterView::default()
        };
        let rules = [
            ("staff", None, "22"),
            ("staff", Some("192.168.1.12/32"), "631"),
            ("kiosks", None, "80"),
        ];
        let rules = rules.map(|(who, lan, ports)| RuleLine {
            who: who.to_owned(),
            lan: lan.map(str::to_owned),
            ports: ports.to_owned(),
        });
        let args = AllowArgs {
            who: None,
            words: words.iter().map(|&word| word.to_owned()).collect(),
            remove: true,
        };
        let laptop = Audience {
            machines: [LAPTOP].into(),
            ..Audience::OWNER
        };

        let start = format!(
            "{} is in staff, whose rule still allows: ",
            PeerName(LAPTOP)
        );
        let warnings = remaining_rights(&args.request().unwrap(), &laptop, &rules, &roster);
        warnings
            .iter()
            .map(|line| line.replace(&start, ""))
            .collect()
    }

    #[test]
    fn removal_warns_of_a_groups_overlapping_lan() {
        for lan in ["192.168.1.12", "192.168.1.12/32", "192.168.1.0/24"] {
            assert_eq!(remaining(&[lan]), ["192.168.1.12/32 631"], "{lan}");
        }
        assert!(remaining(&["192.168.2.0/24"]).is_empty());
    }

    #[test]
    fn only_a_full_removal_warns_of_all_places() {
        assert_eq!(remaining(&[]), ["22", "192.168.1.12/32 631"]);
        assert_eq!(remaining(&["22"]), ["22"]);
    }
}
