//! `group`: lists the groups of a closed network, and adds and removes their machines.

use opus_api::page::words;
use opus_apps::{is_group_name, pasted};
use opus_ipc::{
    client::Client,
    message::machines::{MachineLine, NetworkAmend},
};
use opus_member::names;
use serde_json::json;

use super::{
    args::Global,
    audience::Population,
    connect::connect,
    exit::{Exit, Failure},
    identify::parse_node,
    members::{bearer_of, find_machine, next_time},
    network_key::{NetworkKeyArg, require_closed},
    output::{Output, table},
};

/// Options of `group`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct GroupArgs {
    #[command(subcommand)]
    command: Option<GroupCommand>,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum GroupCommand {
    /// Put machines into a group, which this creates if necessary; needs the network's key
    Add(GroupChange),
    /// Take machines out of a group, and cut what it has let them use; needs the network's key
    Remove(GroupChange),
}

#[derive(Clone, Debug, clap::Args)]
struct GroupChange {
    /// Name of the group
    #[arg(value_parser = parse_group)]
    group: String,
    /// Names or peer ids of the machines
    #[arg(required = true, value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,
    #[command(flatten)]
    key: NetworkKeyArg,
}

/// Applies the subcommand, and lists its group or all.
pub(super) async fn group(
    global: &Global,
    args: &GroupArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    require_closed(&client).await?;
    let only = match &args.command {
        Some(GroupCommand::Add(change)) => Some(change.apply(&client, true).await?),
        Some(GroupCommand::Remove(change)) => Some(change.apply(&client, false).await?),
        None => None,
    };

    let Population { mut machines, view } = Population::read(&client).await?;
    words::sort_machines(&mut machines, "");
    let (mut documents, mut rows) = (Vec::new(), Vec::new());
    for group in view.groups.keys() {
        if only.is_some_and(|only| only != group) {
            continue;
        }
        let is_in = |machine: &&MachineLine| machine.groups.contains(group);
        let inside: Vec<_> = machines.iter().filter(is_in).collect();

        let listed = inside
            .iter()
            .map(|machine| json!({"peer": machine.peer, "name": machine.name}));
        documents.push(json!({"name": group, "machines": listed.collect::<Vec<_>>()}));
        let peers: Vec<_> = inside.iter().map(|machine| machine.peer.as_str()).collect();
        rows.push(vec![group.clone(), peers.join(" ")]);
    }

    output.done(&json!({"groups": documents}), |to| {
        if rows.is_empty() {
            return writeln!(
                to,
                "no groups; to add one: opus-node group add GROUP MACHINE"
            );
        }
        table(to, &["GROUP", "MACHINES"], rows.into_iter())
    })
}

/// Reads the name of a group.
pub(super) fn parse_group(text: &str) -> Result<String, &'static str> {
    let name = names::folded(&pasted::bare(text));
    is_group_name(&name).then_some(name).ok_or(
        "a group's name has 1 to 32 of a-z, 0-9 and -, and is not members, anyone, any, owner \
         or all",
    )
}

/// Errors: a new group would take the name of a machine or an application.
pub(super) async fn check_group_name(
    client: &Client,
    population: &Population,
    group: &str,
) -> Result<(), Failure> {
    let apps = client.names().await?;
    let bearer = if population.view.has_group(group) {
        return Ok(());
    } else if bearer_of(group, &population.machines).is_some() {
        "a machine"
    } else if apps.iter().any(|line| line.name == group && !line.retired) {
        "an application"
    } else {
        return Ok(());
    };
    let message = format!("{group} is the name of {bearer}");
    Err(Failure::failed(message)
        .unchanged()
        .help("choose another name for the group"))
}

impl GroupChange {
    /// Returns the group.
    async fn apply(&self, client: &Client, is_in: bool) -> Result<&String, Failure> {
        let (key, group) = (self.key.load(client).await?, &self.group);
        let population = Population::read(client).await?;
        if is_in {
            check_group_name(client, &population, group).await?;
        } else if !population.view.groups.contains_key(group) {
            return Err(
                Failure::failed(format!("there is no group {group}")).help("opus-node group")
            );
        }

        let mut amend = NetworkAmend::default();
        for text in self.machines.iter().filter(|text| !text.trim().is_empty()) {
            let machine = find_machine(client, text, &population.machines).await?;
            if is_in && !machine.is_current() {
                let message = format!("{text} is no longer a machine of this network");
                return Err(Failure::failed(message).unchanged());
            }
            let node = parse_node(&machine.peer)?;
            amend.push(
                key.set_group(node, group, is_in, next_time(machine))
                    .encode(),
            );
        }
        client.amend_network(&amend).await?;
        Ok(group)
    }
}
