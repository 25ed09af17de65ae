//! `invite` prints an invitation code, and `join` starts a node from one.

use std::{io, path::Path, time::Duration};

use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_config::{
    Config, Sources,
    keys::{self, public_key},
};
use opus_daemon::{
    StartedBy,
    invite::{ADDRESSES_MAX, Access, Backup, Invite, Proposal, addresses},
};
use opus_ipc::{
    client::Client,
    message::{ConfigView, NodeConfig, NodeStatus},
};
use opus_transport::net::addr::{Reach, peer_of, reach_of};
use serde_json::json;

use super::{
    args::{Global, RunArgs},
    code::{accept, confirm, parse},
    connect::connect,
    exit::{Exit, Failure},
    join::{self, without_invitations},
    network_key::require_closed,
    output::{Output, note, warn},
    run,
    service::ServiceChoice,
    ticket::{self, TicketArgs},
};

/// A node's socket answers shortly before its listeners are up; `invite` waits this often.
const LISTEN_ATTEMPTS: u32 = 30;
const LISTEN_INTERVAL: Duration = Duration::from_millis(100);

/// Options of `invite`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct InviteArgs {
    /// Include the key of the private network; the code is then secret
    #[arg(long)]
    with_key: bool,
    /// Propose a setting: site, carry, hosting, limits.* or apps.run=relay; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    propose: Vec<Proposal>,
    /// Use this address instead of the node's own choice; up to three
    #[arg(long, value_name = "MULTIADDR", value_parser = opus_apps::pasted::parse::<Multiaddr>)]
    address: Vec<Multiaddr>,
    #[command(flatten)]
    ticket: TicketArgs,
}

/// Options of `join`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct JoinArgs {
    /// The code from `opus-node invite`, or - to read it from standard input
    #[arg(required = true)]
    code: Vec<String>,
    /// Accept all proposals without asking
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    service: ServiceChoice,
    #[command(flatten)]
    run: RunArgs,
}

/// Prints a code for the network of the running node.
pub(super) async fn invite(
    global: &Global,
    args: &InviteArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let mut proposals = args.propose.clone();
    proposals.sort_by_key(Proposal::key);
    if let Some(twice) = proposals.windows(2).find(|it| it[0].key() == it[1].key()) {
        return Err(Failure::usage(format!(
            "{} is proposed twice",
            twice[0].key()
        )));
    }
    if args.address.len() > ADDRESSES_MAX {
        return Err(Failure::usage("a code holds at most three addresses"));
    }
    let client = connect(global).await?;
    if args.ticket.has_any() {
        require_closed(&client).await?;
    }
    if let Some(id) = &args.ticket.cancel {
        return args.ticket.end(&client, id, output).await;
    }
    let config = client.call(&NodeConfig {}).await?;
    let network_key = config.text(keys::NETWORK_KEY.name).and_then(public_key);
    let ticket = network_key.map(|_| ticket::draw(&client)).transpose()?;
    let invite = Invite {
        network: client.welcome().network,
        addresses: choose_addresses(&client, &config, &args.address).await?,
        authority: config
            .text(keys::MARKET_AUTHORITY.name)
            .and_then(public_key),
        access: access(&config, args.with_key)?,
        network_key,
        ticket,
        proposals,
    };
    let code = invite.to_code().map_err(Failure::usage)?;
    // The code may hold fewer addresses.
    let invite: Invite = code.parse()?;
    if invite.ticket != ticket {
        return Err(Failure::usage(
            "the first --address must be this node's, which admits the guests",
        ));
    }
    let addresses: Vec<String> = invite.addresses.iter().map(ToString::to_string).collect();
    let mut document = json!({
        "code": code,
        "network": invite.network,
        "addresses": addresses,
        "secret": ticket.is_some() || matches!(invite.access, Access::Key(_)),
    });
    if let Some(ticket) = &ticket {
        args.ticket.register(&client, ticket, &mut document).await?;
    }
    explain(&invite);
    output.done(&document, |to| writeln!(to, "{code}"))
}

/// Stores the settings of a code next to the user's configuration, and runs the node.
pub(super) fn join(global: &Global, args: &JoinArgs) -> Result<Exit, Failure> {
    args.service.refuse_settings(&args.run)?;
    if let Some(installer) = args.service.installer(global, "join CODE")? {
        return installer.join(&accept(&args.code.join(" "), args.yes)?);
    }

    let sources = run::prepare(global, &args.run)?;
    let mut invite = parse(&args.code.join(" "))?;
    let dir = join::config_dir(&sources)?;
    // An error in the other settings must not leave a stored invitation behind.
    let (_, own) = Config::load(&without_invitations(sources.clone()))?;
    join::require_shared_key(&invite, own.value(&keys::PSK_FILE).is_some())?;
    confirm(&mut invite, args.yes, sources.clone());
    let lock = join::lock(&invite, &dir, &sources)?;
    let backup = Backup::of(&dir);
    let file = join::store(&invite, &dir, &sources)?;
    let stored = Backup::of(&dir);
    warn_of_overrides(&invite, &dir, run::prepare(global, &args.run)?);
    run::run(global, &args.run, StartedBy::Join, lock).map_err(|mut failure| {
        if failure.exit == Exit::Denied && backup.restore(&dir, &stored).is_ok() {
            return failure.help("ask for a new code; your settings are as before");
        }
        failure.message = format!(
            "{}\n  the invitation stays in {}: remove the cause and start the node with \
             `opus-node run`, or delete that file",
            failure.message,
            file.display()
        );
        failure
    })
}

async fn choose_addresses(
    client: &Client,
    config: &ConfigView,
    given: &[Multiaddr],
) -> Result<Vec<Multiaddr>, Failure> {
    if !given.is_empty() {
        let own = Protocol::P2p(opus_swarm::peer_id(&client.welcome().id));
        let complete = |address: &Multiaddr| match peer_of(address) {
            Some(_) => address.clone(),
            None => address.clone().with(own.clone()),
        };
        return Ok(given.iter().map(complete).collect());
    }
    // In a closed network, only this node can admit the guest.
    let bootstrap = config
        .get(keys::BOOTSTRAP.name)
        .filter(|_| config.text(keys::NETWORK_KEY.name).is_none())
        .and_then(|it| it.value.as_array());
    let bootstrap = bootstrap.into_iter().flatten();
    let bootstrap: Vec<Multiaddr> = bootstrap
        .filter_map(|it| it.as_str()?.parse().ok())
        .collect();
    let public = config
        .text(keys::ADDRESS.name)
        .map(str::parse::<addresses::PublicAddress>);
    let public = public
        .transpose()
        .map_err(|why| Failure::failed(format!("the setting `address` {why}")))?;

    for _ in 0..LISTEN_ATTEMPTS {
        let status = client.call(&NodeStatus {}).await?;
        let own: Vec<Multiaddr> = status
            .listen
            .iter()
            .filter_map(|it| it.parse().ok())
            .collect();
        let chosen = match &public {
            Some(public) => public.instead_of(&own),
            None => addresses::choose(&own, &bootstrap, &status.reach),
        };
        if !own.is_empty() && !chosen.is_empty() {
            return Ok(chosen);
        }
        tokio::time::sleep(LISTEN_INTERVAL).await;
    }
    let failure = Failure::failed("the node has no address that others can dial");
    Err(failure.help("opus-node invite --address /ip4/ADDRESS/tcp/4801"))
}

/// The command reads the key with the user's rights; the node never reveals it.
fn access(config: &ConfigView, with_key: bool) -> Result<Access, Failure> {
    match (config.path(keys::PSK_FILE.name), with_key) {
        (None, false) => Ok(Access::Open),
        (Some(_), false) => Ok(Access::Private),
        (None, true) => Err(Failure::usage(
            "--with-key: the network is not private and has no key",
        )),
        (Some(path), true) => Access::from_key_file(&path).map_err(|error| {
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
            let exit = if is_denied {
                Exit::Denied
            } else {
                Exit::Failed
            };
            Failure::new(
                exit,
                format!("cannot read the key in {}: {error}", path.display()),
            )
        }),
    }
}

/// Reports whether the code is secret, and where it works.
fn explain(invite: &Invite) {
    match invite.access {
        Access::Open if invite.ticket.is_some() => {}
        Access::Open => note(
            "the network is open: any node that reaches a member can join, even without a code; \
             `opus-node create` starts a closed one",
        ),
        Access::Private => note("the network is private: new nodes also need its key (--with-key)"),
        Access::Key(_) => warn("this code is secret: it contains the key of the private network"),
    }
    let reaches = |reach| {
        invite
            .addresses
            .iter()
            .any(|it| reach_of(it) == Some(reach))
    };
    if !reaches(Reach::Global) {
        let scope = if reaches(Reach::Private) {
            "in this local network"
        } else {
            "on this machine"
        };
        note(&format!(
            "the code works only {scope}; other homes need a code from a public node, or one \
             with --address and a port that your router forwards"
        ));
    }
}

fn warn_of_overrides(invite: &Invite, dir: &Path, sources: Sources) {
    let Ok((_, merged)) = Config::load(&sources.without_pipe()) else {
        return;
    };
    for (key, invited) in invite.settings(dir) {
        if let Some((value, origin)) = merged.values.get(&key)
            && *value != invited
        {
            warn(&format!(
                "{key} = {value} ({origin}) overrides the invitation's {invited}"
            ));
        }
    }
}
