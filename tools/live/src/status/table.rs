//! The status of an event in words, for the terminal and for the status page.

use super::event::{EventStatus, RelayRow};
use crate::peers::{RelayState, RelayStatus};

/// The columns of the table of relays. The first two are text, the others are numbers.
pub(crate) const COLUMNS: [&str; 8] = [
    "relay", "state", "viewers", "load", "free", "delay", "fetched", "missing",
];

/// The report for a terminal.
pub(crate) fn text(name: &str, status: &EventStatus) -> String {
    let mut lines = vec![headline(name, status)];
    let fact = |(label, value)| format!("{label:<8} {value}");
    lines.extend(facts(status).map(fact));
    if status.relays.is_empty() {
        lines.push(format!(
            "\nadd a relay: opus-live relay {} --up RATE",
            status.app
        ));
        return lines.join("\n");
    }
    let mut rows = vec![COLUMNS.map(str::to_uppercase)];
    rows.extend(status.relays.iter().map(cells));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths: [usize; COLUMNS.len()] = std::array::from_fn(width);
    lines.push(String::new());
    for row in &rows {
        let pad = |(column, cell): (usize, &String)| match widths[column] {
            width if column < 2 => format!("{cell:<width$}"),
            width => format!("{cell:>width$}"),
        };
        let cells: Vec<_> = row.iter().enumerate().map(pad).collect();
        lines.push(cells.join("  "));
    }
    lines.extend(warnings(status).iter().map(|it| format!("warning: {it}")));
    lines.join("\n")
}

/// One sentence about the event.
pub(crate) fn headline(name: &str, status: &EventStatus) -> String {
    let is_silent = |it: &RelayRow| it.status.state == RelayState::Unreachable;
    let current = status
        .relays
        .iter()
        .filter(|it| it.status.state == status.state);
    let mut audiences = current.map(|it| &it.status.audience);
    let title = audiences.clone().find_map(|it| it.title.as_ref());
    let title = title.map_or_default(|it| format!(": {it}"));
    match status.state {
        _ if audiences.any(|it| it.on_break) => format!("{name} is on a break{title}"),
        RelayState::Live => format!("{name} is on the air{title}"),
        RelayState::Stalled => format!("{name} is interrupted: no new segments arrive"),
        RelayState::Ended => format!("{name} has ended"),
        _ if status.relays.is_empty() => format!("{name} has no relays"),
        _ if status.relays.iter().all(is_silent) => format!("{name} has no reachable relay"),
        RelayState::Waiting | RelayState::Unreachable => format!("{name} is not on the air"),
    }
}

/// The totals, each with its label.
pub(crate) fn facts(status: &EventStatus) -> [(&'static str, String); 5] {
    let absent = if status.source.is_some() {
        "none"
    } else {
        "unknown"
    };
    let standby = Some(status.standby.join(", ")).filter(|it| !it.is_empty());
    let room = status
        .free_viewers
        .map(|count| format!(", for {count} more viewers"));
    let sample = if status.is_partial { " or more" } else { "" };
    [
        ("viewers", status.viewers.to_string()),
        ("relays", format!("{}{sample}", status.relays.len())),
        ("free", rate(status.free) + &room.unwrap_or_default()),
        (
            "source",
            status.source.clone().unwrap_or_else(|| absent.to_owned()),
        ),
        ("standby", standby.unwrap_or_else(|| absent.to_owned())),
    ]
}

/// The values of a relay under [`COLUMNS`].
pub(crate) fn cells(row: &RelayRow) -> [String; COLUMNS.len()] {
    let status = &row.status;
    let state = if status.audience.reachable == Some(false) {
        "unreachable"
    } else if row.is_lagging {
        "lagging"
    } else if status.state == RelayState::Live && status.is_full() {
        "full"
    } else {
        status.state.name()
    };
    let mut cells = [
        label(status).to_owned(),
        state.to_owned(),
        status.viewers.to_string(),
        format!("{:.0} %", status.load * 100.0),
        rate(status.free),
        (status.stream.delay_ms).map_or_else(|| "-".to_owned(), |ms| format!("{ms} ms")),
        status.segments.fetched.to_string(),
        status.segments.missing.to_string(),
    ];
    if status.state == RelayState::Unreachable {
        cells[2..].fill("-".to_owned());
    }
    cells
}

/// The things that the team should look at.
pub(crate) fn warnings(status: &EventStatus) -> Vec<String> {
    let mut warnings = Vec::new();
    for RelayRow { status, is_lagging } in &status.relays {
        let url = label(status);
        if status.state == RelayState::Unreachable {
            let remedy = "open or forward its port, and check its --url";
            warnings.push(format!("{url} does not answer; {remedy}"));
        } else if *is_lagging {
            warnings.push(format!("{url} lags behind the other relays"));
        }
        warnings.extend(status.problems.iter().map(|it| format!("{url}: {it}")));
    }
    warnings
}

fn label(status: &RelayStatus) -> &str {
    match status.url.as_str() {
        "" => &status.node,
        url => url,
    }
}

fn rate(bits_per_s: u64) -> String {
    format!("{:.1} Mbit/s", bits_per_s as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::event::tests::example;

    #[test]
    fn report_names_the_relays_in_trouble() {
        let expected = "\
hall1 is on the air
viewers  6
relays   4
free     3.0 Mbit/s, for 2 more viewers
source   new
standby  none

RELAY           STATE        VIEWERS  LOAD        FREE  DELAY  FETCHED  MISSING
http://a/hall1  live               2  50 %  1.5 Mbit/s      -        0        0
http://b/hall1  live               2  50 %  1.5 Mbit/s      -        0        0
http://c/hall1  lagging            2  50 %  1.5 Mbit/s      -        0        0
http://d/hall1  unreachable        -     -           -      -        -        -
warning: http://c/hall1 lags behind the other relays
warning: http://c/hall1: recording: <disk> is full
warning: http://d/hall1 does not answer; open or forward its port, and check its --url";
        assert_eq!(text("hall1", &example()), expected);
    }
}
