//! Applications compete for the slots of real nodes. A crashed agent costs only its own slots.

use opus_ipc::{
    client::{Client, Items},
    message::{AppWhy, As, LeaseItem, LeaseState, MarketShow, MarketView, MarketWant},
};

use super::bench::{Bench, Node, ask, attachment, eventually};

/// Signs and deploys a service with a utility of `scale` for each slot of demand.
async fn deploy(bench: &Bench, name: &str, scale: f64) -> String {
    deploy_as(bench, name, "service", scale).await
}

async fn deploy_as(bench: &Bench, name: &str, kind: &str, scale: f64) -> String {
    let sla = format!("[sla]\ncurve = \"linear\"\nscale = {scale}\ndrain_ms = 500\n");
    bench.deploy("a", name, kind, &sla).await
}

/// Registers a demand of `slots` for an application, which lasts as long as the returned client.
pub(crate) async fn users(node: &Node, app: &str, slots: f64) -> Client {
    let program = node.connect("gateway").await;
    let want = MarketWant {
        app: app.to_owned(),
        slots,
    };
    eventually(&format!("{app} is known"), async || {
        program.call(&want).await.ok()
    })
    .await;
    program
}

/// Starts a node whose programs can declare much demand, because it offers many slots. These are
/// too expensive to be sold.
pub(crate) async fn users_node(bench: &Bench, first: &Node, flags: &str) -> Node {
    let offer = "--set market.slots=256 --set market.reserve=100";
    bench
        .join("users", first, &format!("{offer} {flags}"))
        .await
}

async fn market(node: &Node) -> Option<MarketView> {
    ask(&node.socket, &MarketShow {}).await.ok()
}

/// The total slots of an application over all `nodes`.
async fn has(nodes: &[&Node], app: &str) -> Option<u64> {
    let mut slots = 0;
    for node in nodes {
        let leases = market(node).await?.leases;
        let own = leases.iter().filter(|lease| lease.app.starts_with(app));
        slots += own.map(|lease| lease.slots).sum::<u64>();
    }
    Some(slots)
}

/// Waits until the two applications have these numbers of slots.
async fn settles(nodes: &[&Node], web: u64, db: u64) {
    eventually(&format!("web has {web}, db has {db}"), async || {
        let both = (has(nodes, "web").await?, has(nodes, "db").await?);
        (both == (web, db)).then_some(())
    })
    .await;
}

/// Waits until exactly one node is an agent, and returns its index.
async fn sole_agent(nodes: &[Node]) -> usize {
    eventually("one agent", async || {
        let mut agents = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            if market(node).await?.agent {
                agents.push(index);
            }
        }
        (agents.len() == 1).then(|| agents[0])
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn slots_follow_utility_and_survive_the_agent() {
    let bench = Bench::new();
    let mut nodes = Vec::from(bench.nodes(["a", "b", "c"], "--set market.slots=4").await);
    nodes.push(users_node(&bench, &nodes[0], "").await);
    deploy(&bench, "web", 1.0).await;
    deploy(&bench, "db", 0.25).await;
    let all: Vec<&Node> = nodes.iter().collect();
    // Wait until all nodes are in one cell.
    eventually("one cell of four", async || {
        let mut cells = Vec::new();
        for node in &all {
            cells.push(market(node).await?.cell?);
        }
        cells.dedup();
        (cells.len() == 1).then_some(())
    })
    .await;
    let _db = users(all[3], "db", 30.0).await;
    settles(&all, 0, 12).await;
    let _web = users(all[3], "web", 7.0).await;
    settles(&all, 7, 5).await;

    let why = AppWhy {
        app: "db".to_owned(),
    };
    let why = eventually("the agent explains", async || {
        ask(&all[1].socket, &why).await.ok()
    })
    .await;
    assert_eq!((why.slots, why.demand), (5, 30.0));
    let held = &why.placed[0];
    assert_eq!((held.why.as_str(), held.slots), ("held", Some(5)));
    let output = bench.text("--socket b/s app why db").await;
    assert!(output.starts_with("5 slots for users here"), "{output}");

    let agent = sole_agent(&nodes).await;
    nodes.remove(agent).kill().await;
    sole_agent(&nodes).await;

    // Dicast chooses the agent. If it chose the users' node, their demand is gone, but no slot.
    if agent == 3 {
        let restarted = users_node(&bench, &nodes[0], "").await;
        let _db = users(&restarted, "db", 30.0).await;
        let _web = users(&restarted, "web", 8.0).await;
        settles(&Vec::from_iter(&nodes), 8, 4).await;
    } else {
        settles(&Vec::from_iter(&nodes), 7, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn apps_only_reserves_a_node_for_one_application() {
    let bench = Bench::new();
    let first = bench.local("a", "--set market.slots=4").await;
    let only = format!("--set apps.only={}", deploy(&bench, "web", 1.0).await);
    deploy(&bench, "db", 0.25).await;
    let second = bench
        .join("b", &first, &format!("--set market.slots=4 {only}"))
        .await;
    let serves_neither = only.replace("=web.", "=other.");
    let third = users_node(&bench, &first, &serves_neither).await;
    let all = [&first, &second];
    let _db = users(&third, "db", 30.0).await;
    eventually("one cell of two, in which db has half", async || {
        let sizes = (market(&first).await?, market(&second).await?);
        (sizes.0.cell? == sizes.1.cell? && has(&all, "db").await? == 4).then_some(())
    })
    .await;
    assert_eq!(has(&[&second], "db").await, Some(0));
    let _web = users(&third, "web", 6.0).await;
    settles(&all, 6, 2).await;
    assert_eq!(has(&[&second], "web").await, Some(4));
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_quotes_a_spec_and_honours_its_grant() {
    let bench = Bench::new();
    let flags = "--set market.slots=8";
    let node = bench.local("a", flags).await;
    eventually("a cell", async || market(&node).await?.cell).await;
    let spec = "name = \"web\"\nkind = \"service\"\nversion = 1\n\
                regions = [{ name = \"eu\", rate = 300 }]\n[sla]\nscale = 5.0\nfloor = 2\n";
    bench.sign("web", spec).await;
    let dry_run = bench
        .json("--socket a/s app deploy web.app --dry-run")
        .await;
    let quote = &dry_run["quote"];
    assert_eq!(
        (&quote["admitted"], &quote["slots"]),
        (&true.into(), &3.0.into())
    );
    let why = quote["why"].as_str().unwrap();
    assert!(why.contains("values count 0.200 times"), "{why}");
    let apps = bench.json("--socket a/s app list").await;
    assert_eq!(apps, serde_json::json!([]));

    let app = dry_run["app"].as_str().unwrap();
    bench.json("id new --out authority.key").await;
    let grant = format!("app grant {app} --scale 5 --floor 2 --key authority.key");
    let grant = bench.json(&grant).await;
    let text = grant["grant"].as_str().unwrap();
    bench
        .sign("web", &format!("grant = \"{text}\"\n{spec}"))
        .await;
    let authority = grant["authority"].as_str().unwrap();
    let flags = format!("{flags} --set market.authority={authority}");
    let other = bench.local("b", &flags).await;
    eventually("a cell", async || market(&other).await?.cell).await;
    let dry_run = bench
        .json("--socket b/s app deploy web.app --dry-run")
        .await;
    let why = dry_run["quote"]["why"].as_str().unwrap();
    assert!(!why.contains("granted") && !why.contains("times"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn program_gets_notice_before_losing_slots() {
    let bench = Bench::new();
    let node = bench.local("a", "--set market.slots=4").await;
    for (name, scale) in [("low", 0.25), ("high", 1.0)] {
        deploy_as(&bench, name, "multicast", scale).await;
    }
    let program = users(&node, "low", 9.0).await;
    let attach = attachment("low", As::Source);
    let source = program.attach(attach).await.unwrap();
    let mut leases = source.leases().await.unwrap();
    let slots = async |leases: &mut Items<LeaseItem>, state| loop {
        let item = leases.next().await.unwrap().unwrap();
        if item.state == state {
            return (item.lease.slots, item.lease.left_ms, item.why);
        }
    };
    let (all, left, _) = slots(&mut leases, LeaseState::Active).await;
    assert_eq!((all, left), (4.0, None));
    let _others = users(&node, "high", 3.0).await;
    let (lost, left, why) = slots(&mut leases, LeaseState::Draining).await;
    assert_eq!((lost, left), (3.0, Some(500)), "{why}");
    assert!(why.contains("to others"), "{why}");
    let (kept, left, _) = slots(&mut leases, LeaseState::Active).await;
    assert_eq!((kept, left), (1.0, None));
}
