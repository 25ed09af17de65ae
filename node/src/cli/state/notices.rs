//! What other commands say about their effect on a store.

use std::{fs, path::Path};

use opus_apps::Spec;

use crate::{
    backup::STORES_DIR,
    cli::{
        args::Global,
        connect::{connect, spec_of},
        output::warn,
    },
};

/// Whether the node in `data_dir` has a copy of any store.
pub(in crate::cli) fn has_stores(data_dir: &Path) -> bool {
    fs::read_dir(data_dir.join(STORES_DIR)).is_ok_and(|mut files| files.next().is_some())
}

/// Warns if a ban of `app` deletes a store. The ban itself reports errors.
pub(in crate::cli) async fn warn_of_ban(global: &Global, app: &str) {
    let Ok(client) = connect(global).await else {
        return;
    };
    let Some(table) = spec_of(&client, app).await.and_then(|spec| spec.state) else {
        return;
    };

    if table.has_member(client.welcome().id) {
        let effect = if table.members().count() == 1 {
            "no other host has one, so the data is lost"
        } else {
            "its owner should move it to another host"
        };
        warn(&format!(
            "the ban deletes this node's copy of the store of {app}; {effect}"
        ));
    }
}

/// Warns of each host of the store that `spec` revokes.
pub(in crate::cli) fn warn_of_revoked_hosts(spec: &Spec) {
    let hosts = spec.state.iter().flat_map(|table| &table.hosts);
    for host in hosts.filter(|host| spec.revoked.contains(&host.0)) {
        warn(&format!(
            "{host} is revoked, but remains a host of the store, with all its data; replace it \
             with `opus-node state create {} --host ...`, and then change the secrets",
            spec.name
        ));
    }
}

/// Warns of what a spec that the owner has written by hand does to the store of `old`.
pub(in crate::cli) fn warn_of_update(old: &Spec, new: &Spec) {
    let Some(table) = old.state.as_deref() else {
        return;
    };
    if old.retired || new.retired {
        return;
    }
    let mend = format!("`opus-node state create {}`", new.name);

    match new.state.as_deref() {
        None => warn(&format!(
            "this version lacks [state]; the hosts keep the store, and {mend} puts the table back"
        )),
        Some(next) if next.group != table.group => {
            warn("this version names another state.group, so the hosts give up the store");
        }
        Some(next) if table.members().any(|node| !next.has_member(node)) => warn(&format!(
            "this version drops a host at once, which can lose the majority; move a store with \
             {mend} and --host"
        )),
        Some(_) => {}
    }

    if new.serial() > old.serial() {
        warn(&format!(
            "the new serial voids all permits for the store, and those of the hosts to run its \
             component; {mend} renews the latter"
        ));
    }
    warn_of_revoked_hosts(new);
}
