//! Tests graph parsing and its error messages.

use clap::Parser;

use super::*;

#[derive(Debug, Parser)]
struct Options {
    #[command(flatten)]
    graph: GraphArgs,
}

/// A graph whose ids differ from their indices, with two links in one group.
const GRAPH: &str = r#"{"format": "opus-graph/1", "nodes": 3, "note": "passed over",
    "groups": [{"id": -7, "outage": 0.001}, {"id": 18446744073709551615, "outage": 1}],
    "links": [{"id": 10, "from": 0, "to": 1, "delay_ms": 10, "groups": [18446744073709551615, -7]},
              {"id": -1, "from": 0, "to": 1, "delay_ms": 2.5, "loss": 0.03, "cost": 4},
              {"id": 0, "from": 1, "to": 2, "delay_ms": 0, "outage": 0.5, "groups": [-7]}],
    "source": 0, "destination": 2, "deadline_ms": 100.0}"#;

fn asked(text: &str, options: &str) -> Result<FlowQuery, String> {
    let words = ["plan", "graph.json"].into_iter();
    let args = Options::try_parse_from(words.chain(options.split_whitespace()));
    let args = args.map_err(|error| error.to_string())?;
    let (file, _) = unknown::parse(text).map_err(|error| error.to_string())?;
    query(file, &args.graph).map_err(|error| error.to_string())
}

/// The source, destination and deadline.
fn flow(query: &FlowQuery) -> (usize, usize, f64) {
    let flow = query.flow;
    (flow.source, flow.destination, flow.deadline_ms)
}

fn refused(old: &str, new: &str) -> String {
    assert!(GRAPH.contains(old), "{old}");
    asked(&GRAPH.replace(old, new), "").unwrap_err()
}

#[test]
fn maps_ids_to_indices_and_applies_defaults() {
    let query = asked(GRAPH, "").unwrap();
    assert_eq!(query.links, [10, -1, 0]);
    assert_eq!(query.network.groups(), [0.001, 1.0]);
    let links = query.network.links();
    assert_eq!(links[0].groups, [0, 1]);
    assert_eq!(
        (links[0].loss, links[0].outage, links[0].cost),
        (0.0, 0.0, 1.0)
    );
    assert_eq!(
        (links[1].loss, links[1].delay_ms, links[1].cost),
        (0.03, 2.5, 4.0)
    );
    assert_eq!((links[2].from, links[2].to, links[2].outage), (1, 2, 0.5));
    assert_eq!(flow(&query), (0, 2, 100.0));
}

#[test]
fn options_override_graph_fields() {
    let query = asked(GRAPH, "--from 1 --to 0 --deadline-ms 7.5").unwrap();
    assert_eq!(flow(&query), (1, 0, 7.5));
    let without = GRAPH.replace(
        r#""source": 0, "destination": 2, "deadline_ms": 100.0"#,
        r#""x": 1"#,
    );
    let query = asked(&without, "--from 2 --to 1").unwrap();
    assert_eq!(flow(&query), (2, 1, f64::INFINITY));
    let missing = asked(&without, "--from 2").unwrap_err();
    assert_eq!(
        missing,
        "missing destination; set it in the graph or with --to"
    );
}

#[test]
fn warns_once_for_each_kind_of_object() {
    let text = GRAPH.replace("\"outage\"", "\"outages\"");
    let (_, warnings) = unknown::parse::<File>(&text.replace("\"loss\"", "\"los\"")).unwrap();
    let causes: Vec<_> = warnings
        .iter()
        .filter_map(|warning| warning.split(", which").next())
        .collect();
    assert_eq!(
        causes,
        [
            "warning: a group has \"outages\"",
            "warning: a link has \"los\", \"outages\"",
            "warning: the graph has \"note\"",
        ]
    );
}

#[test]
fn refuses_text_after_the_graph() {
    assert!(refused("100.0}", "100.0} {}").contains("trailing characters at line 6"));
}

#[test]
fn errors_name_the_id_and_a_remedy() {
    for (old, new, why) in FAULTS {
        assert_eq!(refused(old, new), why);
    }
    assert!(refused("2.5", "NaN").contains("line 4"));
    assert!(refused("\"delay_ms\": 2.5,", "").contains("missing field `delay_ms` at line 4"));
    assert!(refused("\"id\": 10", "\"id\": 1.5").contains("line 3"));
}

/// The text to replace, its replacement, and the expected error.
const FAULTS: [(&str, &str, &str); 16] = [
    (
        "opus-graph/1",
        "opus-graph/2",
        "format \"opus-graph/2\" is unknown; expected \"opus-graph/1\"",
    ),
    (
        "\"nodes\": 3",
        "\"nodes\": 0",
        "0 nodes: expected 1 to 1000000",
    ),
    (
        "\"nodes\": 3",
        "\"nodes\": 99999999999999",
        "99999999999999 nodes: expected 1 to 1000000",
    ),
    (
        "\"id\": -1",
        "\"id\": 10",
        "two links have the id 10; ids must be unique",
    ),
    (
        "\"id\": 18446744073709551615",
        "\"id\": -7",
        "two groups have the id -7; ids must be unique",
    ),
    (
        "\"outage\": 0.001",
        "\"outage\": 1.5",
        "group -7 has outage 1.5; expected 0 to 1",
    ),
    (
        "\"to\": 2",
        "\"to\": 3",
        "link 0 ends at node 3; nodes are 0 to 2",
    ),
    (
        "\"from\": 1",
        "\"from\": -1",
        "link 0 ends at node -1; nodes are 0 to 2",
    ),
    (
        "\"from\": 1",
        "\"from\": 2",
        "link 0 leads from node 2 to itself",
    ),
    (
        "[-7]",
        "[7]",
        "link 0 is in group 7, which is not in `groups`; add it there",
    ),
    ("0.03", "3", "link -1 has loss 3, which is not 0 to 1"),
    ("0.5", "-0.5", "link 0 has outage -0.5, which is not 0 to 1"),
    (
        "2.5",
        "-2.5",
        "link -1 has delay -2.5 ms, which is not 0 or more",
    ),
    (
        "\"cost\": 4",
        "\"cost\": -4",
        "link -1 has cost -4, which is not 0 or more",
    ),
    (
        "\"source\": 0",
        "\"source\": 3",
        "source 3 does not exist; nodes are 0 to 2",
    ),
    (
        "100.0",
        "-1",
        "deadline -1 ms is invalid; expected 0 or more",
    ),
];
