//! `admit`: prints the permit with which a volunteer's node joins a closed event.

use opus_apps::{AppRef, PeerName, PermitRole};
use opus_core::NodeId;
use opus_ipc::client::Client;

use crate::{
    failure::Failure,
    node::{SPEC_TIMEOUT, parse_name},
    output,
    owner::KeyArgs,
    specs,
};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The event
    #[arg(value_parser = parse_name)]
    name: AppRef,
    /// Name of the volunteer's machine, or its peer id as `opus-node status` shows it there
    peer: String,
    #[command(flatten)]
    key: KeyArgs,
}

/// Errors: the key is unreadable, or has started no event of this name.
pub(crate) async fn run(args: Args, client: Client) -> Result<(), Failure> {
    let peer = find_peer(&client, &args.peer).await?;
    let owner = args.key.load(&args.name)?;
    let spec = specs::fetch(&client, &owner.event.web(), SPEC_TIMEOUT).await?;
    let spec = spec.filter(|spec| !spec.retired).ok_or_else(|| {
        let name = &owner.event.name;
        Failure::failed(format!("this key has no event {name}")).help(format!(
            "opus-live start {name} --closed first, with the same --key"
        ))
    })?;
    if !spec.requires(PermitRole::Serve) {
        tracing::warn!("the event was started without --closed, so relays need no permit");
    }
    let permit = owner.permit(&spec, &client.welcome().network, peer, PermitRole::Serve);
    output::line(&permit.to_string());
    Ok(())
}

/// Asks the node for a name or a shortened id.
async fn find_peer(client: &Client, text: &str) -> Result<NodeId, Failure> {
    let why = match parse_peer(text) {
        Ok(node) => return Ok(node),
        Err(why) => format!("{text:?} {why}"),
    };

    match client.find_node(text, true).await {
        Ok(found) => parse_peer(&found).map_err(Failure::usage),
        Err(error) => Err(Failure::usage(format!("{why}; {error}"))),
    }
}

/// Reads a peer id, or an address that ends in one.
fn parse_peer(text: &str) -> Result<NodeId, &'static str> {
    PeerName::from_input(text).map(|name| name.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: &str = "12D3KooWAHoEkEqnKzM5PXFygh2movVBCSX3k8tDsT2cneU68Gyt";

    #[test]
    fn reads_a_peer_id_alone_or_in_an_address() {
        assert_eq!(parse_peer(PEER), Ok(NodeId([7; 32])));
        let relay = PeerName(NodeId([8; 32]));
        let address = format!("/ip4/192.0.2.1/tcp/1/p2p/{relay}/p2p-circuit/p2p/{PEER}\n");
        assert_eq!(parse_peer(&address), Ok(NodeId([7; 32])));
        for text in ["", "é", &PEER[..51], &format!("{PEER}1"), &PEER.repeat(2)] {
            assert!(parse_peer(text).is_err(), "{text}");
        }
    }
}
