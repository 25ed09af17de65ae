//! The page's list of what runs, and where to reach it.

use maud::{Html, html};
use opus_ipc::message::machines::RunningApp;

use super::{findings::without_addresses, nodes::table, words};

pub(super) fn section(apps: &[RunningApp]) -> Html {
    let rows: Vec<_> = apps.iter().map(row).collect();
    let content = html! {
        (table("running", "Running applications", &["Name", "Kind", "State", "Address"], &rows))
        @if apps.is_empty() {
            p .empty {
                "Nothing runs yet. " code { "opus-node share" } " offers a server, and "
                code { "opus-node deploy" } " hosts a site."
            }
        }
    };
    super::lead_section("running", "Running", &content)
}

fn row(app: &RunningApp) -> Html {
    let (name, owner) = words::name_and_owner(&app.app);
    html! {
        tr id={ "running." (app.app) } {
            th scope="row" {
                bdi { (name) }
                @if let Some(owner) = owner { " " span .id { (owner) } }
            }
            td { (app.kind) }
            td { bdi { (without_addresses(&app.state)) } }
            td {
                @for url in &app.urls { (link(url)) " " }
                // Another node's URL is not this node's word, and may be its address.
                @if let (true, Some(url)) = (app.urls.is_empty(), &app.replica_url) {
                    bdi { (without_addresses(url)) }
                }
            }
        }
    }
}

fn link(url: &str) -> Html {
    let is_web = url.starts_with("http://") || url.starts_with("https://");
    html! { @if is_web { a href=(url) rel="noreferrer" { (url) } } @else { (url) } }
}
