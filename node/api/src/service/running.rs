//! Describes each application in one line, for `status` and the page.

use std::collections::BTreeMap;

use opus_apps::{ContentKind, PeerName};
use opus_ipc::message::{Role, machines::RunningApp};
use opus_store::StoreApp;

use super::{ctx::ServiceCtx, machines, shares::KeptShares};
use crate::page::{
    overview::AppOverview,
    words::{count, list, short_id},
};

/// `opus-live` adds these to an event's name, for the services of its relays and its sources.
const RELAYS_SUFFIX: &str = "-web";
const SOURCES_SUFFIX: &str = "-src";
/// More nodes than this are only counted.
const NAMED_MAX: usize = 2;

/// The names of nodes, by their peer ids.
type NodeNames = BTreeMap<String, String>;

pub(super) fn summarise(ctx: &ServiceCtx, apps: &[AppOverview]) -> Vec<RunningApp> {
    let names = machines::names(&ctx.handle, Role::App).into_iter();
    let mut names: NodeNames = names
        .map(|(node, name)| (PeerName(node).to_string(), name))
        .collect();
    names.insert(
        PeerName(ctx.handle.me()).to_string(),
        "this node".to_owned(),
    );

    let mut running = describe_all(apps, &names);
    // A store needs neither a replica nor content, so `apps` may lack it.
    for store in ctx.stores.iter().flat_map(|node| node.shown_apps()) {
        let line = describe_store(&store, &names);
        if let Err(place) = running.binary_search_by(|other| other.app.cmp(&line.app)) {
            running.insert(place, line);
        }
    }

    for (app, url) in entrances(ctx) {
        let event = event_of(&app, apps);
        let is_meant = |line: &&mut RunningApp| {
            Some(&line.app) == event.as_ref() || opus_apps::AppRef::refers_to(&app, &line.app)
        };
        if let Some(line) = running.iter_mut().find(is_meant) {
            line.urls.push(url);
        }
    }
    running
}

/// The applications to which this node leads clients, each with the URL or the address.
fn entrances(ctx: &ServiceCtx) -> Vec<(String, String)> {
    let gateways = ctx.tunnels.gateways().borrow().clone().into_iter();
    let mut entrances: Vec<_> = gateways
        .map(|state| (state.gate.app.to_string(), state.gate.url.to_string()))
        .collect();

    for line in ctx.shares().map_or_default(KeptShares::list).shares {
        entrances.extend(
            line.listen
                .into_iter()
                .map(|address| (line.app.clone(), address)),
        );
    }
    entrances
}

fn describe_all(apps: &[AppOverview], names: &NodeNames) -> Vec<RunningApp> {
    let whole = apps.iter().filter(|app| event_of(&app.app, apps).is_none());
    let mut running: Vec<_> = whole.map(|app| describe(app, apps, names)).collect();
    running.sort_by(|one, other| one.app.cmp(&other.app));
    running
}

/// The event of which `app` is a service, if that event is among `apps`.
fn event_of(app: &str, apps: &[AppOverview]) -> Option<String> {
    let (name, owner) = app.split_once('.')?;
    let stem = name
        .strip_suffix(RELAYS_SUFFIX)
        .or_else(|| name.strip_suffix(SOURCES_SUFFIX))?;

    let event = format!("{stem}.{owner}");
    apps.iter()
        .any(|other| other.is_group && other.app == event)
        .then_some(event)
}

fn describe(app: &AppOverview, apps: &[AppOverview], names: &NodeNames) -> RunningApp {
    let is_part = |other: &&AppOverview| event_of(&other.app, apps).as_ref() == Some(&app.app);
    let mut parts = apps.iter().filter(is_part).peekable();
    let is_event = parts.peek().is_some();
    let relays = parts.find(|part| part.app.contains(&format!("{RELAYS_SUFFIX}.")));

    let replicas = if is_event { relays } else { Some(app) }.and_then(|app| app.replicas.as_ref());
    let listed = replicas.into_iter().flatten().flat_map(|page| &page.nodes);
    let nodes: Vec<_> = listed.clone().map(|replica| replica.node.clone()).collect();
    let source = app.source.iter().cloned().collect::<Vec<_>>();

    let (kind, state) = match app.content {
        Some(ContentKind::Site) => ("site", hosted(app, names)),
        Some(ContentKind::Wasm) => ("program", hosted(app, names)),
        None if is_event => (
            "event",
            format!(
                "{}, {}",
                sent(&source, names),
                count(nodes.len() as u64, "relay")
            ),
        ),
        None if app.is_service => (
            "service",
            match replicas {
                Some(Ok(_)) if nodes.is_empty() => "no node serves it".to_owned(),
                Some(Ok(_)) => format!("served by {}", who(&nodes, names)),
                Some(Err(_)) => "its servers do not answer".to_owned(),
                None => "asking its servers".to_owned(),
            },
        ),
        None if app.is_group => ("group", sent(&source, names).replace("sent by", "led by")),
        None => ("stream", sent(&source, names)),
    };

    let mut line = RunningApp::default();
    line.app.clone_from(&app.app);
    kind.clone_into(&mut line.kind);
    line.state = state;
    line.replica_url = listed.into_iter().find_map(|replica| replica.url.clone());
    line
}

fn describe_store(store: &StoreApp, names: &NodeNames) -> RunningApp {
    let hosts: Vec<_> = store.table.hosts.iter().map(PeerName::to_string).collect();

    let mut line = RunningApp::default();
    line.app = store.name();
    "store".clone_into(&mut line.kind);
    line.state = format!("kept by {}", who(&hosts, names));
    line
}

/// Holders start a replica only on demand, so their number says whether it works.
fn hosted(app: &AppOverview, names: &NodeNames) -> String {
    match &app.holders {
        Some(holders) if holders.is_empty() => "no node has the whole content yet".to_owned(),
        Some(holders) => format!("held by {}", who(holders, names)),
        None if app.source.is_some() => "online".to_owned(),
        None => "no holder answers".to_owned(),
    }
}

fn sent(source: &[String], names: &NodeNames) -> String {
    if source.is_empty() {
        "no sender".to_owned()
    } else {
        format!("sent by {}", who(source, names))
    }
}

fn who(nodes: &[String], names: &NodeNames) -> String {
    if nodes.len() > NAMED_MAX {
        return count(nodes.len() as u64, "node");
    }

    let words = nodes
        .iter()
        .map(|peer| names.get(peer).map_or(short_id(peer), String::as_str));
    let mut words: Vec<_> = words.collect();
    words.sort_unstable();
    list(&words)
}

#[cfg(test)]
mod tests {
    use opus_ipc::message::{ListedReplica, ReplicaPage};

    use super::*;

    fn service(name: &str, nodes: &[&str]) -> AppOverview {
        let mut page = ReplicaPage::default();
        for node in nodes {
            let mut replica = ListedReplica::new((*node).to_owned(), Vec::new());
            replica.url = Some(format!("https://{node}/"));
            page.nodes.push(replica);
        }
        AppOverview {
            app: format!("{name}.owner"),
            is_service: true,
            replicas: Some(Ok(page)),
            ..AppOverview::default()
        }
    }

    fn lines(apps: &[AppOverview]) -> Vec<String> {
        let names = [("a".to_owned(), "laptop".to_owned())].into();
        let running = describe_all(apps, &names).into_iter();
        running
            .map(|app| format!("{} {}: {}", app.kind, app.app, app.state))
            .collect()
    }

    #[test]
    fn event_is_one_line_with_the_url_of_a_relay() {
        let stream = AppOverview {
            app: "hall.owner".to_owned(),
            is_group: true,
            source: Some("a".to_owned()),
            ..AppOverview::default()
        };
        let apps = [
            service("hall-src", &["a"]),
            stream,
            service("hall-web", &["b", "c"]),
        ];

        assert_eq!(lines(&apps), ["event hall.owner: sent by laptop, 2 relays"]);
        let url = describe_all(&apps, &NodeNames::new()).remove(0).replica_url;
        assert_eq!(url.unwrap(), "https://b/");
    }

    #[test]
    fn site_without_a_running_replica_names_its_holders() {
        let site = AppOverview {
            content: Some(ContentKind::Site),
            holders: Some(vec!["a".to_owned(), "b".to_owned()]),
            ..service("blog", &[])
        };
        assert_eq!(
            lines(&[site, service("shop-web", &["a", "b", "c"])]),
            [
                "site blog.owner: held by b and laptop",
                "service shop-web.owner: served by 3 nodes"
            ]
        );
    }
}
