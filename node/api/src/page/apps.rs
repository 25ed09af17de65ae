//! The page's section on applications: the bytes carried for each, and the reason.

use maud::{Html, html};
use opus_ipc::message::{AppTraffic, Status};

use super::{bytes, datum, number, words};

pub(super) fn section(status: &Status) -> Html {
    let apps = words::sorted_apps(status);
    let content = html! {
        p {
            "The nodes of an Opus network pass on each other's data. This is called "
            em { "carrying" } "."
            @if let Some(carry) = &status.carry {
                " Your setting is " code { "carry = " (carry) }
                @if let Some(meaning) = words::carry(carry) { ": this node " (meaning) }
                "."
            }
        }
        @if apps.is_empty() {
            p #no-apps .empty { "No application has used this node since it started." }
        } @else {
            (table(&apps))
            p #ended .aside { "Applications that have ended stay listed until the node restarts." }
        }
        @if let Some(traffic) = status.traffic {
            h3 #since { "Since the node started" }
            dl #totals {
                div {
                    dt { "Carried for others" }
                    dd { (bytes("traffic.carried", traffic.carried)) }
                }
                div { dt { "Sent in total" } dd { (bytes("traffic.sent", traffic.sent)) } }
                div {
                    dt { "Received in total" }
                    dd { (bytes("traffic.received", traffic.received)) }
                }
            }
        }
    };
    super::section("applications", "Applications", &content)
}

fn table(apps: &[&AppTraffic]) -> Html {
    html! {
        table #apps aria-labelledby="applications" {
            thead {
                tr {
                    th scope="col" { "Application" }
                    th scope="col" { "Why" }
                    th .figure scope="col" { "Carried for others" }
                    th .figure scope="col" { "Sent for your programs" }
                    th .figure scope="col" { "Nodes receiving now" }
                }
            }
            tbody { @for app in apps { (row(app)) } }
        }
    }
}

/// On narrow screens, `data-label` replaces the column header.
fn row(app: &AppTraffic) -> Html {
    let path = |field| format!("apps.{}.{field}", app.app);
    let (name, owner) = words::name_and_owner(&app.app);
    let dropped = words::count(app.dropped, "late message");
    html! {
        tr id={ "apps." (app.app) } {
            th scope="row" {
                bdi { (name) }
                @if let Some(owner) = owner { " " small { "owner " bdi { (owner) } } }
            }
            td .why {
                code { (app.why) } " " (why(&app.why))
                @if app.dropped > 0 {
                    " " small { (datum(&path("dropped"), app.dropped, &dropped)) " dropped" }
                }
            }
            td .figure data-label="Carried for others" { (bytes(&path("carried"), app.carried)) }
            td .figure data-label="For your programs" { (bytes(&path("own"), app.own)) }
            td .figure data-label="Nodes receiving" { (number(&path("to"), app.to)) }
        }
    }
}

fn why(reason: &str) -> &'static str {
    match reason {
        "attached" => "A program on this computer uses it.",
        "plan" => "Other nodes route its data through this node.",
        "slots" => "It rents room on this node to run its program.",
        "gateway" => "Its clients reach it through this node.",
        "program" => "Other nodes download its program from this node.",
        "circuit" => "Nodes behind routers reach each other through this node.",
        _ => "",
    }
}
