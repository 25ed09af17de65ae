//! Short names and places in the directory, which strangers cannot take.

use std::fs;

use super::bench::{Bench, Node, code, errors, until};

/// Starts the nodes `a` and `b`. `flags` apply to `a`.
async fn pair(bench: &Bench, flags: &str) -> (Node, Node) {
    let b = bench.local("b", "").await;
    (bench.join("a", &b, flags).await, b)
}

/// Deploys the application `name` of `owner` through `node`, and returns its full name.
async fn deploy(bench: &Bench, node: &str, owner: &str, name: &str) -> String {
    let spec = format!("name = \"{name}\"\nkind = \"multicast\"\nversion = 1\n");
    fs::write(bench.path("spec.toml"), spec).unwrap();
    if !bench.path(owner).exists() {
        bench.json(&format!("id new --out {owner}")).await;
    }
    let signed = format!("{owner}-{name}.app");
    let sign = format!("app sign spec.toml --key {owner} --out {signed}");
    bench.json(&sign).await;
    let deploy = format!("--socket {node}/s app deploy {signed}");
    let deployed = bench.json(&deploy).await;
    deployed["app"].as_str().unwrap().to_owned()
}

/// Waits until node `a` lists `app`. Listing uses no name.
async fn listed(bench: &Bench, app: &str) {
    until("the spec arrives", async || {
        let list = bench.json("--socket a/s app list").await;
        list.to_string().contains(app)
    })
    .await;
}

async fn meaning(bench: &Bench, name: &str) -> String {
    let shown = bench.json(&format!("--socket a/s app show {name}")).await;
    shown["app"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn pin_survives_a_stranger_and_a_restart_until_the_operator_changes_it() {
    let bench = Bench::new();
    let (mut a, _b) = pair(&bench, "").await;
    let web = deploy(&bench, "b", "owner", "web").await;
    listed(&bench, &web).await;
    assert_eq!(meaning(&bench, "web").await, web);

    let stranger = deploy(&bench, "b", "stranger", "web").await;
    listed(&bench, &stranger).await;
    // A deployment returns when everything is on disk.
    let local = deploy(&bench, "a", "owner", "local").await;
    a.kill().await;
    a.start().await;
    assert_eq!(meaning(&bench, "web").await, web);
    // Tables shorten the owner to six or eight letters.
    assert_eq!(meaning(&bench, &stranger[..10]).await, stranger);
    let id = a.id().await;
    let link = format!("--socket a/s prices set --link {}…=5", &id[..16]);
    assert_eq!(bench.json(&link).await["now"]["link"][0]["peer"], id);
    let pins = bench.json("--socket a/s name").await;
    assert_eq!(pins["names"][0]["app"], local);
    assert_eq!(pins["names"][1]["app"], web);

    bench.json("--socket a/s name web --forget").await;
    let refused = bench.run("--socket a/s app show web").await;
    assert_ne!(code(&refused), 0);
    for part in [&web, &stranger, "opus-node name web web."] {
        assert!(errors(&refused).contains(part), "{}", errors(&refused));
    }
    assert_ne!(code(&bench.run("--socket a/s name web web").await), 0);
    let pin = format!("--socket a/s name web {}", &stranger[..12]);
    bench.json(&pin).await;
    a.kill().await;
    a.start().await;
    assert_eq!(meaning(&bench, "web").await, stranger);
}

#[tokio::test]
async fn flood_of_specs_displaces_no_local_application() {
    let bench = Bench::new();
    let (mut a, _b) = pair(&bench, "--set limits.apps=3").await;
    let early = deploy(&bench, "a", "owner", "early").await;
    for index in 0..4 {
        let spam = deploy(&bench, "b", &format!("stranger{index}"), "spam").await;
        if index < 2 {
            listed(&bench, &spam).await;
        }
    }
    let remote = deploy(&bench, "b", "friend", "remote").await;
    let late = deploy(&bench, "a", "owner", "late").await;
    until("the node pulls a spec that its user asks for", async || {
        let shown = bench.run("--socket a/s app show remote").await;
        shown.status.success()
    })
    .await;
    a.stop().await;
    a.start().await;
    for (name, app) in [("early", early), ("late", late), ("remote", remote)] {
        assert_eq!(meaning(&bench, name).await, app);
    }
}

#[tokio::test]
async fn pin_survives_a_crash_right_after_its_first_use() {
    let bench = Bench::new();
    let (mut a, _b) = pair(&bench, "").await;
    let web = deploy(&bench, "b", "owner", "web").await;
    listed(&bench, &web).await;

    meaning(&bench, "web").await;
    a.kill().await;
    a.start().await;
    assert!(
        bench
            .json("--socket a/s name")
            .await
            .to_string()
            .contains(&web)
    );
}
