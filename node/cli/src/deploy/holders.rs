//! The permits of the nodes that may hold the content of a service with named hosts.

use std::collections::BTreeSet;

use opus_apps::{COPIES_MAX, HostPermit, PermitClaim, PermitRole, Spec};
use opus_core::NodeId;
use opus_ipc::client::Client;

use crate::owner::Owner;

/// Lets only `hosts` and the deploying node hold a service that is private or has a store.
pub(super) fn permit_holders(
    client: &Client,
    owner: &Owner,
    spec: &mut Spec,
    mut hosts: BTreeSet<NodeId>,
) {
    let (network, serial) = (client.welcome().network, spec.serial());
    let has_named_hosts = spec.requires(PermitRole::Serve);
    let Some(content) = &mut spec.content else {
        return;
    };

    content.hosts.clear();
    if !has_named_hosts {
        return;
    }
    hosts.insert(content.node.0);
    for &node in hosts.difference(&spec.revoked) {
        let claim = PermitClaim {
            node,
            role: PermitRole::Serve,
            serial,
            until_s: None,
        };
        content.hosts.push(HostPermit {
            node,
            serial,
            permit: owner.sign(claim, &spec.name, &network).encode(),
        });
    }
}

/// Signs the permits that the present hosts need after a change of the audiences.
pub(crate) fn renew_holders(client: &Client, owner: &Owner, spec: &mut Spec) {
    if spec.state.is_some() {
        return permit_store_holders(client, owner, spec);
    }
    let hosts = spec.content.iter().flat_map(|content| &content.hosts);
    let hosts = hosts.map(|host| host.node).collect();
    permit_holders(client, owner, spec, hosts);
}

/// Makes each node of the store a holder, if the spec has a store. Former hosts thus serve until a
/// move is complete.
pub(crate) fn permit_store_holders(client: &Client, owner: &Owner, spec: &mut Spec) {
    let Some(table) = &spec.state else {
        return;
    };
    let members = table.members().collect();
    permit_holders(client, owner, spec, members);

    if let Some(content) = &mut spec.content {
        let hosts = content.hosts.iter();
        let others = hosts.filter(|host| host.node != content.node.0).count();
        content.copies = u8::try_from(others).unwrap_or(u8::MAX).min(COPIES_MAX);
    }
}
