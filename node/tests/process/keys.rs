//! Programs define custom keys and set values, and another node reports the aggregates.

use opus_ipc::{
    Code,
    client::CallError,
    message::{
        Defined, DicastDefine, DicastSet, DicastShow, DicastUnset, DicastView, KeyName, Scope, View,
    },
};
use rustix::process::Signal;

use super::bench::{Bench, Node, Running, ask, eventually, free_address};

/// Default limit on the custom keys of one node.
const NODE_KEYS_MAX: u16 = 16;
/// Limit on the keys of the network, without the node count.
const NETWORK_KEYS_MAX: usize = 63;
/// Built-in keys among these.
const BUILT_IN_KEYS: usize = 7;

fn definition(name: &str, function: &str) -> DicastDefine {
    DicastDefine {
        name: name.to_owned(),
        function: function.to_owned(),
        range: (0.0, 100.0),
        eps: None,
        eager: None,
        exact: None,
        statistical: None,
        age_ms: None,
    }
}

fn value(key: &str, value: f64) -> DicastSet {
    DicastSet {
        key: key.to_owned(),
        value,
        weight: None,
    }
}

fn own_view(key: &str) -> DicastView {
    DicastView {
        key: Some(KeyName::Name(key.to_owned())),
        scope: Some(Scope::Own),
        ..DicastView::default()
    }
}

/// The network-wide aggregate of a key at `node`.
async fn view(node: &Node, key: &str) -> Result<View, CallError> {
    let params = DicastView {
        key: Some(KeyName::Name(key.to_owned())),
        ..DicastView::default()
    };
    ask(&node.socket, &params).await
}

/// Waits until `node` reports exactly `value` over this number of `nodes`.
async fn aggregates(node: &Node, key: &str, nodes: u64, value: f64) -> View {
    let what = format!(
        "{key} is {value} of {nodes} nodes in {}",
        node.dir.display()
    );
    eventually(&what, async || {
        let view = view(node, key).await.ok()?;
        let bounds = [view.answer.lo, view.answer.v, view.answer.hi];
        let exact = bounds.iter().all(|it| (it - value).abs() < 1e-6);
        (exact && view.answer.count == nodes).then_some(view)
    })
    .await
}

/// Waits until the definition of a key has reached `node`.
async fn knows(node: &Node, key: &str) {
    eventually(
        &format!("{key} is known in {}", node.dir.display()),
        async || match view(node, key).await {
            Err(error) if error.fault().map(|it| it.code) == Some(Code::NotFound) => None,
            Ok(_) | Err(_) => Some(()),
        },
    )
    .await;
}

#[track_caller]
fn refused<T: std::fmt::Debug>(answer: Result<T, CallError>, code: Code, expected: &str) {
    let error = answer.unwrap_err();
    let fault = error.fault().unwrap_or_else(|| panic!("{error}"));
    assert_eq!(fault.code, code, "{fault}");
    assert!(fault.msg.contains(expected), "{fault}");
}

/// Starts the named nodes, and waits until they form one hierarchy.
async fn together<const N: usize>(bench: &Bench, names: [&str; N]) -> [Node; N] {
    let nodes = bench.nodes(names, "").await;
    for node in &nodes {
        eventually("all are in one tree", async || {
            let count = node.status().await.nodes?.count;
            (count == names.len() as u64).then_some(())
        })
        .await;
    }
    nodes
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn custom_key_is_visible_at_another_node() {
    let bench = Bench::new();
    let nodes = together(&bench, ["a", "b"]).await;
    let [a, b] = &nodes;
    let gauge = a.connect("gauge").await;
    let undefined = gauge.call(&value("demo.queue", 10.0)).await;
    refused(undefined, Code::NotFound, "define it first");
    let defined = gauge.call(&definition("demo.queue", "sum")).await.unwrap();
    assert!(defined.new && defined.key >= 1_024, "{defined:?}");
    for (name, function) in [("demo.load", "mean"), ("demo.worst", "top-2")] {
        gauge.call(&definition(name, function)).await.unwrap();
    }
    for key in ["demo.queue", "demo.load", "demo.worst"] {
        gauge.call(&value(key, 10.0)).await.unwrap();
    }
    let view = aggregates(b, "demo.queue", 1, 10.0).await;
    assert_eq!(view.key, defined.key);
    assert_eq!(view.name.as_deref(), Some("demo.queue"));
    aggregates(b, "demo.load", 1, 10.0).await;

    let other = b.connect("other").await;
    let alike = other.call(&definition("demo.queue", "sum")).await.unwrap();
    let known = Defined {
        new: false,
        ..defined
    };
    assert_eq!(alike, known);
    let different = other.call(&definition("demo.queue", "max")).await;
    refused(different, Code::Exists, "another key has this number");
    for key in ["demo.queue", "demo.load", "demo.worst"] {
        other.call(&value(key, 30.0)).await.unwrap();
    }
    for node in &nodes {
        aggregates(node, "demo.queue", 2, 40.0).await;
        aggregates(node, "demo.load", 2, 20.0).await;
    }
    worst_are_named(a, b).await;

    // A value expires with its connection.
    drop(gauge);
    aggregates(b, "demo.queue", 1, 30.0).await;
    let unset = DicastUnset {
        key: "demo.load".to_owned(),
    };
    other.call(&unset).await.unwrap();
    let again = other.call(&unset).await;
    refused(again, Code::NotFound, "has no value of demo.load");
    eventually("no node has a value", async || {
        view_is_gone(a, "demo.load").await
    })
    .await;
}

async fn view_is_gone(node: &Node, key: &str) -> Option<()> {
    let error = view(node, key).await.err()?;
    (error.fault()?.code == Code::Unavailable).then_some(())
}

/// Checks that the top list identifies nodes by the first bytes of their ids.
async fn worst_are_named(a: &Node, b: &Node) {
    let list = eventually("both are in the list", async || {
        let list = view(a, "demo.worst").await.ok()?.top?;
        (list.len() == 2).then_some(list)
    })
    .await;
    for (node, line) in [b, a].into_iter().zip(list) {
        let peer: libp2p::PeerId = node.id().await.parse().unwrap();
        let id = opus_swarm::node_id(&peer).unwrap();
        let first = data_encoding::HEXLOWER.encode(&id.0[..8]);
        assert_eq!(line.node, first);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_holding_connection_may_change_a_value() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    let (first, second) = (node.connect("first").await, node.connect("second").await);
    first.call(&definition("t", "mean")).await.unwrap();
    first.call(&value("t", 1.0)).await.unwrap();
    refused(second.call(&value("t", 2.0)).await, Code::Busy, "\"first\"");
    let beyond = first.call(&value("t", 100.5)).await;
    refused(
        beyond,
        Code::BadRequest,
        "100.5 is not a valid value of t, which is the mean of 0 to 100",
    );
    // Concurrent calls take effect in the order in which they were sent.
    let values = [5.0, 6.0, 7.0, 8.0].map(|it| value("t", it));
    let [a, b, c, d] = &values;
    let all = tokio::join!(first.call(a), first.call(b), first.call(c), first.call(d));
    assert!(all.0.is_ok() && all.1.is_ok() && all.2.is_ok() && all.3.is_ok());
    let own = own_view("t");
    assert_eq!(
        first.call(&own).await.unwrap().answer.v.to_bits(),
        8_f64.to_bits()
    );
    let redefined = first.call(&definition("t", "sum")).await;
    refused(redefined, Code::Busy, "before redefining the key");
    drop(first);
    eventually("the value is free", async || {
        second.call(&value("t", 2.0)).await.ok()
    })
    .await;
    let named = second.call(&definition("load", "sum")).await;
    refused(named, Code::BadRequest, "load is a built-in key");
    let odd = second.call(&definition("t", "average")).await;
    refused(odd, Code::BadRequest, "no function \"average\"");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn enforces_key_limits_of_node_and_network() {
    let bench = Bench::new();
    let nodes = together(&bench, ["a", "b", "c", "d"]).await;
    let per_node = usize::from(NODE_KEYS_MAX);
    // Built-in keys are defined when the hierarchy forms.
    eventually("the keys of every node are defined", async || {
        let known = ask(&nodes[3].socket, &DicastShow {}).await.ok()?.keys.len();
        (known == 1 + BUILT_IN_KEYS).then_some(())
    })
    .await;
    for (number, node) in nodes[..3].iter().enumerate() {
        let program = node.connect("greedy").await;
        for key in 0..per_node {
            let name = format!("key-{number}-{key}");
            program.call(&definition(&name, "sum")).await.unwrap();
        }
        let more = program.call(&definition("more", "sum")).await;
        refused(more, Code::Quota, "limit of 16 program keys");
    }
    for number in 0..3 {
        for key in 0..per_node {
            knows(&nodes[3], &format!("key-{number}-{key}")).await;
        }
    }
    let program = nodes[3].connect("late").await;
    for key in 0..NETWORK_KEYS_MAX - BUILT_IN_KEYS - 3 * per_node {
        let name = format!("key-3-{key}");
        program.call(&definition(&name, "sum")).await.unwrap();
    }
    // This refusal comes from dicast itself, as an event.
    let more = program.call(&definition("more", "sum")).await;
    refused(more, Code::Quota, "the network has 63 keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn subcommands_define_a_key_and_hold_a_value() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    let define = "--socket n/s dicast define demo.t --function weighted-mean --min -40 --max 60";
    bench.text(define).await;
    let again = bench.json(define).await;
    assert_eq!(again["new"], false);
    assert_eq!(again["name"], "demo.t");
    let text = bench.text("--socket n/s dicast set demo.t -3.5").await;
    assert_eq!(
        text,
        "demo.t: -3.5 accepted; it expires when this command exits, unless you use --hold\n"
    );
    eventually("its expiry", async || view_is_gone(&node, "demo.t").await).await;
    let line = "--socket n/s dicast set demo.t -3.5 --weight 0.5 --hold";
    let mut held = Running::start(&bench, line);
    aggregates(&node, "demo.t", 1, -3.5).await;
    let text = bench.text("--socket n/s dicast demo.t").await;
    assert!(text.starts_with("demo.t of the network: -3.5\n"), "{text}");
    let command = "--socket n/s dicast set demo.t 1";
    bench.fails(command, 1, "held by another connection").await;
    held.signal(Signal::INT);
    held.child.wait().await.unwrap();
    eventually("its expiry", async || view_is_gone(&node, "demo.t").await).await;
    let shown = bench.json("--socket n/s dicast").await;
    let lines = shown["keys"].as_array().unwrap();
    let line = lines.iter().find(|line| line["name"] == "demo.t").unwrap();
    assert_eq!(line["function"], "weighted mean");
    for (line, expected) in [
        (
            "dicast define 7up --function sum --min 0 --max 1",
            "invalid key name",
        ),
        (
            "dicast define t --function sum --min 1 --max 1",
            "the range is empty",
        ),
        (
            "dicast define t --function distinct --min 0 --max 1",
            "sets of items",
        ),
        (
            "dicast set demo.t 61",
            "61 is not a valid value of demo.t, which is the weighted mean of -40 to 60",
        ),
        ("dicast set nobody.knows 1", "define it first"),
        ("dicast Weather", "invalid key name"),
    ] {
        bench
            .fails(&format!("--socket n/s {line}"), 1, expected)
            .await;
    }
}

/// Programs at two disconnected nodes define the same name differently.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn conflicting_definition_withdraws_the_losing_values() {
    let bench = Bench::new();
    let port = free_address().port();
    let listen = format!("--listen /ip4/127.0.0.1/tcp/{port} --no-mdns");
    let mut a = bench.node("a", &listen).await;
    let address = a.address("tcp").await;
    a.kill().await;
    let b = bench.local("b", &format!("--bootstrap {address}")).await;
    let at_b = b.connect("at b").await;
    at_b.call(&definition("t", "sum")).await.unwrap();
    at_b.call(&value("t", 20.0)).await.unwrap();
    // Stop `b`, so that it cannot reconnect before `a` has defined its key.
    b.signal(Signal::STOP);
    a.start().await;
    let at_a = a.connect("at a").await;
    at_a.call(&definition("t", "mean")).await.unwrap();
    at_a.call(&value("t", 20.0)).await.unwrap();
    b.signal(Signal::CONT);
    let own = own_view("t");
    let lost = eventually("one of the values is withdrawn", async || {
        for program in [&at_a, &at_b] {
            let error = program.call(&own).await.err();
            let code = error.and_then(|error| Some(error.fault()?.code));
            if code == Some(Code::Unavailable) {
                return Some(program);
            }
        }
        None
    })
    .await;
    let again = lost.call(&value("t", 20.0)).await;
    refused(again, Code::Exists, "define it alike");
    for node in [&a, &b] {
        aggregates(node, "t", 1, 20.0).await;
    }
}
