//! The page's section with each application's tree or replicas, and this node's place.

use maud::{Html, html};
use opus_ipc::message::{
    ReplicaPage,
    survey::{OverlayTree, TreeMember},
};
use opus_site::AppState;

use super::{
    drawing, findings,
    nodes::{NodeIndex, table},
    overview::{AppOverview, Overview},
    words::{self, Unit, count},
};

/// Rows of all applications together. Overflow: further ones show only their summary.
const ROWS_MAX: usize = 3_000;
/// Age from which the page points it out, seconds.
const STALE_S: u64 = 6;

pub(super) fn section(overview: &Overview, index: &NodeIndex<'_>) -> Html {
    let mut rows = 0;
    let apps = overview
        .apps
        .iter()
        .filter(|app| app.takes_part || app.is_service);
    let is_empty = apps.clone().next().is_none();
    let articles = apps.map(|app| {
        let members = app.tree.iter().map(|it| it.nodes.len());
        let replicas = app.replicas.iter().flatten().map(|it| it.nodes.len());
        rows += members.chain(replicas).max().unwrap_or(0);
        article(app, index, rows <= ROWS_MAX)
    });
    let content = html! {
        @for article in articles { (article) }
        @if is_empty {
            p .empty { "This node takes part in no application at present." }
        }
    };
    super::section("trees", "Trees and replicas", &content)
}

fn article(app: &AppOverview, index: &NodeIndex<'_>, has_room: bool) -> Html {
    let (name, owner) = words::name_and_owner(&app.app);
    let age_s = app.age_s + app.tree.as_ref().map_or(0, |it| it.age_ms / 1_000);
    html! {
        article id={ "trees." (app.app) } {
            h3 { bdi { (name) } @if let Some(owner) = owner { " " small { "owner " (owner) } } }
            p .aside {
                "At this node: "
                @if !app.is_service { (Unit::Rate.about(app.rate_in)) " in, " }
                (Unit::Rate.about(app.rate_out)) " out."
                @if age_s >= STALE_S { " Reports are up to " (words::span(age_s)) " old." }
            }
            @match (&app.replicas, &app.tree, app.outside.filter(|_| !app.is_service)) {
                _ if !has_room => p {
                    "The page is full. Run "
                    code {
                        @if app.is_service { "opus-node resolve " }
                        @else { "opus-node overlays --tree " }
                        (app.app)
                    }
                },
                (Some(Ok(list)), ..) if list.nodes.is_empty() && app.content.is_some() => {
                    p { "Its holders serve it, and start replicas only when there is demand." }
                }
                (Some(Ok(list)), ..) => (replicas(app, list, index)),
                (Some(Err(cause)), ..) => p .gap.cause { (findings::message(cause)) "." },
                (None, _, Some(AppState::Unattached)) => {
                    p { "This node carries extra copies, outside the tree." }
                }
                (None, _, Some(state)) => p { "This node is outside the tree: " (state) "." },
                (None, Some(it), None) => (tree(it, index)),
                (None, None, None) => p { "Asking the other nodes…" },
            }
            @if has_room && !app.partners.is_empty() { (partners(app, index)) }
        }
    }
}

fn tree(tree: &OverlayTree, index: &NodeIndex<'_>) -> Html {
    let title = format!("Tree of {}", words::name_and_owner(&tree.app).0);
    let rows: Vec<_> = tree
        .nodes
        .iter()
        .map(|it| member(tree, it, index))
        .collect();
    let own = tree.nodes.iter().find(|it| it.peer == index.me);
    html! {
        p {
            (words::tree_summary(tree, index.me))
            @if let Some(parent) = own.and_then(|it| it.parent.as_ref()) {
                " Its parent is " (index.name(parent)) "."
            }
        }
        @if let Some(gap) = words::tree_gap(tree) { p .gap { (gap) } }
        (drawing::tree(&tree.nodes, index))
        (table("tree", &title, &["Node", "Parent", "Delay", "In", "Out"], &rows))
        p .aside { "Each delay is the shortest round trip to the parent." }
    }
}

fn member(tree: &OverlayTree, member: &TreeMember, index: &NodeIndex<'_>) -> Html {
    html! {
        tr data-node=(member.peer) data-parent=[&member.parent] {
            th scope="row" data-depth=(member.depth) {
                (index.name(&member.peer))
                @if let Some(note) = words::member_gap(member) { " " small { (note) } }
            }
            td {
                @match &member.parent {
                    Some(parent) => (index.name(parent)),
                    None if member.peer == tree.root => "none (root)",
                    None => "none",
                }
            }
            td { (words::delay(member.rtt_ms)) }
            td { (words::rate(member.rate_in)) }
            td { (words::rate(member.rate_out)) }
        }
    }
}

fn partners(app: &AppOverview, index: &NodeIndex<'_>) -> Html {
    let title = format!("Partners in {}", words::name_and_owner(&app.app).0);
    let rows = app.partners.iter().map(|partner| {
        html! {
            tr data-partner=(partner.peer) {
                th scope="row" { (index.name(&partner.peer)) }
                td { (index.path(&partner.peer)) }
                td { (index.delay(&partner.peer)) }
                td { (Unit::Bytes.about(partner.received)) }
                td { (Unit::Bytes.about(partner.sent)) }
            }
        }
    });

    let head = ["Partner", "Path", "Delay", "Received", "Sent"];
    html! {
        p { "This node exchanges pieces with " (count(app.partners.len() as u64, "partner")) "." }
        (table("replicas", &title, &head, &rows.collect::<Vec<_>>()))
    }
}

/// Their addresses and URLs stay off the page.
fn replicas(app: &AppOverview, list: &ReplicaPage, index: &NodeIndex<'_>) -> Html {
    let title = format!("Replicas of {}", words::name_and_owner(&app.app).0);
    let mut replicas: Vec<_> = list.nodes.iter().collect();
    replicas.sort_by_cached_key(|it| index.sort_key(&it.node));
    let own = replicas.iter().filter(|it| it.node == index.me).count();
    let rows = replicas.iter().map(|replica| {
        let mut members = app.tree.iter().flat_map(|it| &it.nodes);
        let member = members.find(|it| it.peer == replica.node);
        html! {
            tr data-node=(replica.node) {
                th scope="row" { (index.name(&replica.node)) }
                td { (index.path(&replica.node)) }
                td { (index.delay(&replica.node)) }
                td { (replica.load.map_or("-".to_owned(), |it| format!("{:.0} %", it * 100.0))) }
                td { (words::rate(member.and_then(|it| it.rate_out))) }
            }
        }
    });
    let head = ["Replica", "Path", "Delay", "Load", "Out"];
    html! {
        p {
            "A service with " @if list.next.is_some() { "more than " }
            (count(replicas.len() as u64, "replica")) ". This node runs "
            @if own == 0 { "none" } @else { (own) } "."
        }
        (table("replicas", &title, &head, &rows.collect::<Vec<_>>()))
        @if app.tree.is_none() { p .aside { "The page of a replica's node shows their rates." } }
    }
}

#[cfg(test)]
mod tests {
    use opus_ipc::message::crowd::PartnerLine;

    use super::*;

    #[test]
    fn application_shows_its_partners() {
        let mut overview = Overview::default();
        overview.apps.push(AppOverview {
            takes_part: true,
            partners: vec![PartnerLine::new("12D3KooWother".to_owned(), 3 << 20, 0)],
            ..AppOverview::default()
        });

        let page = section(&overview, &NodeIndex::new("me", &overview)).into_string();
        assert!(page.contains("data-partner=\"12D3KooWother\""), "{page}");
        assert!(page.contains("3.0 MiB"), "{page}");
    }
}
