//! What other commands say about their effect on a store.

use std::{collections::BTreeSet, fs, path::Path};

use opus_apps::Spec;
use opus_core::NodeId;
use opus_daemon::backup::STORES_DIR;
use opus_ipc::{client::Client, message::AppList};

use crate::{
    connect::{spec_in, spec_of, view_of},
    exit::Failure,
    output::warn,
};

/// Whether the node in `data_dir` has a copy of any store.
pub(crate) fn has_stores(data_dir: &Path) -> bool {
    fs::read_dir(data_dir.join(STORES_DIR)).is_ok_and(|mut files| files.next().is_some())
}

/// Warns if a ban of `app` deletes a copy of its store. The ban itself reports a bad name.
///
/// Errors: no other host has a copy, and the loss is not confirmed.
pub(crate) async fn check_ban(
    client: &Client,
    app: &str,
    is_confirmed: bool,
) -> Result<(), Failure> {
    let table = spec_of(client, app).await.and_then(|spec| spec.state);
    let Some(table) = table.filter(|table| table.has_member(client.welcome().id)) else {
        return Ok(());
    };

    let deletion = format!("the ban deletes this node's copy of the store of {app}");
    if table.members().count() > 1 {
        warn(&format!(
            "{deletion}; its owner should move it to another host"
        ));
    } else if !is_confirmed {
        let failure = Failure::failed(format!("{deletion}, and no other host has one"));
        let help = "let its owner move or export the store, or add --yes to delete the data";
        return Err(failure.unchanged().help(help));
    }
    Ok(())
}

/// The stores that lose a host among the nodes `going`, and then lack a majority.
pub(crate) async fn stranded_stores(
    client: &Client,
    gone: &BTreeSet<NodeId>,
    going: &BTreeSet<NodeId>,
) -> Result<Vec<String>, Failure> {
    let (mut list, mut stranded) = (AppList::default(), Vec::new());
    loop {
        let mut page = client.call(&list).await?;
        for line in page.iter().filter(|line| line.state != "retired") {
            let spec = spec_in(&view_of(client, &line.app).await?);
            let Some(table) = spec.ok().and_then(|spec| spec.state) else {
                continue;
            };
            let present = || table.hosts.iter().filter(|host| !gone.contains(&host.0));
            let staying = present().filter(|host| !going.contains(&host.0)).count();
            // Until a move is complete, a former host may have the only copy.
            let is_moving = table.former.iter().any(|node| going.contains(&node.0));
            if is_moving || staying < present().count() && 2 * staying <= table.hosts.len() {
                stranded.push(line.app.clone());
            }
        }

        list.after = page.pop().map(|line| line.app);
        if list.after.is_none() {
            return Ok(stranded);
        }
    }
}

/// Warns of each host of the store that `spec` revokes.
pub(crate) fn warn_of_revoked_hosts(spec: &Spec) {
    let hosts = spec.state.iter().flat_map(|table| &table.hosts);
    for host in hosts.filter(|host| spec.revoked.contains(&host.0)) {
        warn(&format!(
            "{host} is revoked, but remains a host of the store, with all its data; replace it \
             with `opus-node state create {} --host ...`, and then change the secrets",
            spec.name
        ));
    }
}

/// Warns of what a spec from a file, which cannot have `[state]`, does to the store of `old`.
pub(crate) fn warn_of_update(old: &Spec, new: &Spec) {
    // The node refuses a version that drops `[content]`.
    if old.state.is_none() || old.content.is_some() || old.retired || new.retired {
        return;
    }

    if new.state.is_none() {
        warn(&format!(
            "this version lacks [state]; the hosts keep the store, and `opus-node state create {}` \
             puts the table back",
            new.name
        ));
    }
    if new.serial() > old.serial() {
        warn("the new serial also voids all permits to read and write the store");
    }
    warn_of_revoked_hosts(&Spec {
        state: old.state.clone(),
        ..new.clone()
    });
}
