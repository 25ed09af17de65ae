//! `members`: lists, renames, forgets and confirms the machines of a closed network.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use opus_api::page::words::{self, count, moment};
use opus_apps::PeerName;
use opus_config::wall_clock::since_1970;
use opus_ipc::{
    client::Client,
    message::{
        NameCheck, NodePeers,
        machines::{MachineLine, MachineList, NetworkAmend},
        network::{NetworkUpdate, NetworkView},
    },
};
use opus_member::names;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{
    args::Global,
    audience::Population,
    connect::connect,
    exit::{Exit, Failure},
    identify::{find_node, parse_node},
    network_key::{NetworkKeyArg, require_closed},
    output::{Output, ask, note, print_error, table, warn},
};

/// Members dial their server at least every 8 s, and a dial may take 10 s.
const MEMBER_WAIT: Duration = Duration::from_secs(20);
/// A connected member has told all that it knows by then.
const COMPARISON_WAIT: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Options of `members`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct MembersArgs {
    #[command(subcommand)]
    command: Option<MembersCommand>,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum MembersCommand {
    /// Give a machine another name; needs the network's key
    Rename {
        /// Its name or peer id
        peer: String,
        /// The new name
        #[arg(value_name = "NAME", value_parser = names::new_name)]
        new: String,
        #[command(flatten)]
        key: NetworkKeyArg,
    },
    /// Take machines off the list, and free their names. Unlike `expel`, this lets them return
    Forget {
        /// Their names or peer ids
        #[arg(required = true, value_name = "PEER")]
        peers: Vec<String>,
        #[command(flatten)]
        key: NetworkKeyArg,
    },
    /// Give members certificates from this node, so that their inviter can be expelled
    Confirm {
        /// Their names or peer ids [default: all members that other nodes have admitted]
        #[arg(value_name = "PEER")]
        peers: Vec<String>,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        key: NetworkKeyArg,
    },
}

/// Prints all machines and this node's open codes, or changes the list.
pub(super) async fn members(
    global: &Global,
    args: &MembersArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    require_closed(&client).await?;
    let Some(command) = &args.command else {
        return list(&client, output).await;
    };

    match command {
        MembersCommand::Rename { peer, new, key } => rename(&client, peer, new, key, output).await,
        MembersCommand::Forget { peers, key } => forget(&client, peers, key, output).await,
        MembersCommand::Confirm { peers, yes, key } => {
            confirm(&client, peers, *yes, key, output).await
        }
    }
}

/// The current machine that has this name.
pub(super) fn bearer_of<'a>(name: &str, machines: &'a [MachineLine]) -> Option<&'a MachineLine> {
    machines.iter().find(|machine| {
        machine.is_current()
            && machine.name.as_deref().map(names::folded) == Some(names::folded(name))
    })
}

/// Errors: `name` belongs to a group, or to an application that the machine `peer` would displace.
/// A replacement takes over the name of its predecessor's application.
pub(super) async fn check_machine_name(
    client: &Client,
    name: &str,
    peer: Option<&str>,
) -> Result<(), Failure> {
    let (name, population) = (names::folded(name), Population::read(client).await?);
    let was_borne =
        |machine: &MachineLine| machine.name.as_deref().map(names::folded).as_ref() == Some(&name);
    let apps = client.names().await?;
    let mut displaces = false;
    if let Some(line) = apps
        .into_iter()
        .find(|line| line.name == name && !line.retired)
    {
        let claimant = client.call(&NameCheck { app: line.app }).await?.claimant;
        let is_own = peer.is_some() && claimant.as_deref() == peer;
        displaces = !is_own && !population.machines.iter().any(was_borne);
    }

    let bearer = if population.view.has_group(&name) {
        "a group"
    } else if displaces {
        "an application"
    } else {
        return Ok(());
    };
    Err(Failure::failed(format!("{name} is the name of {bearer}"))
        .unchanged()
        .help(format!(
            "choose another name; or free an application's: \
         opus-node name {name} --forget --key NETWORK_KEY"
        )))
}

/// A machine's name and id, for messages.
pub(super) fn mention(machine: &MachineLine) -> String {
    match &machine.name {
        Some(name) => format!("{name} ({})", words::short_id(&machine.peer)),
        None => machine.peer.clone(),
    }
}

/// Gives the members of a restored or replaced server the time to tell it what it has missed.
pub(super) async fn wait_for_members(client: &Client) -> Result<(), Failure> {
    let mut deadline = Instant::now() + MEMBER_WAIT;
    while Instant::now() < deadline && client.machines(false).await?.in_doubt {
        if !client.call(&NodePeers {}).await?.is_empty() {
            deadline = deadline.min(Instant::now() + COMPARISON_WAIT);
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn list(client: &Client, output: &mut Output) -> Result<Exit, Failure> {
    let view = client.network().await?;
    let MachineList {
        mut machines,
        in_doubt,
        ..
    } = client.machines(true).await?;
    let me = client.welcome().node;
    words::sort_machines(&mut machines, &me);

    let now_s = since_1970().as_secs();
    output.result(&document(&view, &machines), |to| {
        let listed = machines.iter().filter(|machine| !machine.forgotten);
        show_machines(to, listed, &me, now_s)?;
        show_codes(to, &view, now_s)
    })?;

    if machines.iter().any(|machine| machine.name_shared) {
        warn("an ambiguous name selects no machine; try: opus-node members rename PEER NAME");
    }
    if in_doubt {
        note(
            "no earlier member has reached this node since it was restored or set up, so the \
             list may be outdated, and codes from a backup admit no node",
        );
    }
    Ok(Exit::Done)
}

async fn rename(
    client: &Client,
    peer: &str,
    name: &str,
    key: &NetworkKeyArg,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let key = key.load(client).await?;
    let machines = client.machines(false).await?.machines;
    let machine = find_machine(client, peer, &machines).await?;

    let is_other = |other: &&MachineLine| other.peer != machine.peer;
    let others: Vec<_> = machines.iter().filter(is_other).cloned().collect();
    if let Some(bearer) = bearer_of(name, &others) {
        let message = format!("{} has that name", mention(bearer));
        return Err(Failure::failed(message).help("rename or forget that machine first"));
    }
    check_machine_name(client, name, Some(&machine.peer)).await?;
    let mut ids = machines.iter().flat_map(|other| parse_node(&other.peer));
    if ids.any(|node| names::is_short_id(name, node, names::ID_LETTERS)) {
        return Err(Failure::usage(names::NameError::LikeId.to_string()));
    }

    let mut amend = NetworkAmend::default();
    amend.push(
        key.rename(
            parse_node(&machine.peer)?,
            name.to_owned(),
            next_time(machine),
        )
        .encode(),
    );
    client.amend_network(&amend).await?;
    output.done(&json!({"peer": machine.peer, "name": name}), |to| {
        writeln!(to, "{} is now {name}", machine.peer)
    })
}

async fn forget(
    client: &Client,
    peers: &[String],
    key: &NetworkKeyArg,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let key = key.load(client).await?;
    let machines = client.machines(true).await?.machines;

    let (mut amend, mut forgotten) = (NetworkAmend::default(), Vec::new());
    for peer in peers {
        let machine = find_machine(client, peer, &machines).await?;
        if machine.online {
            let message = format!("{} is online; nothing has changed", mention(machine));
            return Err(Failure::failed(message)
                .help("opus-node expel, or opus-node leave at that machine"));
        }
        amend.push(
            key.forget(parse_node(&machine.peer)?, next_time(machine))
                .encode(),
        );
        forgotten.push(machine);
    }
    client.amend_network(&amend).await?;

    if forgotten.iter().any(|machine| machine.state != "expelled") {
        note("a forgotten machine can return, without its name; `opus-node expel` keeps it out");
    }
    let ids: Vec<_> = forgotten.iter().map(|machine| &machine.peer).collect();
    output.done(&json!({"forgotten": ids}), |to| {
        forgotten
            .iter()
            .try_for_each(|machine| writeln!(to, "forgot {}", mention(machine)))
    })
}

async fn confirm(
    client: &Client,
    peers: &[String],
    yes: bool,
    key: &NetworkKeyArg,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let key = key.load(client).await?;
    wait_for_members(client).await?;
    let list = client.machines(true).await?;
    if list.in_doubt {
        return Err(uninformed());
    }

    let me = client.welcome().node;
    let mut chosen = Vec::new();
    for peer in peers {
        chosen.push(find_machine(client, peer, &list.machines).await?);
    }
    if let Some(expelled) = chosen.iter().find(|machine| machine.state == "expelled") {
        return Err(Failure::failed(format!(
            "{} is expelled; nothing has changed",
            mention(expelled)
        )));
    }
    if peers.is_empty() {
        let members = list
            .machines
            .iter()
            .filter(|machine| machine.state == "member" && !machine.forgotten);
        chosen.extend(members.filter(|machine| {
            !machine.inviter && machine.peer != me && !machine.inviters.contains(&me)
        }));
        review(&chosen, &me, yes)?;
    }

    let update = NetworkUpdate {
        permit: Some(key.permit(client.welcome().id).encode()),
        ..NetworkUpdate::default()
    };
    client.update_network(&update).await?;
    let mut amend = NetworkAmend::default();
    amend.confirm = chosen.iter().map(|machine| machine.peer.clone()).collect();
    client.amend_network(&amend).await?;
    // The groups that a code has given end with its inviter.
    for machine in chosen.iter().filter(|machine| !machine.groups.is_empty()) {
        let (node, mut groups) = (parse_node(&machine.peer)?, NetworkAmend::default());
        for group in &machine.groups {
            groups.push(
                key.set_group(node, group, true, next_time(machine))
                    .encode(),
            );
        }
        client.amend_network(&groups).await?;
    }

    output.done(&json!({"confirmed": amend.confirm}), |to| {
        writeln!(to, "confirmed {}", count(chosen.len() as u64, "member"))
    })
}

/// A stolen inviter may have admitted strangers, so the key's holder has to read the list.
fn review(chosen: &[&MachineLine], me: &str, yes: bool) -> Result<(), Failure> {
    if yes || chosen.is_empty() {
        return Ok(());
    }

    let mut text = Vec::new();
    show_machines(
        &mut text,
        chosen.iter().copied(),
        me,
        since_1970().as_secs(),
    )?;
    String::from_utf8_lossy(&text).lines().for_each(print_error);
    if io::stdin().is_terminal() && ask("Are all these your machines?") {
        return Ok(());
    }
    Err(Failure::failed("nothing is confirmed")
        .help("add --yes if all these are your machines, or name those that are"))
}

/// The refusal of a node that may not know earlier expulsions.
pub(super) fn uninformed() -> Failure {
    let message = "no earlier member has reached this node yet, so it may not know who is \
                   expelled; nothing has changed";
    Failure::new(Exit::TimedOut, message).help("start a member, or run this at one with --key FILE")
}

pub(super) async fn find_machine<'a>(
    client: &Client,
    text: &str,
    machines: &'a [MachineLine],
) -> Result<&'a MachineLine, Failure> {
    let peer = PeerName(find_node(client, text, true).await?).to_string();
    let found = machines.iter().find(|machine| machine.peer == peer);
    found.ok_or_else(|| {
        Failure::failed(format!("{peer} is no machine of this network")).help("opus-node members")
    })
}

/// A time that is later than all statements about `machine`, whatever their signers' clocks.
pub(super) fn next_time(machine: &MachineLine) -> u64 {
    since_1970()
        .as_secs()
        .max(machine.changed.saturating_add(1))
}

/// The fields of `network.show`, with all machines as its members.
fn document(view: &NetworkView, machines: &[MachineLine]) -> Value {
    let listed = machines.iter().filter(|machine| words::is_listed(machine));
    let members = listed.map(|machine| {
        let own = view
            .members
            .iter()
            .find(|member| member.peer == machine.peer);
        let is_out = ["locked_out", "expelled"].contains(&machine.state.as_str());
        json!({
            "peer": machine.peer,
            "state": if is_out { "expelled" } else { &machine.state },
            "label": own.and_then(|own| own.label.as_ref()),
            "invitation": own.and_then(|own| own.invitation.as_ref()),
            "joined": own.map(|own| own.joined).or(machine.joined).unwrap_or(0),
            "name": machine.name, "name_shared": machine.name_shared, "host": machine.host,
            "online": machine.online, "last_seen": machine.last_seen, "path": machine.path,
            "version": machine.version, "older": machine.older, "newer": machine.newer,
            "locked_out": machine.state == "locked_out", "inviters": machine.inviters,
            "guest": machine.guest, "groups": machine.groups,
        })
    });
    let expelled = machines
        .iter()
        .filter(|machine| machine.state == "expelled");

    let mut document = json!(view);
    document["members"] = members.collect();
    document["expelled"] = expelled.map(|machine| json!(machine.peer)).collect();
    document
}

fn show_machines<'a>(
    to: &mut dyn Write,
    machines: impl Iterator<Item = &'a MachineLine>,
    me: &str,
    now_s: u64,
) -> io::Result<()> {
    let rows = machines.map(|machine| {
        let version = if words::is_listed(machine) {
            words::machine_version(machine)
        } else {
            "-"
        };
        vec![
            words::machine_name(machine),
            words::presence(machine, now_s),
            words::machine_path(machine, me).to_owned(),
            version.to_owned(),
            words::short_id(&machine.peer).to_owned(),
            machine.reach_name.as_deref().unwrap_or("-").to_owned(),
            machine.groups.join(","),
        ]
    });
    table(
        to,
        &["NAME", "STATE", "PATH", "VERSION", "PEER", "HOST", "GROUPS"],
        rows,
    )
}

fn show_codes(to: &mut dyn Write, view: &NetworkView, now_s: u64) -> io::Result<()> {
    if view.invitations.is_empty() {
        return writeln!(to, "\nno open codes at this machine");
    }

    let codes = view.invitations.iter().map(|code| {
        vec![
            code.id.clone(),
            code.uses_left.to_string(),
            moment(code.expires, now_s),
            code.label.clone().unwrap_or_default(),
        ]
    });
    writeln!(to)?;
    table(to, &["CODE", "USES LEFT", "EXPIRES", "LABEL"], codes)
}
