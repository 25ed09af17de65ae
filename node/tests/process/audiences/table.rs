//! Every kind of node against every kind of application and audience, by every route.

use std::fs;

use futures::future::join_all;

use super::Machine;
use crate::{
    bench::{Bench, TCP, assert_has, code, errors, printed, until},
    closed::{becomes, start},
    share::server::WebServer,
};

const SECRET: &str = "salaries";

/// The name of each application's audience, its `--to`, and the nodes that it includes.
const AUDIENCES: [(&str, &str, &[&str]); 4] = [
    ("few", "named,staff,gone", &["owner", "named", "clerk"]),
    ("visit", "visitor", &["owner", "visitor"]),
    ("inside", "members", &["owner", "named", "clerk", "server"]),
    (
        "open",
        "anyone",
        &["owner", "named", "clerk", "server", "visitor"],
    ),
];

/// The machines, the owner first, and the nodes outside the network.
struct Cast {
    machines: Vec<(&'static str, Machine)>,
    outsiders: [Machine; 2],
}

/// Runs `deploy` for each audience while `gone` is still a member, and then expels that.
async fn cast(deploy: impl AsyncFn(&Machine, &str, &str) -> String) -> (Cast, Vec<String>) {
    let server = Machine::first().await;
    let mut machines = Vec::new();
    for (name, flags) in [
        ("owner-pc", ""),
        ("named", ""),
        ("clerk", "--group staff"),
        ("visitor", "--guest"),
    ] {
        let machine = server.admit(&format!("--label {name} {flags}")).await;
        machines.push((name.trim_end_matches("-pc"), machine));
    }
    let gone = server.admit("--label gone --group staff").await;
    let owner = &machines[0].1;
    owner.lists(&gone.node.id().await).await;

    let mut apps = Vec::new();
    for (name, to, _) in AUDIENCES {
        apps.push(deploy(owner, name, to).await);
    }
    until("the specs", async || {
        gone.json("app list").await.as_array().unwrap().len() == apps.len()
    })
    .await;
    server.text("expel gone --yes").await;
    becomes(&gone.node, "expelled").await;

    let (home, address) = (Bench::new(), owner.node.address("tcp").await);
    let node = start(&home, &format!("run --no-mdns --bootstrap {address}"), TCP).await;
    machines.push(("server", server));
    let outsiders = [gone, Machine { home, node }];
    (
        Cast {
            machines,
            outsiders,
        },
        apps,
    )
}

impl Cast {
    /// Checks that `line` fails at the expelled node and at the stranger, without any data.
    async fn assert_shut_out(&self, lines: &[String]) {
        let pairs = self
            .outsiders
            .iter()
            .flat_map(|node| lines.iter().map(move |line| (node, line)));
        join_all(pairs.map(async |(node, line)| {
            let output = node.run(line).await;
            assert_ne!(code(&output), 0, "{line}");
            assert!(!printed(&output).contains(SECRET), "{line}");
        }))
        .await;
    }

    /// Tries `forward` and a gateway at each machine.
    async fn assert_services(&self, apps: &[String]) {
        for ((name, _, inside), app) in AUDIENCES.into_iter().zip(apps) {
            for (who, machine) in &self.machines {
                if inside.contains(who) {
                    machine.reads(name, SECRET).await;
                    continue;
                }

                let refusal = machine.is_refused(&format!("forward {app} -:80")).await;
                assert_has(&refusal, &format!("--add {who}"));
                let gateway = format!("gateway add {app} http://localhost:1 --public");
                machine.fails(&gateway, 4, "app access").await;
            }
        }

        let lines: Vec<_> = apps
            .iter()
            .map(|app| format!("forward {app} -:80"))
            .collect();
        self.assert_shut_out(&lines).await;
    }

    /// A guest lists only what it may use.
    async fn assert_guest_lists(&self) {
        let (_, guest) = &self.machines[3];
        let listed = guest.text("app list").await + &guest.text("status").await;
        let shown = AUDIENCES.map(|(name, ..)| listed.contains(&format!("{name} ")));
        assert_eq!(shown, [false, true, false, true], "{listed}");
        assert!(!guest.text("members").await.contains("clerk"));
        guest.fails("resolve inside", 4, "--add visitor").await;
        guest.fails("dicast", 4, "guest").await;
        assert_ne!(code(&guest.run("ping clerk").await), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn shared_server_admits_exactly_its_audience() {
    let server = WebServer::start(SECRET).await;
    let (cast, apps) = cast(async |owner, name, to| {
        owner
            .share(&server, &format!("--name {name} --to {to}"))
            .await
    })
    .await;
    cast.assert_services(&apps).await;
    cast.assert_guest_lists().await;

    for (_, machine) in &cast.machines[1..] {
        let line = format!("share 80:{} --name {}", server.port, apps[3]);
        machine.fails(&line, 4, "--role serve").await;
    }
    cast.machines[0].1.node.logs("clerk connected to few").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn hosted_site_admits_exactly_its_audience() {
    let (cast, apps) = cast(async |owner, name, to| {
        owner.home.replace("www/name", SECRET);
        let deployed = owner
            .json(&format!("deploy www --name {name} --to {to} --copies 0"))
            .await;
        deployed["app"].as_str().unwrap().to_owned()
    })
    .await;
    cast.assert_services(&apps).await;

    let server = WebServer::start("forged").await;
    for (_, machine) in &cast.machines {
        let line = format!("share 80:{} --name {} --to anyone", server.port, apps[3]);
        machine.fails(&line, 4, "content").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn feed_reaches_exactly_its_audience() {
    let (cast, apps) = cast(async |owner, name, to| {
        owner.home.replace("file", SECRET);
        let published = owner
            .json(&format!("publish {name} --to {to} --lines"))
            .await;
        published["app"].as_str().unwrap().to_owned()
    })
    .await;

    for ((name, _, inside), app) in AUDIENCES.into_iter().zip(&apps) {
        let (mut receivers, mut copies) = (Vec::new(), Vec::new());
        for (who, machine) in &cast.machines[1..] {
            machine.is_refused(&format!("publish {app} --lines")).await;
            if inside.contains(who) {
                let line = format!("--socket n/s subscribe {name} --out {name}");
                receivers.push(machine.home.start(&line));
                copies.push(machine.home.path(name));
            } else {
                machine.is_refused(&format!("subscribe {app}")).await;
            }
        }

        let line = format!("publish {name} --file file --sinks {}", receivers.len());
        let published = cast.machines[0].1.run(&line).await;
        assert_eq!(code(&published), 0, "{}", errors(&published));
        for (receiver, copy) in receivers.into_iter().zip(copies) {
            receiver.await.unwrap();
            assert_eq!(fs::read_to_string(copy).unwrap(), SECRET);
        }
    }

    let lines: Vec<_> = apps
        .iter()
        .map(|app| format!("subscribe {app} --patience 2"))
        .collect();
    cast.assert_shut_out(&lines).await;
}
