//! The page's section on limits: the use of each, the local exemption, and the month's outlook.

use maud::{Html, html};
use opus_ipc::message::Status;

use super::{
    datum,
    words::{self, Budget, Outlook},
};

/// From this use on, in percent, a bar has the warning colour. The node starts to refuse work
/// for others at 80 % of its upload and memory limits.
const HIGH_PERCENT: u64 = 80;

pub(super) fn section(status: &Status, now_s: u64) -> Html {
    let budgets = Budget::all(status);
    let content = html! {
        p { "When the node comes close to a limit, it reduces its work for others first." }
        table #budgets aria-labelledby="limits" {
            thead {
                tr {
                    th scope="col" { "Resource" }
                    th .figure scope="col" { "In use" }
                    th .figure scope="col" { "Limit" }
                    th scope="col" { "Share of the limit" }
                }
            }
            tbody { @for budget in &budgets { (row(budget)) } }
        }
        @if let Some(uplink) = &status.uplink {
            p #uplink {
                "Upload rate of the line: "
                (datum("uplink.bits_per_s", uplink.bits_per_s, &words::uplink(uplink))) "."
            }
        }
        @if let Some(key) = &status.limited_by {
            p #limited {
                strong { (key) " holds back your own programs." }
                " To lift it: " code { (words::lift(key)) }
            }
        }
        (month(status, now_s))
        p .aside { (exemption(&budgets)) }
    };
    super::section("limits", "Limits", &content)
}

fn row(budget: &Budget) -> Html {
    let Budget { unit, used, .. } = *budget;
    html! {
        tr {
            th scope="row" { (budget.title) }
            td .figure { (datum(budget.path, used, &unit.about(used))) }
            td .figure {
                @match budget.limit {
                    Some(max) => (datum(&format!("limits.{}", budget.key), max, &unit.limit(max))),
                    None => "no limit",
                }
            }
            td { @if let Some(percent) = budget.percent() { (bar(percent)) } }
        }
    }
}

/// An SVG, because the page's policy forbids `style` attributes.
fn bar(percent: u64) -> Html {
    html! {
        div .share .high[percent >= HIGH_PERCENT] {
            svg aria-hidden="true" { rect width={ (percent.min(100)) "%" } height="100%" {} }
            span { (percent) " %" }
        }
    }
}

fn month(status: &Status, now_s: u64) -> Html {
    let moment = |path, at_s| datum(path, at_s, &words::moment(at_s, now_s));
    html! {
        p #month {
            @if let Some(resources) = &status.resources {
                "Sent and received data both count for the month, which ends on "
                (moment("resources.month_ends_s", resources.month_ends_s)) ". "
            }
            @match words::outlook(status, now_s) {
                None => {},
                Some(Outlook::Lasts) => "At this month's average rate, the budget lasts.",
                Some(Outlook::RunsOut(at_s)) => {
                    strong {
                        "At this month's average rate, the budget runs out on "
                        (moment("resources.month_runs_out_s", at_s)) "."
                    }
                    " The node takes no new work for others from 90 % on, and disconnects at \
                     100 % until the month ends."
                },
                Some(Outlook::UsedUp) => {
                    strong { "The budget is used up." }
                    " The node connects again when the month ends."
                },
            }
        }
    }
}

fn exemption(budgets: &[Budget]) -> String {
    let exempt = budgets.iter().filter(|budget| budget.exempts_local);
    let name = |budget: &Budget| match budget.key {
        "up" => "upload",
        "down" => "download",
        _ => "monthly",
    };
    let exempt: Vec<_> = exempt.map(name).collect();
    let loopback = "Upload and download are averages over 10 seconds. They include traffic within \
                    this computer, which is never limited.";
    if exempt.is_empty() {
        return loopback.to_owned();
    }
    let noun = if exempt.len() == 1 { "limit" } else { "limits" };
    format!(
        "{loopback} Your local network is exempt from the default {} {noun}. A limit that you set \
         yourself applies there too. The default rates limit only the work for others.",
        words::list(&exempt)
    )
}
