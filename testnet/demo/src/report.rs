//! The demo's summary and its HTML report.

use opus_lab::TreeReport;
use opus_report::{
    console::Append,
    picture,
    plot::{Plot, PlotLine, Stroke},
};

use super::{CROWD, Counted, DemoResult, RATE, Sample, website::IN_TIME};

/// Application names, in the order of a sample's slot counts.
const APPS: [&str; 3] = ["ticker", "lowloss", "website"];
/// The name and the colour of each event.
const EVENTS: [(&str, &str); 2] = [("crowd arrives", "#222"), ("machines fail", "#c0392b")];

/// Summarises a tree in one line.
pub(super) fn tree_line(tree: &TreeReport) -> String {
    let rdp = tree.tree.rdp(&tree.matrix);
    format!(
        "tree of {}: RDP max {:.2} mean {:.2}, cost {:.2} x MST ({:.2} x central LAST)",
        tree.members.len(),
        rdp.max,
        rdp.mean,
        tree.cost_ms() / tree.mst_ms,
        tree.cost_ms() / tree.last_ms,
    )
}

/// Formats a list of nodes.
pub(super) fn names(nodes: &[usize]) -> String {
    let names: Vec<_> = nodes.iter().map(|node| format!("n{node}")).collect();
    names.join(", ")
}

/// Returns the surviving nodes whose parent is in `lost`.
pub(super) fn orphans(tree: &TreeReport, lost: &[usize]) -> Vec<usize> {
    let all = tree.members.iter().zip(tree.tree.children());
    let of_lost = all.filter(|(member, _)| lost.contains(&member.node));
    let orphans = of_lost.flat_map(|(_, children)| children);
    let orphans = orphans.map(|child| tree.members[child].node);
    orphans.filter(|node| !lost.contains(node)).collect()
}

/// Returns the label and value of each summary line.
fn rows(figures: &DemoResult) -> Vec<(&'static str, String)> {
    let delivered: u64 = figures
        .outcomes
        .iter()
        .map(|outcome| outcome.followed.ticks)
        .sum();
    let due = figures.sent * figures.outcomes.len() as u64;
    let duplicates: u64 = figures.outcomes.iter().map(|o| o.followed.duplicates).sum();
    let missing: u64 = figures.outcomes.iter().map(|o| o.followed.missing).sum();
    let rdp = figures.after.tree.rdp(&figures.after.matrix);
    let cost = figures.after.cost_ms() / figures.after.mst_ms;
    let Counted {
        asked,
        served,
        in_time,
    } = figures.requests;
    let held = figures.samples.iter().map(|sample| sample.held(2));
    let mut certified = figures.samples.iter().filter_map(|sample| sample.certified);
    vec![
        ("frames sent", figures.sent.to_string()),
        (
            "frames delivered",
            format!(
                "{delivered} of {due} to {} receivers",
                figures.outcomes.len()
            ),
        ),
        ("missing", missing.to_string()),
        ("duplicates", duplicates.to_string()),
        (
            "RDP max, mean",
            format!("{:.3}, {:.3} (bound {})", rdp.max, rdp.mean, figures.alpha),
        ),
        ("network cost / MST", format!("{cost:.3}")),
        (
            "requests served",
            format!("{served} of {asked}, {in_time} on time"),
        ),
        (
            "after the failure",
            format!(
                "{} of {}",
                served - figures.crowded.served,
                asked - figures.crowded.asked
            ),
        ),
        (
            "website slots",
            format!("up to {}", held.max().unwrap_or_default()),
        ),
        (
            "utility / optimum",
            certified.next_back().map_or_else(
                || "no bound yet".to_owned(),
                |share| format!("at least {share:.3} at the end"),
            ),
        ),
        ("failed site", names(&figures.lost)),
        (
            "repair time",
            format!("{} ms (longest gap)", figures.repair.as_millis()),
        ),
    ]
}

/// The result in plain words.
fn verdict(figures: &DemoResult) -> String {
    let outcome = if figures.interruptions().is_empty() {
        "Passed: website and ticker kept running"
    } else {
        "FAILED: a service was interrupted"
    };
    let whole = figures
        .outcomes
        .iter()
        .filter(|it| it.is_whole(figures.sent));
    format!(
        "{outcome}. Visits in one region rose {} times, and then {} of {} machines failed. \
         The website answered {} of {} requests. {} of the {} remaining receivers got every \
         message of the ticker, with a pause of at most {:.1} s.",
        CROWD / RATE,
        figures.lost.len(),
        figures.nodes,
        figures.requests.served,
        figures.requests.asked,
        whole.count(),
        figures.outcomes.len(),
        figures.repair.as_secs_f64(),
    )
}

/// Formats the summary as text.
pub(super) fn summary(figures: &DemoResult) -> String {
    let mut text = format!("\n{}\n", verdict(figures).replace(". ", ".\n"));
    for (label, value) in rows(figures) {
        write!(text, "\n{label:>20}  {value}");
    }
    text.push('\n');
    text
}

/// Renders the report as a single file without scripts or links.
pub(super) fn html(figures: &DemoResult) -> String {
    let mut table = String::new();
    for (label, value) in rows(figures) {
        write!(table, "<tr><th>{label}</th><td>{value}</td></tr>");
    }
    let mut receivers = String::new();
    for outcome in &figures.outcomes {
        let verdict = match &outcome.error {
            Some(error) => error.replace('<', "&lt;"),
            None if outcome.is_whole(figures.sent) => "complete".to_owned(),
            None => "INCOMPLETE".to_owned(),
        };
        let seen = &outcome.followed;
        write!(
            receivers,
            "<tr><td>n{}</td><td>{}</td><td>{}</td><td>{}</td><td>{verdict}</td></tr>",
            outcome.node, seen.ticks, seen.missing, seen.duplicates
        );
    }
    let (map, alpha) = (picture::Map::new(&figures.before), figures.alpha);
    format!(
        include_str!("report.html"),
        figures.nodes,
        verdict(figures),
        figures.seed,
        IN_TIME.as_millis(),
        charts(figures),
        competition(figures, &map),
        table,
        map.tree(&figures.before, alpha, &figures.lost),
        picture::caption(&figures.before, alpha),
        map.tree(&figures.after, alpha, &[]),
        names(&figures.lost),
        picture::caption(&figures.after, alpha),
        picture::tree(&figures.before, &figures.lost),
        picture::tree(&figures.after, &[]),
        receivers,
    )
}

/// Renders the slot allocation before and during the flash crowd.
fn competition(figures: &DemoResult, map: &picture::Map) -> String {
    let mut html = "<h2>Three applications share the slots</h2><p>".to_owned();
    for (name, colour) in APPS.iter().zip(picture::APPS) {
        write!(html, "<b style=\"color:{colour}\">{name}</b> ");
    }
    html.push_str("</p><div class=\"trees\">");
    let samples = &figures.samples;
    let full = samples.iter().max_by_key(|sample| sample.held(2));
    let first = samples
        .iter()
        .rfind(|it| it.at_s < figures.events[0].as_secs_f64());
    for (what, sample) in [
        ("Before the flash crowd", first),
        ("During the flash crowd", full),
    ] {
        if let Some(sample) = sample {
            write!(
                html,
                "<figure>{}<figcaption>{what}, after {:.0} s</figcaption></figure>",
                picture::pies(map, &sample.slots),
                sample.at_s
            );
        }
    }
    html.push_str("</div>");
    html
}

/// Renders the time series, each with a mark at both events.
fn charts(figures: &DemoResult) -> String {
    let samples = &figures.samples;
    let line = |name, app: usize, value: &dyn Fn(&Sample) -> Option<f64>| {
        let points = samples.iter().filter_map(|it| Some((it.at_s, value(it)?)));
        PlotLine::new(name, picture::APPS[app], Stroke::Plain, points)
    };
    let held = [0, 1, 2].map(|app| line(APPS[app], app, &|it| Some(it.held(app).into())));
    let sent = rate(samples, |it| it.asked);
    let in_time = rate(samples, |it| it.in_time);
    let requests = vec![
        PlotLine::new("all", "#9aa5b1", Stroke::Plain, sent),
        PlotLine::new("on time", picture::APPS[2], Stroke::Plain, in_time),
    ];
    let price = vec![line("", 0, &|it| it.price)];
    let utility = vec![line("", 0, &|it| it.certified)];
    let mut html = String::new();
    for (title, y_label, mut lines) in [
        ("Requests to the website", "requests per second", requests),
        ("Slots of each application", "slots", held.into()),
        ("Price of a slot", "price per second", price),
        ("Utility / optimum", "proven lower bound", utility),
    ] {
        let points = lines.iter().flat_map(|line| &line.points);
        let top = points.map(|point| point.1).fold(0.0, f64::max);
        for ((name, colour), at) in EVENTS.into_iter().zip(figures.events) {
            let mark = [0.0, top].map(|y| (at.as_secs_f64(), y));
            lines.push(PlotLine::new(name, colour, Stroke::Dotted, mark));
        }
        let plot = Plot {
            title,
            subtitle: "",
            x_label: "seconds since the start",
            y_label,
            origin: (0.0, 0.0),
            lines,
        };
        write!(html, "<figure>{}</figure>", plot.svg());
    }
    html
}

/// Converts a counter into a rate per second.
fn rate(samples: &[Sample], of: impl Fn(&Counted) -> u64) -> Vec<(f64, f64)> {
    let pairs = samples.windows(2);
    let rate = |pair: &[Sample]| {
        let came = of(&pair[1].requests) - of(&pair[0].requests);
        let took = pair[1].at_s - pair[0].at_s;
        (pair[1].at_s, came as f64 / took.max(1e-3))
    };
    pairs.map(rate).collect()
}
