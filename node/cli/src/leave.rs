//! `leave`: takes this node out of the network that it has joined or created.

use opus_config::{Config, JOINED_FILE, keys, layers::Values, state::StateDir};
use opus_daemon::invite::InviteLock;
use opus_ipc::message::{NodeStatus, machines::NetworkAmend};
use serde_json::json;

use super::{
    args::{Global, NodeArgs},
    backup::settings_of_node,
    connect::connect,
    executor::blocking,
    exit::{Exit, Failure},
    join,
    output::{Output, note, warn},
    places::{is_system_node, setting_files},
    service,
    sources::sources,
    state::has_stores,
};

/// Tells the members, stops the node, and sets the network's settings and state aside.
pub(super) fn leave(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let settings = settings_of_node(global)?;
    let joined = setting_files(&settings)
        .into_iter()
        .find(|file| file.ends_with(JOINED_FILE));
    let (Some(joined), Some(data_dir)) = (joined, settings.path(keys::DATA_DIR.name)) else {
        let message = "this node has neither joined nor created a network; nothing has changed";
        return Err(Failure::failed(message)
            .help("remove `bootstrap` and `network_key` from your settings"));
    };
    let config_dir = joined.parent().expect("a file has a directory");
    for dir in [config_dir, &data_dir] {
        crate::sys::check_writable(dir).map_err(|error| {
            let message = format!(
                "cannot change {}: {error}; nothing has changed",
                dir.display()
            );
            Failure::new(Exit::Denied, message).help("the same command with sudo")
        })?;
    }

    let is_system = is_system_node(&data_dir);
    let own = if is_system {
        service::system_sources()
    } else {
        sources(global, &NodeArgs::default(), Values::new())?
    };
    let network = settings.text(keys::NETWORK.name).unwrap_or_default();
    let mut remaining = join::without_invitations(own);
    remaining.flags.insert(keys::NETWORK.key, network.into());
    remaining
        .flags
        .insert(keys::DATA_DIR.key, data_dir.display().to_string().into());
    let (config, _) = Config::load(&remaining)?;

    let is_closed = settings.text(keys::NETWORK_KEY.name).is_some();
    let farewell = blocking(say_farewell(global, is_closed))?;
    service::uninstall_if_node(&data_dir, farewell.pid)?;
    join::stop_node(&data_dir)?;

    // The state goes first. An interrupted command thus leaves a node that is closed, and repeats.
    let _lock = InviteLock::acquire(config_dir).map_err(Failure::cannot("lock", config_dir))?;
    let dir = StateDir::open(&data_dir).map_err(|error| Failure::failed(error.to_string()))?;
    opus_daemon::leave_network(&dir, &config)
        .map_err(|error| Failure::failed(error.to_string()))?;
    let moved = join::set_aside(config_dir, ".left")?;

    if is_closed && !farewell.is_heard {
        warn("no member was told, so this machine stays listed: opus-node members forget NAME");
    }
    if has_stores(&data_dir) {
        warn(
            "this node's copies of stores stay on its disk, but each store it hosts has lost a \
             vote; their owners move them with `opus-node state create NAME --host ...`",
        );
    }
    note("the identity and your keys stay; `opus-node join CODE` brings the node back as it was");
    let document = json!({"network": network, "told": farewell.is_heard, "moved": moved});
    output.done(&document, |to| writeln!(to, "left the network {network}"))
}

#[derive(Debug, Default)]
struct Farewell {
    /// `None` if the node does not run.
    pid: Option<u32>,
    is_heard: bool,
}

async fn say_farewell(global: &Global, is_closed: bool) -> Result<Farewell, Failure> {
    let client = match connect(global).await {
        Err(failure) if failure.exit == Exit::NoNode => return Ok(Farewell::default()),
        connected => connected?,
    };
    let status = client.call(&NodeStatus {}).await?;

    if is_closed {
        let mut amend = NetworkAmend::default();
        amend.leave = true;
        client.amend_network(&amend).await?;
    }
    if client
        .relay()
        .await
        .is_ok_and(|relay| relay.members > 0 && relay.other_relays == 0)
    {
        warn("this was the only public node, so the homes are cut off until another one joins");
    }

    Ok(Farewell {
        pid: Some(status.pid),
        is_heard: is_closed && status.peers > 0,
    })
}
