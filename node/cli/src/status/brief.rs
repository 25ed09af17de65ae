//! The default form of `status`: whether the node works, which machines are there, and what runs.

use std::io::{self, Write};

use opus_api::page::words::{self, Unit};
use opus_ipc::{
    client::Client,
    message::{
        Status,
        machines::{MachineLine, RunningApp},
        reach::ReachView,
        relay::RelayStatus,
    },
};
use opus_text::terminal;

use super::{show_head, show_relay};
use crate::{dicast::node_count, output::columns};

/// Rows of each list, so that the whole output fits 24 lines.
const ROWS_MAX: usize = 6;
const RULES_MAX: usize = 3;

/// What the node knows about its network.
#[derive(Debug)]
pub(super) struct Brief {
    /// `None` in an open network.
    machines: Option<Vec<MachineLine>>,
    apps: Vec<RunningApp>,
    relay: Option<RelayStatus>,
    reach: ReachView,
}

impl Brief {
    /// `None` if the node is an older one, or does not show its network to this client.
    pub(super) async fn read(client: &Client, status: &Status) -> Option<Self> {
        let (machines, running, relay, reach) = tokio::join!(
            client.machines(true),
            client.running(),
            client.relay(),
            client.reach()
        );
        let mut machines = machines.ok().map(|list| list.machines);
        if let Some(machines) = &mut machines {
            machines.retain(|machine| {
                words::is_listed(machine) && !["left", "expelled"].contains(&machine.state.as_str())
            });
            words::sort_machines(machines, &status.peer_id);
        }
        Some(Self {
            machines,
            apps: running.ok()?.apps,
            reach: reach.unwrap_or_default(),
            relay: relay.ok().filter(|relay| relay.members_max > 0),
        })
    }

    pub(super) fn show(&self, to: &mut dyn Write, status: &Status, now_s: u64) -> io::Result<()> {
        show_head(to, status)?;
        if let Some(page) = &status.page {
            writeln!(to, "  page     {page}")?;
        }
        show_relay(to, self.relay)?;
        self.show_reach(to)?;
        if let Some(key) = &status.limited_by {
            let lift = terminal::line(&words::lift(key));
            writeln!(
                to,
                "  limit    {key} holds back your own programs; to lift it: {lift}"
            )?;
        }

        writeln!(to)?;
        self.show_machines(to, status, now_s)?;
        writeln!(to)?;
        self.show_apps(to)?;

        let traffic = status.traffic.unwrap_or_default();
        let [up, down] = [traffic.up, traffic.down].map(|rate| Unit::Rate.about(rate));
        writeln!(
            to,
            "\nup {up}, down {down}; for limits and addresses: opus-node status --all"
        )
    }

    fn show_reach(&self, to: &mut dyn Write) -> io::Result<()> {
        let ReachView {
            name,
            address,
            rules,
            ..
        } = &self.reach;
        if self.reach.on {
            writeln!(to, "  names    on; this machine is {name}, {address}")?;
        }
        let shown = rules.iter().take(RULES_MAX).map(|rule| {
            let lan = rule.lan.as_ref().map_or_default(|lan| format!("{lan} "));
            format!("{} {lan}{}", rule.who, rule.ports)
        });
        let rest = (rules.len() > RULES_MAX).then(|| "more: opus-node allow".to_owned());
        if !rules.is_empty() {
            writeln!(
                to,
                "  allows   {}",
                shown.chain(rest).collect::<Vec<_>>().join("; ")
            )?;
        }
        Ok(())
    }

    fn show_machines(&self, to: &mut dyn Write, status: &Status, now_s: u64) -> io::Result<()> {
        let Some(machines) = &self.machines else {
            let nodes = status
                .nodes
                .as_ref()
                .map_or_else(|| "not counted yet".to_owned(), node_count);
            return writeln!(
                to,
                "machines: {nodes}; the network is open, so it has no list"
            );
        };

        writeln!(to, "machines: {}", words::online_count(machines))?;
        let mut shown: Vec<_> = machines.iter().collect();
        if shown.len() > ROWS_MAX {
            shown.sort_by_key(|machine| (machine.peer != status.peer_id, machine.online));
        }

        let rows = shown.iter().map(|machine| {
            vec![
                words::machine_name(machine),
                words::short_id(&machine.peer).to_owned(),
                words::presence(machine, now_s),
                words::machine_path(machine, &status.peer_id).to_owned(),
            ]
        });
        show_rows(to, rows, "members")
    }

    fn show_apps(&self, to: &mut dyn Write) -> io::Result<()> {
        if self.apps.is_empty() {
            return writeln!(to, "running: nothing");
        }

        writeln!(to, "running:")?;
        let rows = self.apps.iter().map(|app| {
            let (name, owner) = words::name_and_owner(&app.app);
            let urls = if app.urls.is_empty() {
                app.replica_url.as_slice()
            } else {
                &app.urls
            };
            vec![
                format!("{name}.{}", owner.unwrap_or_default()),
                app.kind.clone(),
                app.state.clone(),
                urls.join(" "),
            ]
        });
        show_rows(to, rows, "app list")
    }
}

/// Shows the first rows, and names the `command` that has the others.
fn show_rows(
    to: &mut dyn Write,
    rows: impl ExactSizeIterator<Item = Vec<String>>,
    command: &str,
) -> io::Result<()> {
    let count = rows.len();
    let shown = if count > ROWS_MAX {
        ROWS_MAX - 1
    } else {
        count
    };
    let indented = rows
        .take(shown)
        .map(|row| [vec![String::new()], row].concat());
    columns(to, &indented.collect::<Vec<_>>())?;

    if shown < count {
        writeln!(to, "  and {} more: opus-node {command}", count - shown)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use opus_api::page::sample::{NOW_S, status};

    use super::*;
    use crate::output::rendered;

    fn text(machines: usize, apps: usize) -> String {
        let machine = |number| {
            let mut line = MachineLine::default();
            (line.state, line.name) = ("member".to_owned(), Some(format!("room-{number}")));
            (line.online, line.last_seen) = (number + 1 < machines, Some(NOW_S - 7_200));
            line
        };
        let mut site = RunningApp::default();
        (site.app, site.kind) = ("blog.yqzr2w3kabcd".to_owned(), "site".to_owned());
        site.urls.push("https://example.org".to_owned());

        let brief = Brief {
            reach: ReachView::default(),
            machines: Some((0..machines).map(machine).collect()),
            apps: vec![site; apps],
            relay: Some(RelayStatus::default()),
        };
        let mut status = status();
        (status.cause, status.fix) = (Some("cause".to_owned()), Some("fix".to_owned()));
        rendered(|to| brief.show(to, &status, NOW_S))
    }

    #[test]
    fn any_network_fits_24_lines_and_shows_missing_machines() {
        for (machines, apps) in [(3, 4), (300, 64)] {
            let text = text(machines, apps);
            assert!(text.lines().count() <= 24, "{text}");
            for words in [
                "last seen 2 hours ago",
                "https://example.org",
                &format!("of {machines} online"),
            ] {
                assert!(text.contains(words), "{text}");
            }
        }
    }
}
