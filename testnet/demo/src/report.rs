//! The demo's summary and its HTML report.

use opus_lab::TreeReport;
use opus_report::{
    chart::{Line, chart},
    console::Append,
    picture,
};

use super::{Counted, DemoResult, Sample};

/// Application names, in the order of a sample's slot counts.
const APPS: [&str; 3] = ["ticker", "lowloss", "kv"];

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
            "store slots",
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

/// Formats the summary as text.
pub(super) fn summary(figures: &DemoResult) -> String {
    let mut text = String::new();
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
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>Opus \
         demo</title><style>{STYLE}</style><h1>Opus: three applications on {} nodes</h1><p>Seed \
         {}. All nodes are real (libp2p, Noise, yamux, IPC), and only the links are emulated. \
         Distance on the map approximates delay.</p><table>{table}</table><div \
         class=\"trees\"><figure>{}<figcaption>Before: \
         {}</figcaption></figure><figure>{}<figcaption>Without {}: \
         {}</figcaption></figure></div><p>Below, the distance from the centre is the delay from \
         the source along the tree.</p><div \
         class=\"trees\"><figure>{}</figure><figure>{}</figure></div>{}<h2>Receivers</h2>\
         <table><tr><th>node</th><th>ticks</th><th>missing</th><th>duplicates</th>\
         <th></th></tr>{receivers}</table></html>\n",
        figures.nodes,
        figures.seed,
        map.tree(&figures.before, alpha, &figures.lost),
        picture::caption(&figures.before, alpha),
        map.tree(&figures.after, alpha, &[]),
        names(&figures.lost),
        picture::caption(&figures.after, alpha),
        picture::tree(&figures.before, &figures.lost),
        picture::tree(&figures.after, &[]),
        competition(figures, &map),
    )
}

/// Renders the slot allocation before and during the flash crowd, and the charts.
fn competition(figures: &DemoResult, map: &picture::Map) -> String {
    let mut html = "<h2>Three applications share the slots</h2><p>".to_owned();
    for (name, colour) in APPS.iter().zip(picture::APPS) {
        write!(html, "<b style=\"color:{colour}\">{name}</b> ");
    }
    html.push_str("</p><div class=\"trees\">");
    let samples = &figures.samples;
    let full = samples.iter().max_by_key(|sample| sample.held(2));
    let first = samples.iter().find(|sample| sample.held(2) > 0);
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
    let line = |name, value: &dyn Fn(&Sample) -> Option<f64>| Line {
        name,
        points: samples.iter().map(|it| (it.at_s, value(it))).collect(),
    };
    let slots = |app: usize| move |it: &Sample| Some(f64::from(it.held(app)));
    let held = [0, 1, 2].map(|app| line(APPS[app], &slots(app)));
    chart(&mut html, "slots", &held);
    chart(&mut html, "slot price", &[line("price", &|it| it.price)]);
    let certified = line("at least", &|it| it.certified);
    chart(&mut html, "utility / optimum", &[certified]);
    let asked = rate(samples, |requests| requests.asked);
    let in_time = rate(samples, |requests| requests.in_time);
    let requests = [("sent", asked), ("on time", in_time)];
    let requests = requests.map(|(name, points)| Line { name, points });
    chart(&mut html, "requests per second", &requests);
    html
}

/// Converts a counter into a rate per second.
fn rate(samples: &[Sample], of: impl Fn(&Counted) -> u64) -> Vec<(f64, Option<f64>)> {
    let pairs = samples.windows(2);
    let rate = |pair: &[Sample]| {
        let came = of(&pair[1].requests) - of(&pair[0].requests);
        let took = pair[1].at_s - pair[0].at_s;
        (pair[1].at_s, Some(came as f64 / took.max(1e-3)))
    };
    pairs.map(rate).collect()
}

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;margin:2em auto;max-width:70em;\
    color:#222;padding:0 1em}table{border-collapse:collapse;margin:1em 0}\
    th,td{text-align:left;padding:.2em .8em;border-bottom:1px solid #ddd}\
    .trees{display:flex;flex-wrap:wrap;gap:1em}figure{margin:0;flex:1 1 24em}\
    figcaption{font-size:13px;color:#555}";
