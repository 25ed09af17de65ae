//! `id`: the identity of a node, and the keys of owners and private networks. Also reads
//! the nodes that other commands take as arguments.

use std::path::{Path, PathBuf};

use data_encoding::BASE32_NOPAD;
use opus_apps::PeerName;
use opus_config::{
    identity::{self, Identity},
    keys,
    layers::Values,
};
use opus_core::NodeId;
use opus_ipc::{
    client::{CallError, Client},
    message::{Code, NodeConfig, NodePeers},
};
use opus_member::names::{ID_LETTERS, ID_PREFIX, is_short_id};
use serde_json::json;

use super::{
    args::{Global, IdArgs, IdCommand},
    connect::{connect, is_for_next_start, names_node},
    executor::blocking,
    exit::{Exit, Failure},
    output::{Output, note, warn},
    sources::load_config,
};

/// Reads a whole peer id.
pub(super) fn parse_node(text: &str) -> Result<NodeId, Failure> {
    let name = PeerName::from_input(text).map_err(|why| {
        Failure::usage(format!("{text:?} {why}")).help("opus-node status, at that node")
    })?;
    Ok(name.0)
}

/// Like [`parse_node`], but also accepts a name or a shortened id that selects exactly one node.
/// `grants`: the node gets a right, so an id needs all the letters that Opus prints.
pub(super) async fn find_node(
    client: &Client,
    text: &str,
    grants: bool,
) -> Result<NodeId, Failure> {
    let whole = parse_node(text);
    if whole.is_ok() {
        return whole;
    }

    let node = match client.find_node(text, grants).await {
        Ok(peer) => parse_node(&peer)?,
        Err(CallError::Fault(fault))
            if fault.code == Code::NotFound && text.contains(ID_PREFIX) =>
        {
            return whole;
        }
        Err(CallError::Fault(fault)) if matches!(fault.code, Code::NotFound | Code::BadRequest) => {
            let mut failure = Failure::from(CallError::Fault(fault));
            failure.exit = Exit::Usage;
            return Err(failure);
        }
        Err(error) => return Err(error.into()),
    };
    // Any node can generate keys until its id matches a shortened one.
    if grants && is_short_id(text, node, ID_LETTERS) {
        note(&format!("{text} is {}", PeerName(node)));
    }
    Ok(node)
}

/// Reads the nodes that lose a right. Peer ids have no checksum, and a mistyped one would leave the
/// intended node its right.
pub(super) async fn find_targets(
    client: &Client,
    texts: &[String],
    known: &[NodeId],
) -> Result<Vec<NodeId>, Failure> {
    let familiar = with_peers(client, known).await?;
    let mut nodes = Vec::new();
    for text in texts {
        let node = find_node(client, text, false).await?;
        if !familiar.contains(&node) && parse_node(text).is_ok() {
            let id = PeerName(node).to_string();
            let mut others = familiar.iter().map(|&it| PeerName(it).to_string());
            if let Some(meant) = others.find(|it| is_mistyped(&id, it)) {
                return Err(Failure::usage(format!("{id} is mistyped; use {meant}")));
            }
            warn(&format!(
                "{id} is not connected to this node; check that the id is right"
            ));
        }
        nodes.push(node);
    }
    Ok(nodes)
}

/// Two real ids never differ in only a few letters.
fn is_mistyped(id: &str, other: &str) -> bool {
    id.bytes()
        .zip(other.bytes())
        .filter(|(a, b)| a != b)
        .count()
        <= 4
}

/// Returns `known`, this node and its peers.
async fn with_peers(client: &Client, known: &[NodeId]) -> Result<Vec<NodeId>, Failure> {
    let mut nodes = [known, &[client.welcome().id]].concat();
    let peers = client.call(&NodePeers {}).await?;
    nodes.extend(peers.iter().flat_map(|it| parse_node(&it.peer)));
    Ok(nodes)
}

/// Like [`find_node`], for a parameter of a call. The node rejects text that resembles no peer id.
pub(super) async fn complete_peer(client: &Client, text: &str) -> Result<String, Failure> {
    match find_node(client, text, false).await {
        Ok(node) => Ok(PeerName(node).to_string()),
        Err(failure) if text.contains(ID_PREFIX) || failure.message.contains("ambiguous") => {
            Err(Failure::failed(failure.message).help("opus-node peers"))
        }
        Err(_) => Ok(text.to_owned()),
    }
}

/// `id show` and `id new`.
pub(super) fn id(global: &Global, args: &IdArgs, output: &mut Output) -> Result<Exit, Failure> {
    let (path, identity) = match &args.command {
        IdCommand::New { psk: true, out } => return new_psk(out, output),
        IdCommand::New { psk: false, out } => (out.clone(), Identity::create(out)?),
        IdCommand::Show { key: Some(key), .. } => (key.clone(), Identity::load(key)?),
        IdCommand::Show { key: None, node } => {
            // The files of a named data directory answer even while its node does not.
            if names_node(global) && global.data_dir.is_none() && node.set.is_empty() {
                match blocking(of_running_node(global)) {
                    Ok((path, public)) => return show(&path, public, output),
                    Err(failure) if is_for_next_start(global, &failure) => {}
                    Err(failure) => return Err(failure),
                }
            }
            let (config, _) = load_config(global, node, Values::new())?;
            let path = config.data_dir.join(identity::FILE);
            let identity = Identity::load(&path).map_err(Failure::from);
            let identity = identity.map_err(|failure| {
                if path.exists() {
                    failure
                } else {
                    failure.help("opus-node run creates it on the first start; or pass --data-dir")
                }
            })?;
            (path, identity)
        }
    };
    show(&path, identity.node(), output)
}

/// The key file and the identity of the node that the options name. A component gets no file.
async fn of_running_node(global: &Global) -> Result<(PathBuf, NodeId), Failure> {
    let client = connect(global).await?;
    let config = client.call(&NodeConfig {}).await.ok();
    let file = config.and_then(|it| Some(it.path(keys::DATA_DIR.name)?.join(identity::FILE)));
    Ok((file.unwrap_or_default(), client.welcome().id))
}

/// Creates a private network key. Its fingerprint lets nodes compare keys without revealing them.
fn new_psk(path: &Path, output: &mut Output) -> Result<Exit, Failure> {
    let fingerprint = identity::create_psk(path)?.fingerprint().to_string();
    let file = path.display().to_string();
    let document = json!({"file": file, "fingerprint": fingerprint});
    output.done(&document, |to| {
        writeln!(
            to,
            "file         {file}\nfingerprint  {fingerprint}\n\
             copy the file to all nodes of the private network, and start each with --psk-file"
        )
    })
}

/// Prints the key as a peer id, and as an owner for `name.owner`.
fn show(path: &Path, node: NodeId, output: &mut Output) -> Result<Exit, Failure> {
    let peer = opus_swarm::peer_id(&node).to_string();
    let owner = BASE32_NOPAD.encode(&node.0).to_lowercase();
    let file = path.display().to_string();
    let document = json!({"peer_id": peer, "owner": owner, "file": file});
    output.done(&document, |to| {
        writeln!(to, "peer id  {peer}\nowner    {owner}\nfile     {file}")
    })
}
