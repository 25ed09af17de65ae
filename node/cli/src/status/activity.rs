//! The second part of `opus-node status`: carrying, the use of each limit, and the applications.

use std::{
    cmp::Reverse,
    io::{self, Write},
};

use opus_api::page::words::{self, Budget, Outlook, Unit};
use opus_ipc::message::{AppTraffic, Status};

use super::table;

/// Maximum applications in the table. Overflow: a line counts the others.
const ROWS_MAX: usize = 20;

/// Writes nothing for an older node, which reports no traffic. `now_s`: seconds since 1970.
pub(super) fn show(to: &mut dyn Write, status: &Status, now_s: u64) -> io::Result<()> {
    let Some(traffic) = status.traffic else {
        return Ok(());
    };
    writeln!(to)?;
    if let Some(carry) = &status.carry {
        let meaning = words::carry(carry).map(|meaning| format!(": {meaning}"));
        writeln!(to, "  carry    {carry}{}", meaning.unwrap_or_default())?;
    }
    for budget in Budget::all(status) {
        writeln!(to, "  {:<8} {}", budget.key, usage(&budget))?;
        if let Some(key) = status
            .limited_by
            .as_ref()
            .filter(|key| key.ends_with(budget.key))
        {
            let lift = opus_text::terminal::line(&words::lift(key));
            writeln!(
                to,
                "           holds back your own programs; to lift it: {lift}"
            )?;
        }
        if let Some(uplink) = status.uplink.as_ref().filter(|_| budget.key == "up") {
            writeln!(to, "  line     {}", words::uplink(uplink))?;
        }
        if budget.key == "month" {
            show_outlook(to, status, now_s)?;
        }
    }
    let [sent, carried, received] =
        [traffic.sent, traffic.carried, traffic.received].map(|bytes| Unit::Bytes.about(bytes));
    writeln!(
        to,
        "  total    {sent} sent, {carried} of it for others; {received} received"
    )?;
    show_apps(to, status)
}

fn usage(budget: &Budget) -> String {
    let Budget { unit, used, .. } = *budget;
    let (Some(limit), Some(percent)) = (budget.limit, budget.percent()) else {
        return format!("{}, no limit", unit.about(used));
    };
    let exemption = if !budget.exempts_local {
        ""
    } else if percent > 100 && matches!(unit, Unit::Rate) {
        ", local network exempt; a default limits only the work for others"
    } else {
        ", local network exempt"
    };
    format!("{} ({percent} %){exemption}", unit.part_of(used, limit))
}

fn show_outlook(to: &mut dyn Write, status: &Status, now_s: u64) -> io::Result<()> {
    let (Some(resources), Some(outlook)) = (&status.resources, words::outlook(status, now_s))
    else {
        return Ok(());
    };
    let ends = words::moment(resources.month_ends_s, now_s);
    write!(to, "           ends on {ends}; ")?;
    match outlook {
        Outlook::Lasts => writeln!(to, "the budget lasts"),
        Outlook::UsedUp => writeln!(to, "the budget is used up"),
        Outlook::RunsOut(at_s) => {
            let left = words::span(at_s - now_s);
            writeln!(to, "the budget runs out in {left}")
        }
    }
}

/// Lists applications with receivers first, then by bytes sent, descending.
fn show_apps(to: &mut dyn Write, status: &Status) -> io::Result<()> {
    let mut apps = words::sorted_apps(status);
    if apps.is_empty() {
        return Ok(());
    }
    apps.sort_by_key(|app| (app.to == 0, Reverse(app.carried.saturating_add(app.own))));
    let head = ["APP", "WHY", "CARRIED", "OWN", "TO", "DROPPED"];
    let rows = apps.iter().take(ROWS_MAX).map(|app| row(app));
    writeln!(to)?;
    table(to, &head, rows)?;
    if apps.len() > ROWS_MAX {
        let more = apps.len() - ROWS_MAX;
        writeln!(to, "and {more} more: opus-node status --json lists all")?;
    }
    Ok(())
}

fn row(app: &AppTraffic) -> Vec<String> {
    let name = match words::name_and_owner(&app.app) {
        (name, Some(owner)) => format!("{name}.{owner}"),
        (name, None) => name.to_owned(),
    };
    vec![
        name,
        app.why.clone(),
        Unit::Bytes.about(app.carried),
        Unit::Bytes.about(app.own),
        app.to.to_string(),
        app.dropped.to_string(),
    ]
}
