//! Tests the exact output, exit codes and messages of `opus-plan overlay`.

use std::{env, fs, path::PathBuf, process::Command};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{Run, assert_contains, one_line};

const FOUR: &str = "0 10 20 22\n10 0 11 14\n20 11 0 5\n22 14 5 0\n";

const LAST: &str = r#"{"kind":"last","n":4,"alpha":1.1,"root":0,"parent":[null,0,1,0],
    "delay_ms":[0,10,21,22],"rdp":[null,1.0,1.05,1.0],
    "cost":43.0,"mst_cost":26.0,"spt_cost":52.0,"star_cost":52.0,"lower_bound":35.0,
    "lower_bound_kind":"arborescence","max_rdp":1.05,"mean_rdp":1.0166666667}"#;

const SPANNER: &str = r#"{"kind":"spanner","n":4,"k":1.5,"edges":[[2,3],[0,1],[1,2]],"cost":26.0,
    "mst_cost":26.0,"max_stretch":1.1818181818,"mean_stretch":1.0624458874,"max_degree":2}"#;

/// A square of routers with a longer second link between two of them.
const GRAPH: &str = "GRAPH (#nodes #edges id):\n4 10 transtub\n\nVERTICES (index name):\n0 a\n1 b\n\
                     2 c\n3 d\n\nEDGES (from-node to-node length):\n0 1 10\n1 2 0.5\n2 3 30\n\
                     0 3 7\n0 1 25\n";

/// A folder with `FOUR` as `m`, `GRAPH` as `g`, and `other` as `o`.
fn folder(other: &str) -> TempDir {
    let folder = TempDir::new().expect("a temporary directory can be created");
    for (name, text) in [("m", FOUR), ("g", GRAPH), ("o", other)] {
        fs::write(folder.path().join(name), text).expect("a temporary folder can be written");
    }
    folder
}

/// Runs `opus-plan overlay` in a folder.
fn run_in(folder: &TempDir, args: &str) -> Run {
    run_subcommand(folder, "overlay", args)
}

fn run_subcommand(folder: &TempDir, subcommand: &str, args: &str) -> Run {
    let output = Command::new(env!("CARGO_BIN_EXE_opus-plan"))
        .current_dir(folder.path())
        .arg(subcommand)
        .args(args.split(' '))
        .output()
        .expect("the program was built");
    output.into()
}

fn run(other: &str, args: &str) -> Run {
    run_in(&folder(other), args)
}

fn answer(other: &str, args: &str) -> Value {
    run(other, &format!("{args} --json -")).json()
}

#[test]
fn four_node_examples_match_exactly() {
    run("", "--matrix m --kind last --alpha 1.1 --root 0 --json -").assert_prints(LAST);
    run("", "--matrix m --kind spanner --k 1.5 --json -").assert_prints(SPANNER);
}

#[test]
fn infinite_knob_gives_minimum_spanning_tree() {
    let last = answer("", "--matrix m --kind last --alpha inf --root 3");
    assert_eq!(last["alpha"], Value::Null);
    assert_eq!(last["root"], 3);
    assert_eq!(last["parent"], json!([1, 2, 3, null]));
    assert_eq!(last["cost"], last["mst_cost"]);
    assert_eq!(last["lower_bound"], last["mst_cost"]);
    let spanner = answer("", "--matrix m --kind spanner --k inf");
    assert_eq!(spanner["k"], Value::Null);
    assert_eq!(spanner["cost"], spanner["mst_cost"]);
}

#[test]
fn prints_table_and_writes_json_to_file() {
    let folder = folder("");
    let table = run_in(
        &folder,
        "--matrix m --kind last --alpha 1.1 --json out.json",
    );
    assert_eq!(table.code, Some(0), "{}", table.stderr);
    assert_contains(&table.stdout, "LAST of 4 nodes from row 0, alpha 1.1");
    assert_contains(&table.stdout, "at most 1.229 times the optimum");
    assert!(
        table
            .stdout
            .ends_with("         3         0       22.000     1.000\n")
    );
    let written = fs::read_to_string(folder.path().join("out.json")).unwrap();
    assert_eq!(written, one_line(LAST));
    let table = run("", "--matrix m --kind spanner --k 2");
    assert_contains(&table.stdout, "Spanner of 4 nodes, k 2");
    assert_contains(&table.stdout, "1.000 times the minimum spanning tree");
}

#[test]
fn output_uses_the_names_of_a_sheet() {
    let folder = folder(";Oslo;New York;Rom\nOslo;0;90,5;30\nNew York;90,5;0;70\nRom;30;70;0\n");
    let costs = ",Rom,Oslo,New York\nRom,0,1,2\nOslo,1,0,9\nNew York,2,9,0\n";
    fs::write(folder.path().join("c"), costs).unwrap();
    let options = "--matrix o --cost c --kind last --alpha inf --root Rom";
    let table = run_in(&folder, options).stdout;
    assert!(table.contains("LAST of 3 nodes from Rom"), "{table}");
    assert!(
        table.contains("  New York       Rom       70.000"),
        "{table}"
    );
    let last = run_in(&folder, &format!("{options} --json -")).stdout;
    let last: Value = serde_json::from_str(&last).unwrap();
    assert_eq!(last["names"], json!(["Oslo", "New York", "Rom"]));
    assert_eq!(last["cost"], 3.0);
    let edges = run_in(&folder, "--matrix o --kind spanner --k 2").stdout;
    assert!(edges.contains("0      Oslo       Rom\n"), "{edges}");
    let unknown = run_in(&folder, "--matrix o --kind last --alpha 2 --root Bern");
    unknown.assert_refused("no node has this name");
}

#[test]
fn symmetrises_matrix_and_raises_zero_delays() {
    let other = "9 10 0\n30 5 8\n\n0 8 7\n";
    let last = answer(other, "--matrix o --kind last --alpha 1");
    assert_eq!(last["delay_ms"], json!([0, 8.001, 0.001]));
    assert_eq!(last["star_cost"], 20.001);
}

#[test]
fn samples_routers_by_seed_and_lists_them() {
    let members = |seed: u32| {
        let args = format!("--topology ts600:g --members 3 --seed {seed} --kind last --alpha 2");
        let tree = answer("", &args);
        assert_eq!(tree["n"], 3);
        tree["members"].clone()
    };
    assert_eq!(members(1), members(1));
    assert!((2..30).any(|seed| members(seed) != members(1)));
    let all = answer("", "--topology ts600:g --members 4 --kind last --alpha 1");
    let routers = all["members"].as_array().unwrap();
    let row = |router: u64| {
        routers
            .iter()
            .position(|at| at.as_u64() == Some(router))
            .unwrap()
    };
    // Lengths of 0.5 are lifted to 1, of parallel links the shortest counts: from router 0.
    let args = format!(
        "--topology ts600:g --members 4 --kind last --alpha 1 --root {}",
        row(0)
    );
    let from_zero = answer("", &args);
    for (router, delay) in [(0, 0), (1, 10), (2, 11), (3, 7)] {
        assert_eq!(from_zero["delay_ms"][row(router)], delay);
    }
    let spanner = answer("", "--topology ts600:g --members 4 --kind spanner --k 2");
    assert_eq!(spanner["members"], all["members"]);
}

#[test]
fn separate_costs_are_minimised_within_delay_bound() {
    // The direct link to the far node is fast but expensive, and the detour is cheap and within the
    // bound.
    let costs = "0 1 50 50\n1 0 1 50\n50 1 0 1\n50 50 1 0\n";
    let last = answer(costs, "--matrix m --cost o --kind last --alpha 1.2");
    assert_eq!(last["parent"], json!([null, 0, 1, 2]));
    assert_eq!(last["delay_ms"], json!([0, 10, 21, 26]));
    assert_eq!(
        (&last["cost"], &last["mst_cost"]),
        (&3.0.into(), &3.0.into())
    );
    assert_eq!(last["star_cost"], 101.0);
    let spanner = answer(costs, "--matrix m --cost o --kind spanner --k 1.5");
    assert_eq!(spanner["cost"], 3.0);
    let refused = run("0 1\n1 0\n", "--matrix m --cost o --kind last --alpha 2");
    refused.assert_refused("costs of 2 nodes where the delays are of 4");
}

#[test]
fn bad_matrices_are_refused_with_the_line() {
    let cases = [
        (
            "0 1 2\n1 0\n2 3 0\n",
            "line 2: 2 values where the first row has 3",
        ),
        (
            "0 1\n\n1 0 2\n",
            "line 3: 3 values where the first row has 2",
        ),
        ("0 1\n1 0\n2 3\n", "3 rows of 2 columns: not square"),
        ("0 1\none 0\n", "line 2, column 1: \"one\" is not a number"),
        ("0 -1\n-1 0\n", "line 1, column 2: a delay is negative"),
        ("0 NaN\n1 0\n", "line 1, column 2: \"NaN\" is not a number"),
        ("0 1\ninf 0\n", "line 2, column 1: \"inf\" is not a number"),
        ("0\n", "1 rows: a matrix has at least 2"),
        ("", "0 rows: a matrix has at least 2"),
    ];
    for (text, why) in cases {
        for options in ["last --alpha 2", "spanner --k 2"] {
            let refused = run(text, &format!("--matrix o --json - --kind {options}"));
            refused.assert_refused(why);
            assert_contains(&refused.stderr, "expected a square matrix of milliseconds");
        }
    }
    let wide = "1 ".repeat(12_001);
    let refused = run(&wide, "--matrix o --kind last --alpha 2 --json -");
    refused.assert_refused("a matrix has at most 12000");
    let refused = run("", "--matrix missing --kind last --alpha 2 --json -");
    refused.assert_refused("cannot read missing");
}

#[test]
fn bad_knobs_and_roots_are_refused() {
    let cases = [
        (
            "--kind last --alpha 0.99",
            "0.99 is not a stretch: it must be 1 or more",
        ),
        ("--kind last --alpha NaN", "NaN is not a stretch"),
        ("--kind last --alpha -2", "-2 is not a stretch"),
        (
            "--kind last --alpha big",
            "not a number; expected 1 or more, or inf",
        ),
        ("--kind spanner --k 0.5", "0.5 is not a stretch"),
        ("--kind spanner --k -inf", "error:"),
        ("--kind last", "--alpha"),
        ("--kind spanner --alpha 2", "--k"),
        ("--kind last --k 2", "--alpha"),
        ("--kind last --alpha 2 --k 2", "cannot be used with"),
        ("--kind star --alpha 2", "invalid value 'star'"),
        (
            "--kind last --alpha 2 --root 4",
            "--root 4 is out of range; expected 0 to 3",
        ),
        (
            "--kind spanner --k 2 --root 4",
            "--root 4 is out of range; expected 0 to 3",
        ),
        ("--kind last --alpha 2 --root -1", "error:"),
        ("--alpha 2", "--kind"),
        ("--kind last --alpha 2 --members 2", "cannot be used with"),
        (
            "--kind last --alpha 2 --topology ts600:g --members 2",
            "cannot be used with",
        ),
    ];
    for (options, why) in cases {
        run("", &format!("--matrix m --json - {options}")).assert_refused(why);
    }
    run("", "--kind last --alpha 2 --json -").assert_refused("--matrix");
}

#[test]
fn bad_graphs_and_members_are_refused() {
    let apart = GRAPH.replace("1 2 0.5", "0 1 3").replace("2 3 30", "0 3 3");
    let refuses = |graph: &str, topology: &str, members: u32, why: &str| {
        let options = format!("--topology {topology} --members {members} --kind last --alpha 2");
        run(graph, &format!("{options} --json -")).assert_refused(why);
    };
    refuses(&apart, "ts600:o", 2, "the graph is not connected");
    for (edge, why) in [
        ("1 2 -5", "line 12: a length is not"),
        ("1 2", "line 12: missing or invalid length"),
        ("1 4 5", "line 12: node 4 is out of order or not below 4"),
    ] {
        refuses(&GRAPH.replace("1 2 0.5", edge), "ts600:o", 2, why);
    }
    refuses("nothing", "ts600:o", 2, "not a GT-ITM graph");
    for members in [5, 1, 0] {
        let why = format!("cannot place {members} members; the number must be between 2 and 4");
        refuses(GRAPH, "ts600:o", members, &why);
    }
    refuses(GRAPH, "o", 2, "unknown topology \"o\"; expected ts600:FILE");
    refuses(GRAPH, "ts600:missing", 2, "cannot read missing");
    let root = "--topology ts600:g --members 3 --kind last --alpha 2 --root 3 --json -";
    run("", root).assert_refused("--root 3 is out of range; expected 0 to 2");
    let none = run("", "--topology ts600:g --kind last --alpha 2 --json -");
    none.assert_refused("--members");
}

#[test]
fn write_failure_exits_with_1() {
    let run = run("", "--matrix m --kind last --alpha 2 --json nowhere/at/all");
    assert_eq!(run.code, Some(1));
    assert_contains(&run.stderr, "cannot write nowhere/at/all");
}

#[test]
#[ignore = "needs data"]
fn figures_of_planetlab_are_exact() {
    let file = data("planetlab/rtt-ms-490.txt");
    let of = |options: &str| answer("", &format!("--matrix {file} {options}"));
    let thousandths = |figure: &Value| format!("{:.3}", figure.as_f64().unwrap());
    let last = of("--kind last --alpha 1.25");
    assert_eq!(thousandths(&last["mst_cost"]), "3344.603");
    assert_eq!(thousandths(&last["spt_cost"]), "19651.717");
    assert_eq!(thousandths(&last["cost"]), "4426.897");
    assert_eq!(thousandths(&last["lower_bound"]), "3399.617");
    let last = of("--kind last --alpha 1.5");
    assert_eq!(thousandths(&last["cost"]), "3908.753");
    assert_eq!(thousandths(&last["lower_bound"]), "3344.910");
    let spanner = of("--kind spanner --k 2");
    assert_eq!(spanner["edges"].as_array().unwrap().len(), 557);
    assert_eq!(thousandths(&spanner["cost"]), "4946.817");
}

/// Locates a file in the data directory (`OPUS_DATA`). Panics if it is missing.
fn data(name: &str) -> String {
    let root = env::var_os("OPUS_DATA").map_or_else(
        || PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/data")),
        PathBuf::from,
    );
    let path = root.join(name);
    let found = path.canonicalize().unwrap_or_else(|error| {
        panic!("this test needs {}; set OPUS_DATA: {error}", path.display())
    });
    found.display().to_string()
}

#[test]
fn higher_price_selects_a_lighter_tree() {
    let folder = folder("");
    let knob = |options: &str| run_subcommand(&folder, "knob", options);
    let chosen = |price: f64| {
        let options = format!("--matrix m --latency-ms 60 --price {price} --curve log:2 --json -");
        let answer = knob(&options);
        assert_eq!(answer.code, Some(0), "{}", answer.stderr);
        let answer: Value = serde_json::from_str(&answer.stdout).unwrap();
        let alpha = answer["alpha"].as_f64().unwrap_or(f64::INFINITY);
        let choices = answer["choices"].as_array().unwrap();
        let net = |row: &Value| row["net"].as_f64().unwrap();
        let best = choices.iter().map(net).fold(f64::MIN, f64::max);
        let own = choices.iter().find(|row| row["alpha"] == answer["alpha"]);
        assert!((net(own.unwrap()) - best).abs() < 1e-9);
        alpha
    };
    let alphas = [0.0001, 0.01, 1.0].map(chosen);
    assert!(alphas[0] < alphas[2], "{alphas:?}");
    assert!(alphas.is_sorted(), "{alphas:?}");
    for (options, why) in [
        ("--matrix m --latency-ms 0 --price 1", "above 0"),
        ("--matrix m --latency-ms 9 --price 1 --curve cube", "log:A"),
        (
            "--matrix m --latency-ms 9 --price 1 --curve power:2",
            "alpha",
        ),
        ("--matrix m --price 1", "--latency-ms"),
    ] {
        knob(options).assert_refused(why);
    }
}
