//! `create`: starts a closed network.

use std::path::Path;

use opus_config::{Config, Sources};
use opus_daemon::{
    StartedBy, first_name,
    invite::{Access, Invite, InviteLock, JOINED_FILE, addresses::PublicAddress},
};
use opus_ipc::{
    client::Client,
    message::{machines::NetworkAmend, network::NetworkUpdate},
};
use opus_keys::Key;
use opus_member::NetworkKey;

use super::{
    args::{Global, RunArgs},
    executor::blocking,
    exit::{Exit, Failure},
    join,
    members::{find_machine, next_time},
    network_key::NetworkKeyArg,
    output::note,
    run,
    service::{Installer, ServiceChoice},
};

const CLOSED: &str = "the network is closed; `opus-node invite` prints a code for another node";

/// Options of `create`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CreateArgs {
    /// Put this DNS name into all codes, so that the server can move; NAME or NAME:PORT
    #[arg(long, value_name = "NAME")]
    address: Option<PublicAddress>,
    /// The name of this machine [default: its host name]
    #[arg(long, value_name = "NAME", value_parser = opus_member::names::new_name)]
    label: Option<String>,
    #[command(flatten)]
    service: ServiceChoice,
    #[command(flatten)]
    key: NetworkKeyArg,
    #[command(flatten)]
    run: RunArgs,
}

/// The network that this node is about to start.
struct Founding {
    key: NetworkKey,
    /// Whether the key existed, so that the network may have members.
    is_key_old: bool,
    /// `None` if the node is in that network already.
    settings: Option<Invite>,
}

/// Creates the key if it is missing, stores the public key as a setting, and runs an inviter.
pub(super) fn create(global: &Global, args: &CreateArgs) -> Result<Exit, Failure> {
    args.service.refuse_settings(&args.run)?;
    if let Some(installer) = args.service.installer(global, "create")? {
        return create_service(&installer, args);
    }

    let sources = run::prepare(global, &args.run)?;
    let dir = join::config_dir(&sources)?;
    if args.key.path()?.starts_with(&dir) {
        // The key's directory is private, whereas the lock would create it readable for all.
        opus_keys::sys::create_dir(&dir, 0o700).map_err(Failure::cannot("create", &dir))?;
    }

    let lock = InviteLock::acquire(&dir).map_err(Failure::cannot("lock", &dir))?;
    let Founding {
        key,
        is_key_old,
        settings,
    } = found(&args.key.path()?, &sources)?;
    if let Some(settings) = settings {
        let was_invited = dir.join(JOINED_FILE).exists();
        join::store(&settings, &dir, &sources)?;
        if was_invited {
            note(
                "the earlier invitation no longer applies, nor do its key and its proposed limits",
            );
        }
        note(CLOSED);
    }
    if let Some(address) = &args.address {
        address.store(&dir)?;
    }
    run::run(
        global,
        &args.run,
        StartedBy::Create {
            key,
            is_key_old,
            label: args.label.clone(),
        },
        lock,
    )
}

/// The service starts with `run`, and gets its permit through the socket.
fn create_service(installer: &Installer, args: &CreateArgs) -> Result<Exit, Failure> {
    let founding = found(&args.key.path()?, &installer.sources()?)?;
    installer.adopt_node()?;
    let config = installer.write(founding.settings.as_ref())?.config;
    if let Some(address) = &args.address {
        address.store(&installer.config_dir)?;
    }
    installer.restart()?;

    blocking(async {
        let client = Client::connect(std::slice::from_ref(&config.socket), "opus-node").await?;
        if founding.is_key_old && client.network().await?.inviter.is_none() {
            let mut amend = NetworkAmend::default();
            amend.doubt = true;
            client.amend_network(&amend).await?;
        }

        let update = NetworkUpdate {
            charter: Some(founding.key.first_charter()),
            permit: Some(founding.key.permit(client.welcome().id).encode()),
            ..NetworkUpdate::default()
        };
        client.update_network(&update).await?;

        let machines = client.machines(false).await?.machines;
        let own = find_machine(&client, &client.welcome().node, &machines).await?;
        let mut amend = NetworkAmend::default();
        if let Some(name) = first_name(args.label.as_deref(), own.name.is_some()) {
            amend.push(
                founding
                    .key
                    .rename(client.welcome().id, name, next_time(own))
                    .encode(),
            );
        }
        Ok(client.amend_network(&amend).await?)
    })?;

    note(CLOSED);
    installer.report(&config)?;
    Ok(Exit::Done)
}

/// Loads or creates the key at `path`. Errors: the node of `sources` is in another closed network.
fn found(path: &Path, sources: &Sources) -> Result<Founding, Failure> {
    let (current, _) = Config::load(&sources.clone().without_pipe())?;
    if let Some(public) = current.net.network_key {
        let key = path.exists().then(|| Key::load(path)).transpose()?;
        let Some(key) = key.filter(|key| *key.public() == public) else {
            let message = format!(
                "this node is in a closed network whose key is not {}; nothing has changed",
                path.display()
            );
            return Err(Failure::failed(message)
                .help("opus-node run; or opus-node leave, to leave that network"));
        };
        return Ok(Founding {
            key: NetworkKey::new(&current.network, *key.secret()),
            is_key_old: true,
            settings: None,
        });
    }

    let (own, _) = Config::load(&join::without_invitations(sources.clone()))?;
    let shared_key = own.net.psk_file.as_deref().map(Access::from_key_file);
    let shared_key = shared_key
        .transpose()
        .map_err(|error| Failure::failed(format!("cannot read psk_file: {error}")))?;
    let (key, is_new) = Key::open(path)?;
    if is_new {
        note(&format!(
            "created the network's key {}; keep a copy, because it cannot be replaced. With it, \
             `create` replaces this server; `opus-node backup FILE` also saves the rest",
            path.display()
        ));
    }

    let settings = Invite {
        network: own.network,
        addresses: Vec::new(),
        authority: None,
        // Without a shared key, this keeps the key file of an earlier network.
        access: shared_key.unwrap_or(Access::Private),
        network_key: Some(*key.public()),
        ticket: None,
        proposals: Vec::new(),
    };
    Ok(Founding {
        key: NetworkKey::new(&settings.network, *key.secret()),
        is_key_old: !is_new,
        settings: Some(settings),
    })
}
